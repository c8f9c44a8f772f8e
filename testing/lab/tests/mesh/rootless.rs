//! A lab without root: an unprivileged user makes a mesh, its pods ping each other, and nothing is left.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use meshwork_lab::{Binaries, Progress, eventually};

/// The user's commands. The trap removes the lab even on failure.
const SCRIPT: &str = r#"
set -e
trap '"$MESHLAB" --rootless down --name rootless' EXIT
[ "$(id -u)" != 0 ]
"$MESHLAB" --rootless up --hosts 2 --name rootless
address=$("$MESHLAB" pod h2 web --name rootless | awk '{ print $3 }')
"$MESHLAB" pod h1 client --name rootless
# With a higher count, ping would wait only two round trips for the last reply.
ping_web() { for _ in 1 2 3; do "$MESHLAB" exec h1/client --name rootless -- ping -n -c 1 -W 20 "$address"; done; }
ping_web
"$MESHLAB" link h2 --delay 5 --name rootless
ping_web
"$MESHLAB" ls
"#;

/// In a private mount namespace, provides what a test machine may lack: a world-accessible TUN device, readable
/// binaries and a runtime directory. Then drops root.
const SETUP: &str = r#"
set -e
cd /
mount -t tmpfs -o mode=0755 tmpfs /dev/net
mknod -m 0666 /dev/net/tun c 10 200
mount -t tmpfs -o mode=0755 tmpfs /mnt
mkdir "$3" /mnt/runtime
chown 65534:65534 /mnt/runtime
mount --bind "$1" "$3"
exec setpriv --reuid 65534 --regid 65534 --clear-groups env -i PATH="$PATH" MESHWORK_BIN="$3" \
    MESHLAB="$3/meshlab" XDG_RUNTIME_DIR=/mnt/runtime sh -c "$2"
"#;

#[test]
fn an_unprivileged_user_has_a_mesh_of_two_hosts() {
    let programs = Binaries::find().unwrap();
    let mut stage = Command::new("unshare");
    // Named after this process, to tell its namespace holder from those of other tests.
    let folder = format!("/mnt/{}", std::process::id());
    stage.args(["--mount", "sh", "-c", SETUP, "stage"]).arg(programs.meshlab.parent().unwrap()).args([SCRIPT, &folder]);
    let output = stage.output().unwrap();
    let message = both(&output);
    assert!(output.status.success(), "this needs user namespaces: {message}");
    assert_eq!(message.matches("1 received, 0% packet loss").count(), 6, "{message}");
    assert!(message.contains("2 hosts formed a mesh") && message.contains("delay 5ms"), "{message}");
    assert!(!Path::new("/run/meshlab/rootless").exists(), "the rootless lab is invisible outside its namespace");
    eventually(Duration::from_secs(5), "the exit of the namespace holder", || {
        let keepers = keepers();
        Ok(if keepers.contains(&folder) { Progress::Missing(keepers) } else { Progress::Done(()) })
    })
    .unwrap();
}

#[test]
fn disabled_user_namespaces_are_reported_with_a_remedy() {
    let runtime = tempfile::tempdir().unwrap();
    // A limit in a nested user namespace simulates a machine that forbids them.
    let script = "echo 0 > /proc/sys/user/max_user_namespaces && exec \"$0\" --rootless up --hosts 1 --name refused";
    // The checkout may belong to a user who is not mapped in the new namespace.
    let meshlab = runtime.path().join("meshlab-copy");
    std::fs::copy(Binaries::find().unwrap().meshlab, &meshlab).unwrap();
    let mut refused = Command::new("unshare");
    refused.args(["--user", "--map-root-user", "sh", "-c", script]).arg(meshlab);
    let output = refused.env("XDG_RUNTIME_DIR", runtime.path()).output().unwrap();
    assert!(!output.status.success());
    let message = both(&output);
    assert!(message.contains("cannot create a user namespace") && message.contains("max_user_namespaces"), "{message}");
}

fn both(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned()).concat()
}

fn keepers() -> String {
    let listed = Command::new("ps").args(["-e", "-o", "args="]).output().unwrap();
    let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
    listed.lines().filter(|line| line.contains("keep-room")).collect::<Vec<_>>().join("\n")
}
