//! A Kubernetes cluster. Its first host runs the control plane, and every host is a node.

use std::ops::RangeInclusive;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::{fs, thread};

use meshwork_lab::{Binaries, Host, Lab, Progress, Running, eventually};
use serde_json::Value;

use super::kubeadm::{self, Networks};
use super::node::{self, Node};
use super::{TIMEOUT, images};
use crate::server::ApiServer;
use crate::tools;

pub(crate) struct Cluster<'a> {
    // Dropped first, so that nodes stop before the control plane.
    nodes: Vec<Node<'a>>,
    _control_plane: [Running; 2],
    _resolver: Running,
    pub(crate) api: ApiServer,
    lab: &'a Lab,
    host: &'a Host,
    networks: Networks,
    programs: PathBuf,
    kubectl: PathBuf,
    config: PathBuf,
}

impl<'a> Cluster<'a> {
    /// Starts everything on the first hosts; its nodes have no network yet.
    pub(crate) fn start(lab: &'a Lab, nodes: u16) -> Self {
        Self::start_on(lab, 1..=nodes, Networks::DUAL_STACK)
    }

    /// Like `start`, on these hosts.
    pub(crate) fn start_on(lab: &'a Lab, nodes: RangeInclusive<u16>, networks: Networks) -> Self {
        let images = thread::spawn(images::all);
        let (host, programs) = (lab.host(*nodes.start()), tools::bin("kubernetes"));
        lab.hosts().iter().for_each(|host| drop(host.exec(["ip", "link", "set", "lo", "up"]).unwrap()));
        let address = host.underlay()[0].to_string();
        // Each kubelet may change what is on its own node alone, and pods only what their accounts allow.
        let token = |number| format!("h{number},system:node:h{number},h{number},system:nodes\n");
        let tokens: String = nodes.clone().map(token).collect();
        let api = ApiServer::start_at(
            host.namespace(),
            &host.directory(),
            &address,
            &[
                "--authorization-mode=Node,RBAC".to_owned(),
                "--kubelet-preferred-address-types=InternalIP".to_owned(),
                "--allow-privileged".to_owned(),
                format!("--service-cluster-ip-range={}", networks.services),
            ],
            &tokens,
        );
        let config = api.kubeconfig();
        let component = |name: &str, flags: &[String]| {
            let mut line =
                vec![programs.join(name).display().to_string(), format!("--kubeconfig={}", config.display())];
            line.extend(["--leader-elect=false".to_owned(), "--bind-address=127.0.0.1".to_owned()]);
            line.extend_from_slice(flags);
            host.namespace().spawn(line, &host.directory().join(format!("{name}.log"))).unwrap()
        };
        let controllers = [
            "--allocate-node-cidrs".to_owned(),
            format!("--cluster-cidr={}", networks.pods),
            format!("--service-account-private-key-file={}", api.account_key().display()),
            format!("--root-ca-file={}", api.certificate().display()),
        ];
        let control_plane = [component("kube-controller-manager", &controllers), component("kube-scheduler", &[])];
        images.join().unwrap();
        let nodes = nodes.map(|number| Node::start(lab.host(number), &api, networks, &programs)).collect();
        let _resolver = kubeadm::upstream_resolver(lab, host);
        let kubectl = programs.join("kubectl");
        let cluster = Self {
            nodes,
            _control_plane: control_plane,
            _resolver,
            api,
            lab,
            host,
            networks,
            programs,
            kubectl,
            config,
        };
        kubeadm::install_addons(&cluster, host, networks);
        cluster.nodes.iter().for_each(Node::wait_for_kubelet);
        cluster
    }

    /// Runs shell commands in the repository's root, asserts their success and returns their output.
    pub(crate) fn shell(&self, lines: &[String]) -> String {
        lines
            .iter()
            .map(|line| self.try_shell(line).unwrap_or_else(|error| panic!("{error}\n{}", self.state())))
            .collect()
    }

    /// Runs a shell script that may fail.
    pub(crate) fn try_shell(&self, text: &str) -> Result<String, String> {
        let folder = self.host.directory();
        let path = format!("PATH={}:{}:/usr/bin:/bin", folder.display(), self.programs.display());
        let _ = symlink(Binaries::find().unwrap().meshctl, folder.join("kubectl-meshwork"));
        let config = format!("KUBECONFIG={}", self.config.display());
        let shell =
            ["env", "-C", concat!(env!("CARGO_MANIFEST_DIR"), "/../.."), &path, &config, "sh", "-e", "-c", text];
        let output = self.host.namespace().output(shell).unwrap();
        let [printed, complaint] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if output.status.success() { Ok(printed.into_owned()) } else { Err(format!("{text}: {printed}{complaint}")) }
    }

    /// Switches a node off.
    pub(crate) fn switch_off(&mut self, number: u16) {
        let number = self.lab.host(number).number();
        self.nodes.retain(|node| node.number() != number);
    }

    /// Boots a node that was switched off, or a replacement with the same name and address.
    pub(crate) fn switch_on(&mut self, number: u16, is_other: bool) {
        self.lab.reboot(number).unwrap();
        let host = self.lab.host(number);
        node::forget(host, is_other);
        host.exec(["ip", "link", "set", "lo", "up"]).unwrap();
        self.nodes.push(Node::start(host, &self.api, self.networks, &self.programs));
        self.nodes.iter().for_each(Node::wait_for_kubelet);
    }

    /// What `kubectl` prints; it has to succeed.
    pub(crate) fn kubectl(&self, words: &[&str]) -> String {
        self.try_kubectl(words).unwrap_or_else(|error| panic!("kubectl {words:?}: {error}\n{}", self.state()))
    }

    pub(crate) fn try_kubectl(&self, words: &[&str]) -> Result<String, String> {
        let config = format!("--kubeconfig={}", self.config.display());
        let line = [self.kubectl.to_str().unwrap(), &config].into_iter().chain(words.iter().copied());
        let output = self.host.namespace().output(line).unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    pub(crate) fn apply(&self, manifest: &Value) {
        let file = self.host.directory().join("manifest.json");
        fs::write(&file, manifest.to_string()).unwrap();
        self.kubectl(&["apply", "-f", file.to_str().unwrap()]);
    }

    /// Runs a command in a pod; it has to succeed.
    pub(crate) fn exec(&self, pod: &str, line: &[&str]) -> String {
        self.kubectl(&[&["exec", pod, "--"], line].concat())
    }

    pub(crate) fn try_exec(&self, pod: &str, line: &[&str]) -> Result<String, String> {
        self.try_kubectl(&[&["exec", pod, "--"], line].concat())
    }

    /// Waits until `count` pods with this label run commands. Pod status is stale after the loss of a node.
    pub(crate) fn wait_for_answers(&self, label: &str, count: usize) {
        self.wait_for_nodes();
        eventually(TIMEOUT, "pods that answer", || {
            let pods = self.kubectl(&["get", "pods", "-l", label, "-o", "name"]);
            let answering = pods.lines().filter(|pod| self.try_exec(pod, &["hostname"]).is_ok()).count();
            Ok(if answering == count {
                Progress::Done(())
            } else {
                Progress::Missing(format!("{pods}{}", self.state()))
            })
        })
        .unwrap();
    }

    /// Waits until every node is ready.
    pub(crate) fn wait_for_nodes(&self) {
        eventually(TIMEOUT, "nodes that are ready", || {
            let wide = self.kubectl(&["get", "nodes", "--no-headers"]);
            let ready = wide.lines().filter(|line| line.split_whitespace().nth(1) == Some("Ready")).count();
            Ok(if ready == self.nodes.len() {
                Progress::Done(())
            } else {
                Progress::Missing(format!("{wide}{}", self.state()))
            })
        })
        .unwrap();
    }

    /// Names and addresses of pods with a label.
    pub(crate) fn pods(&self, label: &str) -> Vec<(String, Vec<String>)> {
        let pods: Value = serde_json::from_str(&self.kubectl(&["get", "pods", "-l", label, "-o", "json"])).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let pod = |pod: &Value| {
            let addresses = pod["status"]["podIPs"].as_array().unwrap().iter().map(|address| text(&address["ip"]));
            (text(&pod["metadata"]["name"]), addresses.collect())
        };
        pods["items"].as_array().unwrap().iter().map(pod).collect()
    }

    pub(crate) fn cluster_ip(&self, service: &str) -> String {
        self.kubectl(&["get", "service", service, "-o", "jsonpath={.spec.clusterIP}"])
    }

    /// Each node's network state, without Kubernetes' own.
    pub(crate) fn left(&self) -> Vec<String> {
        self.nodes.iter().map(Node::left).collect()
    }

    /// Diagnostics for a failure message.
    pub(crate) fn state(&self) -> String {
        let all = [
            &["get", "pods", "-A", "-o", "wide"] as &[&str],
            &["get", "events", "-A", "--sort-by=.lastTimestamp", "--no-headers"],
        ];
        let reported = all.iter().map(|words| self.try_kubectl(words).unwrap_or_else(|error| error));
        let reported = reported.map(|text| text.lines().rev().take(25).collect::<Vec<_>>().join("\n"));
        reported.chain(self.nodes.iter().map(Node::log_tail)).collect::<Vec<_>>().join("\n--\n")
    }
}
