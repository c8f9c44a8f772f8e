//! `kubectl meshwork`: runs `meshctl` on the nodes of a Kubernetes cluster.
//!
//! The binary acts as this plugin when it is invoked as `kubectl-meshwork`. It uses `kubectl exec` to reach each node's
//! pod.

mod administrators;
mod connection;
mod coredns;
mod discovery;
mod flows;
mod install;
mod migrate;
mod pod_failure;
mod report;
mod terminal;
mod ui;

use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::process::{Command, ExitCode, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::CommandFactory as _;
use meshwork_sys::subprocess::{self, Limits};
use serde_json::{Map, Value};

use self::discovery::DAEMON_SELECTOR;
use self::terminal::{printable, relay};
use crate::cli::{self, CheckCommand, Cli, ClusterCommand, Format, Global, aliases};
use crate::connection::{connect, disconnect, offer};
use crate::output::{text_to_stdout, to_stdout};
pub(crate) use migrate::MigrateArguments;

/// The binary name by which kubectl finds the plugin.
pub(crate) const NAME: &str = "kubectl-meshwork";

/// Limits of one `kubectl get`, enough for the Nodes of the largest clusters.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_LIST_BYTES: usize = 1 << 30;

/// Read-only commands and their read-only subcommands, by their released names. All others need `--node`.
const READ_ONLY: &[(&str, &[&str])] = &[
    ("status", &["peers", "connections", "targets", "dns", "ipam"]),
    ("ps", &[]),
    ("check", &["install"]),
    ("peers", &[]),
    ("connections", &[]),
    ("paths", &[]),
    ("netcheck", &[]),
    ("routes", &[]),
    ("bgp", &[]),
    ("floating", &[]),
    ("events", &[]),
    ("version", &[]),
    ("ipam", &["status", "check"]),
    ("dns", &["list", "lookup"]),
    ("policy", &["list", "explain"]),
    ("invite", &[]),
    ("clusters", &[]),
];

/// Longer than the usual polling interval, because each check runs `kubectl` several times.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

const USAGE: &str = "Usage: kubectl meshwork [--context CONTEXT] [--kubeconfig FILE] [--namespace NAMESPACE] [--node NODE] COMMAND\n\n\
    Run `meshctl COMMAND` on every node of the cluster, or on one. Commands that change state need --node.\n\
    These options may also follow the command.\n\
    --namespace is where Meshwork is installed [default: that in the ClusterRoleBinding meshwork].";

const NEEDS_NODE: &str = "runs on one node; put --node NODE before the command";

/// The plugin's command line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Invocation {
    /// Arguments for kubectl.
    cluster: Vec<String>,
    /// Set by `--namespace` or by the first lookup.
    namespace: OnceLock<String>,
    node: Option<String>,
    /// Arguments for `meshctl` on each node. The command has its released name, because a node may be older than the
    /// plugin.
    arguments: Vec<String>,
}

/// The daemon's pod on one node.
struct NodePod {
    node: String,
    namespace: String,
    pod: String,
    ready: bool,
    is_locked: bool,
}

/// Runs the plugin. Exits with 1 if the command fails on any node.
pub(crate) fn run(arguments: impl Iterator<Item = String>) -> ExitCode {
    let invocation = match Invocation::read(arguments) {
        Ok(invocation) => invocation,
        Err(error) => {
            eprintln!("{error}\n\n{USAGE}");
            return super::USAGE.into();
        }
    };
    // Report usage errors and print help once, locally.
    let cli: Cli = meshwork_settings::parse_from(
        std::iter::once("meshctl".to_owned()).chain(aliases::to_current(invocation.arguments.clone())),
    );
    let result = match (&cli.command, &invocation.node) {
        (cli::Command::Check { command: CheckCommand::Install { flags } }, None) => {
            check_install(&invocation, &cli.global, flags)
        }
        (cli::Command::Report(arguments), _) => report::run(&invocation, &cli.global, arguments).map(|()| true),
        (cli::Command::Ui(arguments), _) => ui::run(&invocation, &cli.global, arguments).map(|()| true),
        (cli::Command::Flows(arguments), _) => flows::run(&invocation, arguments),
        (cli::Command::Migrate(arguments), _) => Ok(migrate::run(&invocation, &cli.global, arguments)),
        (cli::Command::Cluster { command: ClusterCommand::Connect(arguments) }, _) => {
            connection::run(&invocation, &arguments.to, |local, others| connect(&cli.global, local, others, arguments))
        }
        (cli::Command::Cluster { command: ClusterCommand::Disconnect(arguments) }, _) => {
            connection::run(&invocation, &arguments.from, |local, others| disconnect(local, others, arguments))
        }
        (cli::Command::Cluster { command: ClusterCommand::Offer(arguments) }, _) => {
            connection::run(&invocation, &[], |local, _| offer(&cli.global, local, arguments))
        }
        // One node manages the mesh's credentials.
        (cli::Command::Token(_) | cli::Command::Secret { .. }, None) => run_on_one(&invocation),
        // One node directs the test on all others.
        (cli::Command::Check { command: CheckCommand::Connectivity(_) }, None) => run_on_one(&invocation),
        // One node creates the invitation or runs the trace.
        (cli::Command::Cluster { command: ClusterCommand::Invite(_) } | cli::Command::Trace(_), None) => {
            run_on_one(&invocation)
        }
        (_, None) if invocation.is_command("trust", "status") => run_on_one(&invocation),
        (_, None) if invocation.needs_administrator() => match invocation.any_pod() {
            // In an open mesh, the choice could fall on the very node that is to be revoked.
            Ok(pod) if !pod.is_locked => {
                eprintln!("`{}` {NEEDS_NODE}\n\n{USAGE}", invocation.arguments.join(" "));
                return super::USAGE.into();
            }
            pod => pod.and_then(|pod| relay(&mut invocation.in_pod(&pod, &invocation.arguments), to_stdout)),
        },
        (_, None) => run_on_all(&invocation, cli.global.output),
        (_, Some(_)) => run_on_one(&invocation),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => super::FAILURE.into(),
        Err(error) => {
            print_error(&error);
            super::UNREACHABLE.into()
        }
    }
}

/// An error can quote a pod's output.
fn print_error(error: &anyhow::Error) {
    eprintln!("{NAME}: {}", printable(&format!("{error:#}")));
}

impl Invocation {
    fn read(mut arguments: impl Iterator<Item = String>) -> anyhow::Result<Self> {
        let mut invocation = Self::default();
        while let Some(argument) = arguments.next() {
            if !invocation.take_option(&argument, &mut arguments)? {
                invocation.arguments.push(argument);
                break;
            }
        }
        // kubectl accepts its options after the command too, but some commands have options of the same names.
        while let Some(argument) = arguments.next() {
            let name = argument.split('=').next().unwrap_or_default();
            if has_option(&invocation.arguments, name) || !invocation.take_option(&argument, &mut arguments)? {
                invocation.arguments.push(argument);
            }
        }
        let typed = invocation.arguments.join(" ");
        invocation.arguments = aliases::to_released(invocation.arguments);
        match invocation.arguments.first().map(String::as_str) {
            None => bail!("a command is required"),
            Some("-h" | "--help" | "help") => {
                text_to_stdout(&format!("{USAGE}\n\n"))?;
                Ok(invocation)
            }
            Some(_) if invocation.arguments.iter().any(|argument| argument == "-h" || argument == "--help") => {
                Ok(invocation)
            }
            Some("connectivity" | "flows" | "migrate" | "report" | "secret" | "token" | "trace" | "ui") => {
                Ok(invocation)
            }
            Some("cluster")
                if matches!(
                    invocation.arguments.get(1).map(String::as_str),
                    Some("connect" | "disconnect" | "offer")
                ) =>
            {
                Ok(invocation)
            }
            Some(_) if invocation.needs_administrator() || invocation.is_command("trust", "status") => Ok(invocation),
            Some(_) if invocation.node.is_none() && !invocation.is_read_only() => {
                bail!("`{typed}` {NEEDS_NODE}")
            }
            Some(_) => Ok(invocation),
        }
    }

    /// Returns false unless the word is one of the plugin's options.
    fn take_option(&mut self, word: &str, rest: &mut impl Iterator<Item = String>) -> anyhow::Result<bool> {
        let (name, joined) = match (word.split_once('='), word.strip_prefix("-n")) {
            (Some((name, value)), _) => (name, Some(value)),
            (None, Some(value)) if !value.is_empty() => ("-n", Some(value)),
            _ => (word, None),
        };
        let mut value =
            || joined.map(str::to_owned).or_else(|| rest.next()).with_context(|| format!("{name} needs a value"));
        match name {
            "--node" => self.node = Some(value()?),
            "-n" | "--namespace" => self.namespace = value()?.into(),
            "--context" | "--kubeconfig" => self.cluster.extend([name.to_owned(), value()?]),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Whether the command changes nothing and terminates by itself.
    fn is_read_only(&self) -> bool {
        let known =
            self.arguments.first().and_then(|command| READ_ONLY.iter().find(|(read_only, _)| read_only == command));
        // Global options can precede the subcommand.
        let (root, mut rest) = (Cli::command(), self.arguments.iter().skip(1).map(String::as_str));
        let noun = known.and_then(|(name, _)| root.find_subcommand(name));
        let is_endless = rest.clone().any(|word| ["--watch", "-w", "--follow", "-f"].contains(&word));
        let subcommand = rest.next().filter(|word| !word.starts_with('-'));
        let subcommand =
            subcommand.or_else(|| rest.find(|word| noun.is_some_and(|it| it.find_subcommand(word).is_some())));
        known.is_some_and(|(_, read_only)| subcommand.is_none_or(|command| read_only.contains(&command))) && !is_endless
    }

    fn kubectl(&self) -> Command {
        let mut kubectl = Command::new("kubectl");
        kubectl.args(&self.cluster);
        kubectl
    }

    /// A command that runs `meshctl` in a node's pod.
    fn in_pod(&self, pod: &NodePod, arguments: &[impl AsRef<OsStr>]) -> Command {
        let within = ["exec", "--namespace", &pod.namespace, &pod.pod, "--container", "meshd", "--", "/bin/meshctl"];
        let mut kubectl = self.kubectl();
        kubectl.args(within).args(arguments);
        kubectl
    }

    /// Objects that `kubectl get` finds.
    fn list(&self, what: &[&str]) -> anyhow::Result<Vec<Value>> {
        let listed = subprocess::run(
            self.kubectl().arg("get").args(what).args(["-o", "json"]),
            b"",
            Limits::new(LIST_TIMEOUT, MAX_LIST_BYTES),
        );
        let listed = listed.context("cannot run `kubectl get`; check that it works with your kubeconfig")?;
        if !listed.status.success() {
            bail!("kubectl: {}", subprocess::failure(&listed));
        }
        let mut list: Value = serde_json::from_slice(&listed.stdout).context("cannot parse the output of kubectl")?;
        Ok(list["items"].as_array_mut().map(std::mem::take).unwrap_or_default())
    }

    fn pods(&self) -> anyhow::Result<Vec<NodePod>> {
        let mut pods = running(&self.own_pods(DAEMON_SELECTOR)?);
        if let Some(node) = &self.node {
            pods.retain(|pod| pod.node == *node);
        }
        if pods.is_empty() {
            bail!(
                "no running meshd pod was found in namespace {}{}",
                self.namespace()?,
                self.node.as_ref().map(|node| format!(" on node {node}")).unwrap_or_default()
            )
        }
        Ok(pods)
    }
}

/// Whether the option belongs to the `meshctl` command that `words` begin, or follows `--`.
fn has_option(words: &[String], name: &str) -> bool {
    let (root, words) = (Cli::command(), aliases::to_current(words.to_vec()));
    let command = words.iter().fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    let is_named = |option: &clap::Arg| {
        name.strip_prefix("--").is_some_and(|long| option.get_long() == Some(long))
            || option.get_short().is_some_and(|short| name.starts_with(&format!("-{short}")))
    };
    words.iter().any(|word| word == "--") || command.get_arguments().any(is_named)
}

/// One running pod per node, preferring a ready one: a node has two during a takeover.
fn running<'a>(pods: impl IntoIterator<Item = &'a Value>) -> Vec<NodePod> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let pods = pods.into_iter().filter(|pod| pod["status"]["phase"] == "Running");
    let mut pods: Vec<NodePod> = pods
        .map(|pod| NodePod {
            node: text(&pod["spec"]["nodeName"]),
            namespace: text(&pod["metadata"]["namespace"]),
            pod: text(&pod["metadata"]["name"]),
            ready: is_ready(pod),
            is_locked: administrators::is_locked(pod),
        })
        .collect();
    pods.sort_by(|one, other| (&one.node, other.ready).cmp(&(&other.node, one.ready)));
    pods.dedup_by(|one, other| one.node == other.node);
    pods
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    conditions.into_iter().flatten().any(|one| one["type"] == "Ready" && one["status"] == "True")
}

fn check_install(invocation: &Invocation, global: &Global, flags: &[String]) -> anyhow::Result<bool> {
    let range = install::range(flags)?;
    crate::install::report(global, CHECK_INTERVAL, || install::check(invocation, range))
}

fn run_on_one(invocation: &Invocation) -> anyhow::Result<bool> {
    relay(&mut invocation.in_pod(&invocation.any_pod()?, &invocation.arguments), to_stdout)
}

/// Prints each node's output. JSON is merged into one object, keyed by node name.
fn run_on_all(invocation: &Invocation, format: Format) -> anyhow::Result<bool> {
    let (mut results, mut all_succeeded) = (Map::new(), true);
    for pod in invocation.pods()? {
        let mut text = String::new();
        all_succeeded &= relay(invocation.in_pod(&pod, &invocation.arguments).stdin(Stdio::null()), |part| {
            text.push_str(part);
            ensure!(text.len() <= MAX_LIST_BYTES, "node {} printed more than {MAX_LIST_BYTES} bytes", pod.node);
            Ok(ControlFlow::Continue(()))
        })?;
        match format {
            Format::Json => drop(results.insert(pod.node, serde_json::from_str(&text).unwrap_or_default())),
            // One YAML document per node.
            Format::Yaml => text_to_stdout(&format!("--- # {}\n{text}", pod.node))?,
            Format::Table | Format::Wide => text_to_stdout(&format!("=== {}\n{text}\n", pod.node))?,
        }
    }
    if format == Format::Json {
        // Parsing has decoded escapes, and the serializer does not escape all control characters again.
        text_to_stdout(&printable(&format!("{}\n", serde_json::to_string_pretty(&results)?)))?;
    }
    Ok(all_succeeded)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(line: &str) -> anyhow::Result<Invocation> {
        Invocation::read(line.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn commands_that_change_state_need_a_node() {
        let invocation = read("--context east --node n1 drain").unwrap();
        assert_eq!(
            (invocation.cluster.len(), invocation.node.as_deref(), invocation.arguments.len()),
            (2, Some("n1"), 1)
        );
        assert!(read("status -o json").is_ok());
        assert!(read("status peers").is_ok() && read("ps").is_ok() && read("drain --help").is_ok());
        assert!(read("ipam -o json").is_ok() && read("dns lookup web").is_ok());
        assert!(read("report").is_ok() && read("report out.tar.gz").is_ok() && read("ui").is_ok());
        assert!(read("invite --address east.example").is_ok() && read("trace web db:80").is_ok());
        assert!(
            read("ipam -o json check").is_ok() && read("ipam -o json trust").is_err() && read("events -w").is_err()
        );
        assert!(read("trust status").is_ok() && read("peer revoke n2").is_ok() && read("trust reset").is_err());
        for wrong in ["", "drain", "ipam trust", "dns add a 10.0.0.1", "events --watch", "--node", "--node n1"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn options_are_accepted_in_kubectls_forms_unless_the_command_has_them() {
        let expected = read("--context east --namespace mesh status peers").unwrap();
        for line in [
            "--context=east -nmesh status peers",
            "status -n mesh peers --context east",
            "status peers --context=east -n=mesh",
        ] {
            assert_eq!(read(line).unwrap(), expected, "{line}");
        }
        for line in ["--node n1 attach --namespace shop web", "--node n1 check install -- --kubeconfig file"] {
            assert_eq!(read(line).unwrap().arguments.join(" "), line.replace("--node n1 ", ""));
        }
    }

    #[test]
    fn each_node_is_queried_once() {
        let pod = |name: &str, node: &str, phase: &str| json!({ "metadata": { "name": name, "namespace": "n" }, "spec": { "nodeName": node }, "status": { "phase": phase } });
        let list = [("b", "n2", "Running"), ("a", "n1", "Running"), ("c", "n1", "Running"), ("d", "n3", "Pending")];
        let list = list.map(|(name, node, phase)| pod(name, node, phase));
        let nodes: Vec<_> = running(&list).into_iter().map(|pod| pod.node).collect();
        assert_eq!(nodes, ["n1", "n2"]);
    }
}
