//! `mesh-image`: builds the node image that the Kubernetes manifest uses.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use meshwork_image::{Architecture, Image, ImageError, Layer};

/// The Meshwork binaries.
const PROGRAMS: [&str; 5] = ["meshd", "meshctl", "mesh-npc", "mesh-cni", "mesh-cluster"];

/// Packed if present, because release 0.1.0 does not have them.
const OPTIONAL_PROGRAMS: [&str; 1] = ["mesh-aws"];

/// The alias of `mesh-cluster` that `meshd` runs for ring bootstrap.
const ELECTION: &str = "mesh-elect";

/// Where distributions keep firewall tools, and iptables' extensions.
const TOOL_DIRECTORIES: [&str; 2] = ["usr/sbin", "sbin"];
const XTABLES_DIRECTORIES: [&str; 4] =
    ["usr/lib/x86_64-linux-gnu/xtables", "usr/lib/aarch64-linux-gnu/xtables", "usr/lib64/xtables", "usr/lib/xtables"];

/// Where `meshwork_sys::nft` looks for the newer nft.
const NFT_FALLBACK: &str = "/opt/meshwork/nft";

/// Where `mesh-cluster` looks for the standard CNI plugins.
const CNI_PLUGINS: &str = "/opt/meshwork/cni";

/// The CA bundle, needed for DNS over TLS and the EC2 API. This machine's is used only if the sysroot has none.
const CA_BUNDLE: &str = "etc/ssl/certs/ca-certificates.crt";

#[derive(Debug, Parser)]
#[command(name = "mesh-image", version, about = "Build the Meshwork node container image")]
struct Flags {
    /// Directory containing the Meshwork binaries
    #[arg(long, value_name = "DIRECTORY")]
    programs: PathBuf,

    /// Sysroot with nft, iptables, shared libraries and CA bundle for the target architecture
    #[arg(long, value_name = "DIRECTORY", default_value = "/")]
    system: PathBuf,

    /// Directory with a newer nft, from scripts/nft-bundle, for hosts whose rules crash the sysroot's nft
    #[arg(long, value_name = "DIRECTORY")]
    nft_fallback: Option<PathBuf>,

    /// Directory with the standard CNI plugins, from scripts/cni-plugins, for nodes that lack them
    #[arg(long, value_name = "DIRECTORY")]
    cni_plugins: Option<PathBuf>,

    /// Image name and tag
    #[arg(long, value_name = "NAME", default_value = concat!("ghcr.io/meshwork/meshwork:", env!("CARGO_PKG_VERSION")))]
    name: String,

    /// The archive to write
    #[arg(value_name = "FILE")]
    archive: PathBuf,
}

fn main() -> ExitCode {
    let flags = Flags::parse();
    match build(&flags) {
        Ok(size) => {
            println!("{}: {}, {:.1} MB to pull", flags.archive.display(), flags.name, size as f64 / 1e6);
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("mesh-image: {error}");
            ExitCode::FAILURE
        }
    }
}

/// nft for our own tables, and both iptables backends for the host's firewall.
fn firewall_tools(system: &Path) -> Result<Layer, ImageError> {
    let mut layer = Layer::default();
    for tool in ["nft", "xtables-nft-multi", "xtables-legacy-multi"] {
        let candidates = TOOL_DIRECTORIES.map(|directory| system.join(directory).join(tool));
        let found = candidates.iter().find(|path| path.exists()).unwrap_or(&candidates[0]);
        layer = layer.program(system, found, format!("/bin/{tool}"))?;
    }
    for backend in ["nft", "legacy"] {
        for (family, action) in [("ip", "save"), ("ip", "restore"), ("ip6", "save"), ("ip6", "restore")] {
            layer =
                layer.with_link(format!("/bin/{family}tables-{backend}-{action}"), format!("xtables-{backend}-multi"));
        }
    }
    // iptables-save needs the extension of every match that the host's rules use.
    for directory in XTABLES_DIRECTORIES {
        for extension in std::fs::read_dir(system.join(directory)).into_iter().flatten() {
            let extension = extension?;
            let path = Path::new(directory).join(extension.file_name());
            layer = match std::fs::read_link(extension.path()) {
                Ok(target) => layer.with_link(path, target),
                Err(_) => layer.program(system, &extension.path(), path)?,
            };
        }
    }
    Ok(layer)
}

fn build(flags: &Flags) -> Result<u64, ImageError> {
    let optional = OPTIONAL_PROGRAMS.iter().filter(|name| flags.programs.join(name).exists());
    let mut own = PROGRAMS.iter().chain(optional).map(|name| (flags.programs.join(name), format!("/bin/{name}")));
    let mut layer = firewall_tools(&flags.system)?;
    for (source, target) in [(&flags.nft_fallback, NFT_FALLBACK), (&flags.cni_plugins, CNI_PLUGINS)] {
        for file in source.as_ref().map(std::fs::read_dir).transpose()?.into_iter().flatten() {
            let file = file?;
            layer = layer.with(Path::new(target).join(file.file_name()), std::fs::read(file.path())?, 0o755);
        }
    }
    let layer = own.try_fold(layer, |layer, (program, path)| layer.program(&flags.system, &program, path))?;
    let layer = layer.with_link(Path::new("/bin").join(ELECTION), "mesh-cluster").with_folder("/tmp");
    // Runtimes name pod namespaces /var/run/netns/…, and the manifest mounts them at /run/netns.
    let layer = layer.with_folder("/run").with_link("/var/run", "../run");
    let layer =
        match std::fs::read(flags.system.join(CA_BUNDLE)).or_else(|_| std::fs::read(Path::new("/").join(CA_BUNDLE))) {
            Ok(authorities) => layer.with(CA_BUNDLE, authorities, 0o644),
            Err(_) => layer,
        };
    let image = Image {
        layer,
        entrypoint: vec!["/bin/meshd".into()],
        architecture: Architecture::of(&flags.programs.join(PROGRAMS[0]))?,
    };
    image.write(&flags.name, &flags.archive)
}
