//! Invokes the CNI plugin as a container runtime does, through environment variables, stdin and stdout.

use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::json;

use crate::error::{Error, Result};
use crate::net::namespace::{Namespace, combined_output};

/// The CNI specification version to request.
const CNI_VERSION: &str = "1.0.0";
/// The interface that the plugin creates in a pod.
pub const POD_LINK: &str = "eth0";

/// The CNI plugin on one host.
#[derive(Debug, Clone)]
pub struct Cni {
    pub(crate) host: Namespace,
    pub(crate) plugin: PathBuf,
    pub(crate) socket: PathBuf,
    pub(crate) args: Option<serde_json::Value>,
}

/// The subject of a CNI call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    /// Container id.
    pub id: String,
    /// Name of the pod.
    pub name: String,
    /// Path of its network namespace.
    pub netns: PathBuf,
}

/// The part of a result that a lab needs.
#[derive(Debug, Deserialize)]
struct Attachment {
    #[serde(default)]
    ips: Vec<AttachedAddress>,
}

#[derive(Debug, Deserialize)]
struct AttachedAddress {
    address: IpNet,
}

/// The plugin's error object.
#[derive(Debug, Deserialize)]
struct PluginError {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

impl Cni {
    /// Sets `args` in the network configuration.
    #[must_use]
    pub fn with_args(self, args: serde_json::Value) -> Self {
        Self { args: Some(args), ..self }
    }

    /// Attaches a sandbox and returns its addresses.
    ///
    /// # Errors
    /// [`Error::Cni`] if the plugin fails, [`Error::Unreadable`] if its result is malformed.
    pub fn add(&self, sandbox: &Sandbox) -> Result<Vec<IpAddr>> {
        let output = self.succeed("ADD", sandbox)?;
        let result: Attachment = serde_json::from_slice(&output.stdout).map_err(|error| Error::Unreadable {
            program: "mesh-cni",
            why: error.to_string(),
            output: combined_output(&output),
        })?;
        Ok(result.ips.iter().map(|ip| ip.address.addr()).collect())
    }

    /// Detaches a sandbox. Succeeds if it is not attached.
    ///
    /// # Errors
    /// [`Error::Cni`] if the plugin fails.
    pub fn delete(&self, sandbox: &Sandbox) -> Result<()> {
        self.succeed("DEL", sandbox).map(|_| ())
    }

    fn succeed(&self, command: &'static str, sandbox: &Sandbox) -> Result<Output> {
        let output = self.call(command, sandbox)?;
        if output.status.success() {
            return Ok(output);
        }
        let message = match serde_json::from_slice::<PluginError>(&output.stdout) {
            Ok(refusal) => format!("{} (code {}) {}", refusal.msg, refusal.code, refusal.details),
            Err(_) => combined_output(&output),
        };
        Err(Error::Cni { command, pod: sandbox.name.clone(), status: output.status, message })
    }

    /// Runs the plugin and returns its output regardless of the exit status.
    ///
    /// # Errors
    /// If it cannot start.
    pub fn call(&self, command: &str, sandbox: &Sandbox) -> Result<Output> {
        let mut plugin = self.host.command(&self.plugin)?;
        plugin
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", &sandbox.id)
            .env("CNI_NETNS", &sandbox.netns)
            .env("CNI_IFNAME", POD_LINK)
            .env("CNI_ARGS", format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=lab;K8S_POD_NAME={}", sandbox.name))
            .env("CNI_PATH", self.plugin.parent().unwrap_or(Path::new("/")));
        plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = plugin.spawn().map_err(Error::io("start mesh-cni"))?;
        if let Some(mut input) = child.stdin.take() {
            // If the plugin exits without reading, its output has the reason.
            let _ = input.write_all(self.configuration().as_bytes());
        }
        child.wait_with_output().map_err(Error::io("wait for mesh-cni"))
    }

    fn configuration(&self) -> String {
        let mut keys =
            json!({ "cniVersion": CNI_VERSION, "name": "meshwork", "type": "mesh-cni", "socket": self.socket });
        if let Some(args) = &self.args {
            keys["args"] = args.clone();
        }
        keys.to_string()
    }
}
