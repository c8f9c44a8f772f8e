//! The cluster's images, built locally: pause, test tools, Meshwork and CoreDNS.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Once, OnceLock};
use std::{env, fs};

use meshwork_image::{Architecture, Image, Layer};
use meshwork_lab::{Binaries, Host};

use super::node::ctr_images;
use crate::tools;

/// Holds a pod's namespaces.
pub(crate) const PAUSE: &str = "meshwork.invalid/pause:1";
/// The current build, as the target of an upgrade.
pub(crate) const NEXT: &str = "meshwork.invalid/meshwork:next";
/// The name that kubeadm is configured to use.
const COREDNS: &str = "meshwork.invalid/coredns:v1.13.1";
/// A shell and network tools.
pub(crate) const TOOLS: &str = "meshwork.invalid/tools:1";

/// Names a directory with earlier binaries, which then go into the manifest's image.
pub(crate) const EARLIER: &str = "MESHWORK_EARLIER";

const TOOL_PROGRAMS: [&str; 9] = [
    "/bin/cat",
    "/bin/hostname",
    "/bin/ip",
    "/bin/ping",
    "/bin/sh",
    "/bin/sleep",
    "/usr/bin/dig",
    "/usr/bin/iperf3",
    "/usr/bin/socat",
];

/// Their archives. Built once per run.
pub(crate) fn all() -> &'static [PathBuf; 4] {
    static ALL: OnceLock<[PathBuf; 4]> = OnceLock::new();
    ALL.get_or_init(|| {
        let [pause, tools, meshwork, coredns] = ["pause.tar", "tools.tar", "meshwork.tar", "coredns.tar"].map(archive);
        let program = tools::bin("containerd_cri").join("pause");
        write(PAUSE, Layer::default().program(Path::new("/"), &program, "/pause").unwrap(), &["/pause"], &pause);
        let names = TOOL_PROGRAMS.map(Path::new);
        let layer = names.into_iter().fold(Layer::default(), |layer, program| {
            layer.program(Path::new("/"), program, Path::new("/bin").join(program.file_name().unwrap())).unwrap()
        });
        write(TOOLS, layer.with_folder("/tmp"), &["/bin/sleep", "infinity"], &tools);
        let now = current_build();
        let earlier = env::var_os(EARLIER).map(PathBuf::from);
        if let Some(earlier) = &earlier {
            let [one, other] = [earlier, &now].map(|folder| fs::read(folder.join("meshd")).unwrap());
            assert!(one != other, "{EARLIER} names the programs that are tested");
        }
        pack_meshwork(&earlier.unwrap_or(now), &meshwork, None);
        let layer = Layer::default().program(Path::new("/"), &tools::bin("coredns").join("coredns"), "/coredns");
        write(COREDNS, layer.unwrap(), &["/coredns"], &coredns);
        [pause, tools, meshwork, coredns]
    })
}

/// Imports [`NEXT`] on a running node.
pub(crate) fn import_next(host: &Host) {
    static BUILD: Once = Once::new();
    let next = archive("next.tar");
    BUILD.call_once(|| pack_meshwork(&current_build(), &next, Some(NEXT)));
    ctr_images(host, &["import", next.to_str().unwrap()]);
}

fn current_build() -> PathBuf {
    Binaries::find().unwrap().meshd.parent().unwrap().to_owned()
}

/// Where to write an archive.
pub(crate) fn archive(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("images");
    fs::create_dir_all(&folder).unwrap();
    folder.join(name)
}

pub(crate) fn write(name: &str, layer: Layer, entrypoint: &[&str], archive: &Path) {
    let entrypoint = entrypoint.iter().map(|&word| word.to_owned()).collect();
    Image { layer, entrypoint, architecture: Architecture::own() }.write(name, archive).unwrap();
}

/// Builds the image with the release script.
fn pack_meshwork(programs: &Path, archive: &Path, name: Option<&str>) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/image");
    let packer = Binaries::find().unwrap().meshd.with_file_name("mesh-image");
    let output = Command::new(script).arg(programs).arg(archive).args(name).env("PACKER", packer).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    println!("{}", String::from_utf8_lossy(&output.stdout).trim());
}
