//! A containerd on a lab host, driven over CRI.
//!
//! It has its own PID and mount namespaces, so its containers and mounts end with it. `/run` and `/var/lib` are
//! private, because containerd, runc and libcni use fixed paths there.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use meshwork_lab::{Binaries, Host, Progress, Running, eventually};
use serde_json::{Value, json};

use super::programs;
use crate::groups::Groups;

/// Keeps the lab's directory visible under the new `/run`. `-n` stops `mount` from writing its own table there.
const RUN: &str = r#"set -e
mount -n --bind "$LAB/memory" /var/lib
mount -n -t tmpfs tmpfs "$LAB/run"
mkdir -p "$LAB/run/${LAB#/run/}"
mount -n --bind "$LAB" "$LAB/run/${LAB#/run/}"
mount -n --move "$LAB/run" /run
containerd --config "$LAB/containerd.toml" &
wait
"#;
/// A cold start on a busy machine takes many seconds.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// In seconds. Creating a sandbox is slow on a busy machine.
const CALL_TIMEOUT: &str = "60";

/// A containerd with only the sandbox image. Dropping it kills its processes, then removes their cgroups.
pub(crate) struct Containerd<'a> {
    host: &'a Host,
    folder: PathBuf,
    running: Running,
    groups: Groups,
}

impl<'a> Containerd<'a> {
    /// Starts containerd without a CNI configuration.
    pub(crate) fn start(host: &'a Host) -> Self {
        let folder = host.directory();
        for part in ["memory", "run", "lists", "plugins"] {
            fs::create_dir_all(folder.join(part)).unwrap();
        }
        symlink(programs::folder().join("loopback"), folder.join("plugins/loopback")).unwrap();
        symlink(Binaries::find().unwrap().mesh_cni, folder.join("plugins/mesh-cni")).unwrap();
        fs::write(folder.join("containerd.toml"), configuration(&folder.display().to_string())).unwrap();
        let groups = Groups::new(host.namespace().name());
        let lab = format!("LAB={}", folder.display());
        let line =
            ["env", &lab, "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", RUN];
        let mut running = host.namespace().spawn(line, &folder.join("containerd.log")).unwrap();
        running.wait_for("containerd successfully booted", START_TIMEOUT).unwrap();
        let containerd = Self { host, folder, running, groups };
        containerd.wait_until_served();
        containerd.import();
        containerd
    }

    /// Installs a configuration list with only our plugin.
    pub(crate) fn configure(&self) {
        let plugin = json!({ "type": "mesh-cni", "socket": self.host.socket() });
        let list = json!({ "cniVersion": "1.0.0", "name": "meshwork", "plugins": [plugin] });
        // Renamed within the directory, because containerd misses files that are moved in from elsewhere.
        let lists = self.folder.join("lists");
        fs::write(lists.join("new"), list.to_string()).unwrap();
        fs::rename(lists.join("new"), lists.join("10-meshwork.conflist")).unwrap();
    }

    /// The parent cgroups of its sandboxes.
    pub(crate) fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Calls a method of the runtime service, which has to succeed.
    pub(crate) fn call(&self, method: &str, request: &Value) -> Value {
        self.try_call(method, request).unwrap_or_else(|error| panic!("{method}: {error}\n{}", self.log_tail()))
    }

    /// Returns the response or the error text.
    pub(crate) fn try_call(&self, method: &str, request: &Value) -> Result<Value, String> {
        let mut command = self.host.namespace().command(programs::folder().join("grpcurl")).unwrap();
        command.args([
            "-plaintext",
            "-emit-defaults",
            "-max-time",
            CALL_TIMEOUT,
            "-proto",
            "api.proto",
            "-import-path",
        ]);
        command.arg(programs::interface()).args(["-d", &request.to_string()]);
        command.arg(format!("unix://{}", self.socket().display())).arg(format!("runtime.v1.RuntimeService/{method}"));
        let output = command.output().unwrap();
        if !output.status.success() {
            return Err(output_text(&output));
        }
        serde_json::from_slice(&output.stdout).map_err(|error| format!("{error}: {}", output_text(&output)))
    }

    /// CRI becomes available shortly after containerd's own API.
    fn wait_until_served(&self) {
        eventually(START_TIMEOUT, "containerd's CRI", || {
            let answer = self.try_call("Status", &json!({}));
            Ok(answer.map_or_else(
                |error| Progress::Missing(format!("{error}\n{}", self.log_tail())),
                |_| Progress::Done(()),
            ))
        })
        .unwrap();
    }

    fn import(&self) {
        let image = programs::image(&self.folder.join("image"));
        let mut ctr = self.host.namespace().command("ctr").unwrap();
        ctr.args(["--timeout", &format!("{CALL_TIMEOUT}s"), "--address"]).arg(self.socket()).args([
            "--namespace",
            "k8s.io",
            "images",
            "import",
        ]);
        let output = ctr.args(["--snapshotter", "native"]).arg(image).output().unwrap();
        assert!(output.status.success(), "{}", output_text(&output));
    }

    fn socket(&self) -> PathBuf {
        self.folder.join("containerd.sock")
    }

    fn log_tail(&self) -> String {
        let log = self.running.printed();
        let lines: Vec<_> = log.lines().collect();
        lines.get(lines.len().saturating_sub(10)..).unwrap_or_default().join("\n")
    }
}

/// Keeps all files in the lab's directory. The native snapshotter works on any file system. AppArmor and lowering the
/// OOM score are disabled, because not every machine supports them.
fn configuration(folder: &str) -> String {
    let image = programs::IMAGE;
    format!(
        r#"version = 2
root = "{folder}/containerd"
state = "/run/containerd"
[grpc]
address = "{folder}/containerd.sock"
[plugins."io.containerd.internal.v1.opt"]
path = "{folder}/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image}"
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{folder}/plugins"
conf_dir = "{folder}/lists"
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"
"#
    )
}

fn output_text(output: &Output) -> String {
    [&output.stderr, &output.stdout].map(|bytes| String::from_utf8_lossy(bytes).into_owned()).concat()
}
