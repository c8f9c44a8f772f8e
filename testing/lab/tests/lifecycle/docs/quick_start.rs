//! Runs the README's host quick start on two lab hosts.
//!
//! The lab has no systemd, package manager or registry: the binaries are already in `PATH`, and podman runs the
//! container from this machine's root file system. `make test-vm` uses the real apt, systemd and Docker.

use std::fs;

use meshwork_lab::{Lab, administer};

use super::{DEADLINE, section};

/// `$1` is a directory that both hosts share, and `$2` replaces the host name, which they also share.
const PRELUDE: &str = r#"
cd "$1"
export MESHD_NICKNAME=$2
apt() { [ "$*" = "install ./meshwork.deb" ]; }
docker() {
    mkdir -p /run/lock /run/containers /run/image /var/lib/containers
    mount --bind / /run/image
    podman --storage-driver vfs --cgroup-manager cgroupfs --events-backend none "${@:1:$#-1}" \
        --read-only --read-only-tmpfs=false --rootfs /run/image /bin/sleep 600
}
"#;

const AFTER_FIRST: &str = "
echo done
until [ -e attached ] && ping -4 -n -c1 -w2 web.mesh.local; do sleep 0.2; done
meshctl status --wait
echo reached
sleep infinity
";

const AFTER_SECOND: &str = "
touch attached
echo done
sleep infinity
";

#[test]
fn the_host_quick_start_makes_a_container_reachable_by_name() {
    let lab = Lab::build("quickstart").unwrap().hosts(2).without_daemons().unwrap();
    let text = section("README.md", "Quick start on hosts");
    let (_, block) = text.split_once("```sh\n").unwrap();
    let paragraphs: Vec<_> = block.split("```").next().unwrap().split("\n\n").collect();
    let [install, create, join, attach] = paragraphs[..] else { panic!("expected four steps: {paragraphs:#?}") };
    let shared = lab.host(1).directory().join("shared");
    fs::create_dir_all(&shared).unwrap();
    let run = |number, steps: &[&str]| {
        let arguments = [shared.to_str().unwrap(), &format!("h{number}")];
        let mut shell = administer(lab.host(number), "192.0.2.99", &steps.join("\n"), &arguments).unwrap();
        shell.wait_for("\ndone\n", 2 * DEADLINE).unwrap();
        shell
    };
    let mut first = run(1, &[PRELUDE, install, create, AFTER_FIRST]);
    let _second = run(2, &[PRELUDE, install, join, attach, AFTER_SECOND]);
    first.wait_for("\nreached\n", DEADLINE).unwrap();
}
