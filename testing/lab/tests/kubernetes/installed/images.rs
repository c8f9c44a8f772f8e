//! The cluster's images, built locally: pause, test tools and Meshwork.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fs};

use meshwork_image::{Architecture, Image, Layer};
use meshwork_lab::Binaries;

use crate::tools;

/// Holds a pod's namespaces.
pub(crate) const PAUSE: &str = "meshwork.invalid/pause:1";
/// The current build, as the target of an upgrade.
pub(crate) const NEXT: &str = "meshwork.invalid/meshwork:next";
/// A shell and network tools.
pub(crate) const TOOLS: &str = "meshwork.invalid/tools:1";

/// Names a directory with earlier binaries, which then go into the manifest's image.
const EARLIER: &str = "MESHWORK_EARLIER";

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
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("images");
        fs::create_dir_all(&folder).unwrap();
        let [pause, tools, meshwork, next] =
            ["pause.tar", "tools.tar", "meshwork.tar", "next.tar"].map(|name| folder.join(name));
        let program = tools::bin("containerd_cri").join("pause");
        write(PAUSE, Layer::default().program(Path::new("/"), &program, "/pause").unwrap(), &["/pause"], &pause);
        let names = TOOL_PROGRAMS.map(Path::new);
        let layer = names.into_iter().fold(Layer::default(), |layer, program| {
            layer.program(Path::new("/"), program, Path::new("/bin").join(program.file_name().unwrap())).unwrap()
        });
        write(TOOLS, layer.with_folder("/tmp"), &["/bin/sleep", "infinity"], &tools);
        let now = Binaries::find().unwrap().meshd.parent().unwrap().to_owned();
        let earlier = env::var_os(EARLIER).map(PathBuf::from);
        if let Some(earlier) = &earlier {
            let [one, other] = [earlier, &now].map(|folder| fs::read(folder.join("meshd")).unwrap());
            assert!(one != other, "{EARLIER} names the programs that are tested");
        }
        pack_meshwork(&earlier.unwrap_or_else(|| now.clone()), &meshwork, None);
        pack_meshwork(&now, &next, Some(NEXT));
        [pause, tools, meshwork, next]
    })
}

fn write(name: &str, layer: Layer, entrypoint: &[&str], archive: &Path) {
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
