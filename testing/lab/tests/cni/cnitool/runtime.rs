//! A container runtime on a lab host: `cnitool` with its own network configurations and attachment cache.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use meshwork_lab::cni::Sandbox;
use meshwork_lab::{Binaries, Host, bench::churn};
use serde_json::{Value, json};

use super::programs;

/// Gives the command a private `/var/lib`, where libcni caches its attachments.
const WITH_PRIVATE_CACHE: &str = r#"mount --bind "$1" /var/lib && shift && exec "$@""#;

/// Runtimes on the same host share no state.
pub(crate) struct Runtime<'a> {
    host: &'a Host,
    folder: PathBuf,
    /// `CNI_ARGS`
    pub(crate) arguments: String,
}

/// The outcome of a `cnitool` call.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) succeeded: bool,
    pub(crate) text: String,
}

impl<'a> Runtime<'a> {
    pub(crate) fn new(host: &'a Host, name: &str) -> Self {
        let folder = host.directory().join(name);
        for part in ["memory", "networks"] {
            fs::create_dir_all(folder.join(part)).unwrap();
        }
        Self { host, folder, arguments: String::new() }
    }

    /// Writes a network configuration list.
    pub(crate) fn network(&self, name: &str, version: &str, plugins: &[Value]) {
        let list = json!({ "cniVersion": version, "name": name, "plugins": plugins });
        fs::write(self.folder.join("networks").join(format!("{name}.conflist")), list.to_string()).unwrap();
    }

    /// The configuration of our plugin.
    pub(crate) fn mesh(&self) -> Value {
        json!({ "type": "mesh-cni", "socket": self.host.socket() })
    }

    /// Runs a CNI operation for interface `eth0`.
    pub(crate) fn call(&self, operation: &str, network: &str, netns: &Path) -> Outcome {
        self.call_with(operation, network, netns, "eth0", &json!({}))
    }

    /// Runs a CNI operation with capability arguments, such as port mappings or requested addresses.
    pub(crate) fn call_with(
        &self,
        operation: &str,
        network: &str,
        netns: &Path,
        interface: &str,
        capabilities: &Value,
    ) -> Outcome {
        let mut command = self.host.namespace().command("unshare").unwrap();
        let memory = self.folder.join("memory");
        command.args(["--mount", "sh", "-c", WITH_PRIVATE_CACHE, "sh"]).arg(memory);
        command.arg(programs::folder().join("cnitool")).args([operation, network]).arg(netns);
        command.env("NETCONFPATH", self.folder.join("networks")).env("CNI_PATH", plugins());
        command.env("CNI_IFNAME", interface).env("CAP_ARGS", capabilities.to_string()).env("CNI_ARGS", &self.arguments);
        Outcome::of(&command.output().unwrap())
    }
}

impl churn::Runtime for Runtime<'_> {
    fn attach(&self, sandbox: &Sandbox) -> meshwork_lab::Result<()> {
        self.call("add", "mesh", &sandbox.netns).result();
        Ok(())
    }

    fn detach(&self, sandbox: &Sandbox) -> meshwork_lab::Result<()> {
        self.call("del", "mesh", &sandbox.netns).done();
        Ok(())
    }
}

impl Outcome {
    fn of(output: &Output) -> Self {
        let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Self { succeeded: output.status.success(), text: text.concat() }
    }

    /// Asserts success and parses the result.
    pub(crate) fn result(&self) -> Value {
        assert!(self.succeeded, "{}", self.text);
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }

    /// Asserts success without output.
    pub(crate) fn done(&self) {
        assert!(self.succeeded && self.text.is_empty(), "{}", self.text);
    }

    /// Asserts a failure that names `word`.
    pub(crate) fn fails_with(&self, word: &str) {
        assert!(!self.succeeded && self.text.contains(word), "{word:?} in: {}", self.text);
    }
}

/// A `CNI_PATH` with the reference plugins and ours.
fn plugins() -> std::ffi::OsString {
    let ours = Binaries::find().unwrap().mesh_cni;
    env::join_paths([programs::folder(), ours.parent().unwrap()]).unwrap()
}
