//! `meshctl attach` finds podman and containerd containers by name.
//!
//! Both runtimes run in a mount namespace with private state directories, and in a PID namespace that ends everything
//! they started. The containers use this machine's root as their image.

use meshwork_api::model::Leases;
use meshwork_lab::{Binaries, Lab};

/// Starts one container per runtime. podman's has the usual bridge and default route.
const RUN: &str = r#"set -e
mount --make-rprivate /
mount --bind "$LAB" /mnt && mount -t tmpfs tmpfs /run && mkdir -p "$LAB" /run/lock /run/containers && mount --move /mnt "$LAB"
mkdir -p /var/lib/containers "$LAB/image" && mount -t tmpfs tmpfs /var/lib/containers
mount --bind / "$LAB/image"
podman() { command podman --storage-driver vfs --cgroup-manager cgroupfs --events-backend none "$@"; }
containerd --config "$LAB/containerd.toml" >"$LAB/containerd.log" 2>&1 &
attempts=100
until ctr version >/dev/null 2>&1; do
    attempts=$((attempts - 1))
    [ $attempts -gt 0 ] || { cat "$LAB/containerd.log" >&2; exit 1; }
    sleep 0.1
done
ctr run --detach --cgroup "" --read-only --label app=box --rootfs "$LAB/image" box /bin/sleep 600
podman run --detach --name web --label app=web --dns 169.254.67.53 --cap-add NET_RAW --read-only --read-only-tmpfs=false \
    --rootfs "$LAB/image" /bin/sleep 600
"#;

/// The user's commands.
const COMMANDS: &str = r#"
meshctl attach box && meshctl attach web
podman exec web ping -c1 -w5 "$FAR"
podman exec web getent ahostsv4 far.lab.mesh.local
podman exec web ip route show default | grep -v mesh0
attempts=100
until podman exec web socat -T5 - TCP:echo.default.svc.clusterset.local:80 </dev/null | grep heard; do
    attempts=$((attempts - 1))
    [ $attempts -gt 0 ]
    sleep 0.1
done
ctr tasks exec --exec-id ping box /usr/bin/ping -c1 -w5 "$FAR"
meshctl ipam -o json | grep -A20 '"name": "web"' | grep '"app": "web"'
ip netns add web
! meshctl attach web 2>"$LAB/refused" && grep 'netns:web or podman:web' "$LAB/refused"
ip netns delete web
podman rm --force --time 0 web
meshctl detach podman:web && meshctl detach containerd:box
echo done
"#;

#[test]
fn containers_are_attached_by_name_and_detached_when_they_are_gone() {
    let lab = Lab::build("kicontainers").unwrap().hosts(2).up().unwrap();
    let (host, far) = (lab.host(1), lab.host(2).pod("far").unwrap());
    let (address, folder) = (far.ipv4().unwrap().to_string(), host.directory());
    // A container with its own default route must reach Services too.
    let serve = ["socat", "TCP-LISTEN:8080,fork,reuseaddr", "EXEC:echo heard"];
    let _server = far.namespace().spawn(serve, &folder.join("server.log")).unwrap();
    lab.host(2).meshctl(&["service", "offer", "echo", "80:8080", "--address", &address]).unwrap();
    std::fs::write(folder.join("containerd.toml"), configuration(&folder)).unwrap();
    let programs = Binaries::find().unwrap().meshctl.parent().unwrap().display().to_string();
    let mut command = host.namespace().command("unshare").unwrap();
    let script = format!("PATH={programs}:$PATH\n{RUN}{COMMANDS}");
    command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", &script]);
    command.env("LAB", &folder).env("FAR", &address).env("MESHD_SOCKET", host.socket());
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains("done"), "{printed}");
    assert_eq!(host.get::<Leases>("/v1/pods").unwrap().leases, []);
}

/// Keeps all files in the lab's directory and disables CRI.
fn configuration(folder: &std::path::Path) -> String {
    let root = folder.join("containerd");
    format!("version = 2\nroot = {root:?}\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n")
}
