//! One node's components under the roles that we ship, and an API server on another host.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Output;
use std::time::Duration;

use meshwork_api::model::Status;
use meshwork_api::policy::PolicyList;
use meshwork_lab::{Binaries, Host, Lab, Pod, Progress, Running, eventually};
use serde_json::{Value, json};

use super::kubectl;
use crate::server::{ApiServer, WITHOUT_ACCOUNTS};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/meshwork.yaml");
const POLICY_ACCOUNT: &str = "system:serviceaccount:kube-system:meshwork-policy";
const NODE_ACCOUNT: &str = "system:serviceaccount:kube-system:meshwork";

pub(super) struct Node<'a> {
    pub(super) host: &'a Host,
    pub(super) api_host: &'a Host,
    pub(super) api: ApiServer,
}

impl<'a> Node<'a> {
    pub(super) fn new(lab: &'a Lab) -> Self {
        let (host, api_host) = (lab.host(1), lab.host(2));
        let (directory, address) = (api_host.directory(), api_host.underlay()[0].to_string());
        let rules = json!([{ "level": "Metadata", "users": [POLICY_ACCOUNT] }]);
        let audit = json!({ "apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules });
        fs::write(directory.join("audit.json"), audit.to_string()).unwrap();
        let flags = [
            WITHOUT_ACCOUNTS.to_owned(),
            "--authorization-mode=RBAC".to_owned(),
            format!("--audit-policy-file={}/audit.json", directory.display()),
            format!("--audit-log-path={}/audit.log", directory.display()),
        ];
        let tokens = format!("npc,{POLICY_ACCOUNT},npc\nnode,{NODE_ACCOUNT},node\n");
        let api = ApiServer::start_at(api_host.namespace(), &directory, &address, &flags, &tokens);
        for token in ["npc", "node"] {
            api.kubeconfig_in(&host.directory(), token);
        }
        api.apply(&json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "h1" } })).unwrap();
        api.apply(&json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "lab" } })).unwrap();
        for name in ["client", "server"] {
            let env = json!([{ "name": "PASSWORD", "value": "confidential" }]);
            let ports = json!([{ "name": "http", "containerPort": 80 }]);
            api.apply(&json!({
                "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "namespace": "lab", "labels": { "app": name } },
                "spec": { "containers": [{ "name": name, "image": "none", "env": env, "ports": ports }] },
            }))
            .unwrap();
        }
        Self { host, api_host, api }
    }

    /// Applies the manifest with these replacements.
    pub(super) fn install(&self, edits: &[(&str, &str)]) {
        let (mut text, file) = (fs::read_to_string(MANIFEST).unwrap(), self.host.directory().join("manifest.yaml"));
        for (old, new) in edits {
            assert!(text.contains(old), "{old}");
            text = text.replace(old, new);
        }
        fs::write(&file, text).unwrap();
        let output = kubectl(self.api_host, &self.api, &["apply", "--validate=false", "-f", file.to_str().unwrap()]);
        assert!(output.status.success(), "{output:?}");
    }

    fn path_flag(&self, flag: &str, file: &str) -> String {
        format!("--{flag}={}", self.host.directory().join(file).display())
    }

    pub(super) fn start_daemon(&self) {
        self.host.start_with(&[&self.path_flag("kubeconfig", "node.config")]).unwrap();
    }

    pub(super) fn start_controller(&self) -> Running {
        self.host.start_policy_controller(&[&self.path_flag("kubeconfig", "npc.config")]).unwrap()
    }

    /// Starts the controller in a mount namespace where the state directory is read-only.
    pub(super) fn start_read_only_controller(&self) -> Running {
        let script = r#"mount --bind -o ro "$0" "$0" && exec "$@" --state-dir "$0""#;
        let paths = [self.host.state(), Binaries::find().unwrap().mesh_npc].map(|path| path.display().to_string());
        let flags = [self.path_flag("kubeconfig", "npc.config"), self.path_flag("socket", "meshd.sock")];
        let line = ["unshare", "--mount", "sh", "-c", script].map(str::to_owned).into_iter().chain(paths).chain(flags);
        self.host.namespace().spawn(line, &self.host.directory().join("mesh-npc.log")).unwrap()
    }

    fn mesh_cluster(&self, subcommand: &str, paths: &[(&str, &str)]) -> Vec<String> {
        let program = Binaries::find().unwrap().mesh_cluster.display().to_string();
        let start = [program, self.path_flag("kubeconfig", "node.config"), subcommand.into(), "--node=h1".into()];
        let paths = paths.iter().chain(&[("plugins", "cni"), ("networks", "cni")]);
        start.into_iter().chain(paths.map(|(flag, file)| self.path_flag(flag, file))).collect()
    }

    pub(super) fn start_sidecar(&self) -> Running {
        let line = self.mesh_cluster("follow", &[("socket", "meshd.sock")]);
        self.host.namespace().spawn(line, &self.host.directory().join("mesh-cluster.log")).unwrap()
    }

    /// Runs the init container's command and takes the settings that it wrote. Any file can stand in for the plugin.
    pub(super) fn prepare(&self) -> Result<String, Output> {
        let paths = [("state-dir", "prepared"), ("settings", "node.toml"), ("plugin", "manifest.yaml")];
        let output = self.host.namespace().output(self.mesh_cluster("prepare", &paths)).unwrap();
        if !output.status.success() {
            return Err(output);
        }
        let file = self.host.directory().join("node.toml");
        let settings = fs::read_to_string(&file).unwrap();
        fs::remove_file(file).unwrap();
        Ok(settings)
    }

    /// How many requests the controller has sent to the policy API group.
    pub(super) fn policy_api_requests(&self) -> usize {
        let log = fs::read_to_string(self.api_host.directory().join("audit.log")).unwrap();
        log.lines().filter(|line| line.contains("RequestReceived") && line.contains("/apis/policy.networking")).count()
    }

    /// The results of the readiness probes of `meshd` and `mesh-npc`.
    pub(super) fn probes(&self) -> [bool; 2] {
        [6782, 6781].map(|port| {
            self.host.exec(["curl", "-s", &format!("http://127.0.0.1:{port}/readyz")]).unwrap() == "ready\n"
        })
    }

    pub(super) fn resolve(&self, service: &str) -> String {
        self.host.exec(["dig", "@169.254.67.53", &format!("{service}.lab.svc.cluster.local")]).unwrap()
    }

    /// Waits until pods can be attached, and each of these components reports this text. Without any, waits for health.
    #[track_caller]
    pub(super) fn wait_for_status(&self, components: &[&str], text: &str) {
        let matches = |status: &Status| {
            let reports = |name| status.reasons.iter().any(|reason| reason.starts_with(name) && reason.contains(text));
            status.ready && status.healthy == components.is_empty() && components.iter().all(reports)
        };
        eventually(TIMEOUT, &format!("{text:?} from {components:?}"), || {
            Ok(match self.host.get::<Status>("/v1/status") {
                Ok(status) if matches(&status) => Progress::Done(()),
                other => Progress::Missing(format!("{:?}", other.map(|status| status.reasons))),
            })
        })
        .unwrap();
    }

    /// Waits until so many policies are enforced, with exactly these faults.
    #[track_caller]
    pub(super) fn wait_for_policies(&self, policies: usize, faults: &[&str]) {
        let matches = |list: &PolicyList| {
            (list.enforced, list.policies.len(), list.faults.len()) == (true, policies, faults.len())
                && list.faults.iter().zip(faults).all(|(fault, expected)| fault.contains(expected))
        };
        eventually(TIMEOUT, &format!("{policies} policies and {faults:?}"), || {
            let list = self.host.get::<PolicyList>("/v1/policy");
            Ok(if list.as_ref().is_ok_and(matches) {
                Progress::Done(())
            } else {
                Progress::Missing(format!("{list:?}"))
            })
        })
        .unwrap();
    }

    /// Attaches the client and the server. Both listen on port 80.
    pub(super) fn attach(&self) -> [Endpoint; 2] {
        ["client", "server"].map(|name| {
            let pod = self.host.pod(name).unwrap();
            Endpoint { _listener: pod.namespace().run(|| TcpListener::bind("0.0.0.0:80")).unwrap().unwrap(), pod }
        })
    }
}

pub(super) struct Endpoint {
    pod: Pod,
    _listener: TcpListener,
}

impl Endpoint {
    #[track_caller]
    pub(super) fn assert_access(&self, to: &Self, allowed: bool) {
        let (address, timeout) =
            ((to.pod.ipv4().unwrap(), 80).into(), Duration::from_secs(if allowed { 10 } else { 1 }));
        assert_eq!(
            self.pod.namespace().run(|| TcpStream::connect_timeout(&address, timeout).is_ok()).unwrap(),
            allowed
        );
    }
}

pub(super) fn service(name: &str, address: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "namespace": "lab" },
        "spec": { "clusterIP": address, "ports": [{ "port": 80 }] },
    })
}
