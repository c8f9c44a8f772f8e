//! `meshctl join` and `meshctl leave` on plain hosts.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meshwork_api::model::{PeerState, Peers};
use meshwork_lab::{Binaries, Lab, Progress, administer, eventually};

const DEADLINE: Duration = Duration::from_secs(30);

/// Joins, waits for a file, and leaves. `leave` must not touch a daemon that `join` did not install.
const STAY: &str = r#"
! meshctl join "$1" --secret-file "$2" --ipam-range 198.18.0.0/16 || exit 1
! [ -e /etc/meshwork/meshd.toml ] || exit 1
meshctl join "$1" --secret-file "$2" --cluster plain
meshctl status --wait >/dev/null
eval "$FINDS"
echo joined
while ! [ -e "$3" ]; do sleep 0.1; done
mv /etc/meshwork/meshd.toml /run/kept
! meshctl leave --force || exit 1
mv /run/kept /etc/meshwork/meshd.toml
ip netns add box
meshctl attach box
[ -e /etc/netns/box/resolv.conf ]
meshctl leave --timeout 30 2>/run/report
grep 'net.ipv4.ip_forward = 1' /run/report
[ ! -e /run/meshwork ]
! [ -e /etc/netns/box ] && ! ip -n box link show eth0 2>/dev/null
! [ -e /etc/meshwork/meshd.toml ] && ! [ -e /etc/systemd/system/meshwork.service ]
! ip link show meshwork0 2>/dev/null && ! nft list table inet meshwork 2>/dev/null
cmp /etc/resolv.conf /run/before
echo left
"#;

/// `$1` is a node of the mesh and `$2` its secret.
const RETRY: &str = r#"
sysctl -w net.ipv4.ip_forward=0
rolled_back() {
    ! meshctl join "${@:2}" >/run/output 2>&1 || exit 1
    cat /run/output
    grep -q "$1" /run/output
    ! grep ^joined /run/output || exit 1
    ! ip link show meshwork0 || exit 1
    [ ! -e /etc/meshwork/meshd.toml ]
    [ "$(sysctl -n net.ipv4.ip_forward)" = 0 ]
    [ ! -e /var/lib/meshwork/secret ]
    cmp /etc/resolv.conf /run/before
}
meshctl secret generate --file /run/wrong
rolled_back 'refused.*secret' "$1" --secret-file /run/wrong
rolled_back 'refused.*secret' "meshwork+$(cat /run/wrong)+$1+10.32.0.0/12"
rolled_back 'timed out.*no answer' "$1:7000" --secret-file "$2" --timeout 3
rolled_back 'timed out.*range' "$1" --secret-file "$2" --ipam-range 10.32.0.0/13 --timeout 3
meshctl join "$1" --secret-file "$2"
meshctl status
echo finished
"#;

const FIRST: &str = r#"
meshctl join | grep ^joined
meshctl status
meshctl leave --force --timeout 1
meshctl join "$1:7000" --no-wait | grep ^started
echo finished
"#;

fn run_beside_a_node(name: &str, script: &str) {
    let lab = Lab::build(name).unwrap().hosts(2).without_daemons().unwrap();
    let node = lab.host(1);
    node.start().unwrap();
    let (address, secret) = (node.underlay()[0].to_string(), node.secret());
    let mut host = administer(lab.host(2), "192.0.2.99", script, &[&address, secret.to_str().unwrap()]).unwrap();
    host.wait_for("finished\n", 2 * DEADLINE).unwrap();
}

#[test]
fn a_failed_join_gives_the_reason_and_can_be_retried() {
    run_beside_a_node("retry", RETRY);
}

#[test]
fn join_needs_no_peer_on_the_first_host_or_with_no_wait() {
    run_beside_a_node("firsthost", FIRST);
}

#[test]
fn the_package_has_what_its_service_starts() {
    let folder = tempfile::tempdir().unwrap();
    let [bin, package, root] = ["bin", "meshwork.deb", "root"].map(|name| folder.path().join(name));
    fs::create_dir(&bin).unwrap();
    symlink(Binaries::find().unwrap().meshctl, bin.join("meshctl")).unwrap();
    for program in ["meshd", "mesh-npc", "mesh-docker", "mesh-aws", "mesh-cni"] {
        fs::copy("/bin/true", bin.join(program)).unwrap();
    }
    let run = |program: &str, words: &[&Path]| {
        let output = Command::new(program).args(words).env("COMPRESSION", "none").output().unwrap();
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    };
    run(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/deb"), &[&bin, &package]);
    run("dpkg-deb", &[Path::new("-x"), &package, &root]);
    for unit in ["meshwork.service", "mesh-npc.service", "mesh-docker.service", "mesh-aws.service"] {
        let unit = fs::read_to_string(root.join("lib/systemd/system").join(unit)).unwrap();
        let started = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/")?.split(' ').next()).unwrap();
        assert!(root.join(started).exists(), "{started}");
    }
    for file in [
        "usr/bin/meshctl",
        "opt/cni/bin/mesh-cni",
        "usr/lib/systemd/networkd.conf.d/meshwork.conf",
        "usr/share/bash-completion/completions/meshctl",
        "usr/share/man/man1/meshctl.1.gz",
        "usr/share/man/man1/meshctl-peer-remove.1.gz",
    ] {
        assert!(root.join(file).exists(), "{file}");
    }
}

/// A host's resolver setup, and a check that it resolves mesh names.
struct Resolving {
    /// The server in `resolv.conf`.
    asked: &'static str,
    /// A script that fails or hangs if they do not resolve.
    finds: &'static str,
}

const BY_RESOLV_CONF: Resolving = Resolving {
    asked: "192.0.2.99",
    finds: r#"until getent ahostsv4 h1.node.mesh.local | grep -q ^10; do sleep 0.1; done
grep -A1 'nameserver 127' /etc/resolv.conf | grep -q 192.0.2.99"#,
};

const BY_RESOLVED: Resolving = Resolving {
    asked: "127.0.0.53",
    finds: r#"until [ "$(head -n 2 /run/resolved)" = "domain meshwork0 ~mesh.local ~clusterset.local \
$(echo '~'{32..47}.10.in-addr.arpa) ~7.7.8.6.3.7.5.6.d.4.d.f.ip6.arpa
dns meshwork0 169.254.67.53" ]; do sleep 0.1; done
cmp /etc/resolv.conf /run/before
dig -b 169.254.67.53 @169.254.67.53 +short h1.node.mesh.local | grep -q ^10
ip address show meshwork0 | grep -q 'inet 169.254.67.53/32 scope host'"#,
};

#[test]
fn a_plain_host_joins_resolves_mesh_names_and_leaves_nothing_behind() {
    joins_and_leaves("plain", &BY_RESOLV_CONF);
}

#[test]
fn systemd_resolved_forwards_only_mesh_domains() {
    joins_and_leaves("resolved", &BY_RESOLVED);
}

fn joins_and_leaves(name: &str, resolving: &Resolving) {
    let lab = Lab::build(name).unwrap().hosts(2).without_daemons().unwrap();
    let [first, second] = [lab.host(1), lab.host(2)];
    first.start().unwrap();
    let go = second.directory().join("go");
    let Resolving { asked, finds } = resolving;
    let script = format!("FINDS=$(cat <<'END'\n{finds}\nEND\n)\n{STAY}");
    let (address, secret) = (first.underlay()[0].to_string(), first.secret());
    let words = [&address, secret.to_str().unwrap(), go.to_str().unwrap()];
    let mut host = administer(second, asked, &script, &words).unwrap();
    host.wait_for("joined\n", DEADLINE).unwrap();
    let member = || {
        let peers: Peers = first.get("/v1/peers")?;
        Ok::<_, meshwork_lab::Error>(peers.peers.into_iter().find(|peer| peer.cluster == "plain"))
    };
    eventually(DEADLINE, "the host to be a member", || {
        let found = member()?;
        let is_there = found.as_ref().is_some_and(|peer| peer.state == PeerState::Alive && !peer.overlay.is_empty());
        Ok(if is_there { Progress::Done(()) } else { Progress::Missing(format!("{found:?}")) })
    })
    .unwrap();
    fs::write(&go, "").unwrap();
    host.wait_for("left\n", DEADLINE).unwrap();
}
