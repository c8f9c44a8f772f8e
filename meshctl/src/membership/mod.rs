//! `meshctl join` and `meshctl leave`: make a plain host a permanent member, and undo that.
//!
//! Joining writes the configuration, runs the daemon's preflight check, starts the systemd service and waits for admission. A failure
//! is rolled back, so that the command can be retried. Leaving detaches what `attach` linked and transfers the node's addresses to its
//! peers first. The node's identity is kept, and a daemon that `join` did not set up is left alone.

pub(crate) mod addresses;
mod admission;
pub(crate) mod credential;
mod paths;
mod rollback;
mod routes;
mod service;
mod token;

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;
use ipnet::IpNet;
use meshwork_api::client::Client;
use meshwork_api::model::{Lease, Leases, Peer, PeerState, Peers, Status, VersionInfo};
use meshwork_api::trust::TrustReport;
use meshwork_attach::SANDBOX_PREFIX;
use meshwork_identity::{Invitation, Secret};

use crate::cli::Global;
use crate::connection::site::own_mesh;
use crate::output::{print, text_to_stdout};
use crate::units::sanitize;
use crate::{drain, install, pods, resolver, table};
use credential::Credential;
use paths::InstallPaths;

/// Size limit of a secret file: 64 digits, with room for surrounding whitespace.
const MAX_SECRET_FILE: u64 = 1024;

#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArguments {
    /// Existing nodes as HOST or HOST:PORT, and at most one token or invitation, whose addresses they add to. Omit to create a new mesh
    address: Vec<String>,
    /// File that contains the output of `meshctl token create`; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "secret_file")]
    token_file: Option<PathBuf>,
    /// File that contains the mesh secret, such as a copy of another host's /var/lib/meshwork/secret
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Cluster that this host belongs to [default: default]
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Pod CIDR of the mesh, if it is not the default; one per address family
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    ipam_range: Vec<IpNet>,
    /// Do not configure the host's resolver
    #[arg(long)]
    no_dns: bool,
    /// Return once the daemon has started, for peers that are not running yet
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    routes: routes::RouteArguments,
}

/// Runs `meshctl join`.
pub(crate) fn join(global: &Global, client: &Client, arguments: &JoinArguments) -> anyhow::Result<bool> {
    if is_running(client) {
        bail!("cannot join: meshd is already running; add a peer with `meshctl peer connect ADDRESS`");
    }
    let paths = InstallPaths::default();
    let before = rollback::Snapshot::take(&paths);
    prepare(&paths, arguments)?;
    let joined = start(global, client, &paths, arguments);
    if !matches!(joined, Ok(true)) {
        before.restore(global, &paths);
    } else {
        paths::remove(&paths.claim())?;
    }
    joined.context("failed to join (fix the cause and run `meshctl join` again)")
}

/// Starts the daemon and waits for admission. Returns false if the preflight check fails.
fn start(global: &Global, client: &Client, paths: &InstallPaths, arguments: &JoinArguments) -> anyhow::Result<bool> {
    let config = paths.config().display().to_string();
    let report = install::preflight(&["--config".to_owned(), config.clone()], &install::daemon_variables())?;
    print(global.output, &report, table::installation)?;
    if !report.is_good() {
        return Ok(false);
    }
    if !paths.systemd().exists() {
        text_to_stdout(&format!(
            "systemd is not running, so meshd was not started: run `meshd --config {config}`, then `meshctl status --wait`\n"
        ))?;
        return Ok(true);
    }
    warn_of_shell_proxy(paths);
    service::enable(paths)?;
    if arguments.no_wait {
        text_to_stdout("started: see `meshctl status --wait` for the result\n")?;
        return Ok(true);
    }
    for problem in admission::wait(client, global.wait_timeout())? {
        eprintln!("meshctl: warning: this node is unhealthy: {}", sanitize(&problem));
    }
    text_to_stdout("joined: see `meshctl status`\n")?;
    Ok(true)
}

/// A token is redeemed through the shell's proxy, which the service does not inherit.
fn warn_of_shell_proxy(paths: &InstallPaths) {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty() && value != "none");
    let names = ["MESHD_TCP_PROXY", "HTTPS_PROXY", "https_proxy"];
    let service = meshwork_settings::read_file(&paths.environment()).unwrap_or_default();
    let mut assignments = service.lines().filter_map(|line| line.split_once('='));
    if let Some(name) = names.into_iter().find(is_set)
        && !assignments.any(|(name, value)| names.contains(&name.trim()) && !value.trim().is_empty())
    {
        eprintln!(
            "meshctl: warning: the service does not inherit {name}; if this host reaches the mesh only through that proxy, \
             set MESHD_TCP_PROXY in {}",
            paths.environment().display()
        );
    }
}

/// Writes the secret and the configuration. Fails without changes if either conflicts with an existing file.
fn prepare(paths: &InstallPaths, arguments: &JoinArguments) -> anyhow::Result<()> {
    let config = paths.config();
    if config.exists() {
        bail!(
            "cannot join: {} already exists; run `meshctl leave` first, or edit it and restart meshd",
            config.display()
        );
    }
    // The certificates of a mesh that this host has left would make it refuse the new one.
    if !paths.secret().exists() {
        paths::remove(&paths.registry())?;
    }
    match credential::find(arguments)? {
        Some(_) if arguments.secret_file.is_some() => {
            bail!("a join token or an invitation cannot be combined with --secret-file")
        }
        Some(Credential::Token(token)) => {
            let (arguments, settings) = token::expand(paths, arguments, &token)?;
            return write_config(paths, &arguments, &settings);
        }
        Some(Credential::Invitation(Invitation { secret, members, ranges })) => {
            store_secret(&secret, &paths.secret())?;
            let ipam_range = if arguments.ipam_range.is_empty() { ranges } else { arguments.ipam_range.clone() };
            return write_config(paths, &JoinArguments { address: members, ipam_range, ..arguments.clone() }, "");
        }
        None => {}
    }
    match &arguments.secret_file {
        Some(file) => store_secret(&read_secret(file)?, &paths.secret())?,
        None if !arguments.address.is_empty() && !paths.secret().exists() => {
            bail!(
                "cannot join without the mesh secret: pass --token-file with the output of `meshctl token create`, or \
                 --secret-file with a copy of a member's {}",
                paths.secret().display()
            );
        }
        None => {}
    }
    write_config(paths, arguments, "")
}

/// `more` holds further lines of the file.
fn write_config(paths: &InstallPaths, arguments: &JoinArguments, more: &str) -> anyhow::Result<()> {
    let quoted = |text: &String| serde_json::to_string(text).map_err(anyhow::Error::from);
    let peers = arguments.address.iter().map(quoted).collect::<anyhow::Result<Vec<_>>>()?;
    let mut text =
        format!("# Written by `meshctl join`; `meshd --help` lists all settings.\npeer = [{}]\n", peers.join(", "));
    if !arguments.ipam_range.is_empty() {
        let ranges = arguments.ipam_range.iter().map(|range| quoted(&range.to_string()));
        text.push_str(&format!("ipam-range = [{}]\n", ranges.collect::<anyhow::Result<Vec<_>>>()?.join(", ")));
    }
    if !arguments.no_dns {
        text.push_str("dns-host = true\n");
    }
    if let Some(name) = &arguments.name {
        text.push_str(&format!("nickname = {}\n", quoted(name)?));
    }
    if let Some(cluster) = &arguments.cluster {
        text.push_str(&format!("cluster = {}\n", quoted(cluster)?));
    }
    text.push_str(&arguments.routes.settings()?);
    paths::write(&paths.config(), &(text + more), 0o644)
}

fn read_secret(path: &Path) -> anyhow::Result<Secret> {
    let read = || {
        let mut content = Vec::new();
        File::open(path)?.take(MAX_SECRET_FILE + 1).read_to_end(&mut content)?;
        if Invitation::is_meant(&String::from_utf8_lossy(&content)) {
            bail!("the file contains a join token or an invitation; pass it with --token-file");
        }
        if content.len() as u64 > MAX_SECRET_FILE {
            bail!("the file is larger than {MAX_SECRET_FILE} bytes, but a secret is 64 hex digits");
        }
        Ok(Secret::parse_hex(&String::from_utf8_lossy(&content))?)
    };
    read().with_context(|| format!("cannot read the secret in {}", path.display()))
}

fn store_secret(secret: &Secret, to: &Path) -> anyhow::Result<()> {
    if !to.exists() {
        return paths::write(to, &format!("{}\n", *secret.to_hex()), 0o600);
    }
    if read_secret(to)?.to_hex() != secret.to_hex() {
        bail!("cannot join: {} contains another mesh's secret; move it away to change meshes", to.display());
    }
    Ok(())
}

/// Runs `meshctl leave`. With `force`, blocks that could not be transferred stay assigned until `meshctl peer remove`.
pub(crate) fn leave(global: &Global, client: &Client, force: bool) -> anyhow::Result<bool> {
    let paths = InstallPaths::default();
    let drained = match is_running(client) {
        true if !service::is_ours(&paths) => bail!(
            "cannot leave: meshd was not started by `meshctl join`; run `meshctl node drain`, then stop it through its \
             manager, such as its DaemonSet"
        ),
        true => match detach_and_drain(global, client, force) {
            Err(error) if force => {
                eprintln!("meshctl: {}", sanitize(&format!("{error:#}")));
                false
            }
            drained => drained?,
        },
        false if paths.config().exists() && !force => {
            bail!("cannot transfer this node's addresses: meshd is not running; start it, or use --force")
        }
        false => true,
    };
    if !drained && !force {
        bail!(
            "cannot leave: some addresses are in use or not transferred; retry with a longer --timeout, or use --force"
        );
    }
    service::purge_vpc_routes(&paths);
    service::disable(&paths)?;
    if is_running(client) {
        bail!("cannot stop meshd: systemd does not manage it; stop it, then run `meshctl leave --force`");
    }
    purge(global)?;
    resolver::remove_all();
    paths.remove_config()?;
    text_to_stdout("left: the node's identity and secret remain in /var/lib/meshwork\n")?;
    Ok(true)
}

/// Removes the daemon's kernel objects and runtime files, and passes on its report of what remains.
fn purge(global: &Global) -> anyhow::Result<()> {
    let purged = install::run_daemon(&["--purge".to_owned(), format!("--socket={}", global.socket.display())], &[])?;
    let report = String::from_utf8_lossy(&purged.stderr);
    if !purged.status.success() {
        bail!("`meshd --purge` failed: {}", report.trim());
    }
    eprint!("{report}");
    Ok(())
}

/// Removes manual attachments and drains the node. Returns false if addresses remain.
fn detach_and_drain(global: &Global, client: &Client, force: bool) -> anyhow::Result<bool> {
    let (leases, peers) =
        (client.get::<Leases>("/v1/pods")?.leases, own_mesh(client, client.get::<Peers>("/v1/peers")?.peers));
    let has_own_range = has_own_range(client, &leases);
    if let Some(obstacle) = obstacle(&leases, &peers).filter(|_| !force) {
        bail!("nothing was detached, because {obstacle}, or use --force");
    }
    match pods::detach_all(client) {
        Ok(detached) => {
            detached.iter().for_each(|lease| eprintln!("meshctl: detached {}", sanitize(&describe(lease))));
        }
        // The purge removes the interface later.
        Err(error) if force => eprintln!("meshctl: {}", sanitize(&format!("{error:#}"))),
        Err(error) => return Err(error),
    }
    if has_own_range { Ok(true) } else { drain::drain(global, client) }
}

/// Whether this is an edge host, whose addresses no other node could take, and which has only manual attachments.
fn has_own_range(client: &Client, leases: &[Lease]) -> bool {
    let is_edge = || {
        let (report, status) = (client.get::<TrustReport>("/v1/trust").ok()?, client.get::<Status>("/v1/status").ok()?);
        Some(IpNet::V4(report.edge_range?).contains(status.ipam.range.first()?))
    };
    leases.iter().all(|lease| lease.sandbox.starts_with(SANDBOX_PREFIX)) && is_edge() == Some(true)
}

/// Why the drain would fail even after removing all manual attachments.
fn obstacle(leases: &[Lease], peers: &[Peer]) -> Option<&'static str> {
    let (manual, others): (Vec<_>, Vec<_>) = leases.iter().partition(|lease| lease.sandbox.starts_with(SANDBOX_PREFIX));
    let can_receive = |peer: &Peer| !peer.is_self && peer.state == PeerState::Alive && peer.refused.is_empty();
    if manual.is_empty() {
        None
    } else if !others.is_empty() {
        Some("a container runtime still has pods on this node: stop them first")
    } else if !peers.iter().any(can_receive) {
        Some("no other node is reachable to take over the addresses: retry later")
    } else {
        None
    }
}

/// The name and addresses of a manual attachment.
fn describe(lease: &Lease) -> String {
    let name = if lease.pod.name.is_empty() { &lease.netns } else { &lease.pod.name };
    format!("{name} ({})", table::addresses(&lease.addresses).trim_end())
}

fn is_running(client: &Client) -> bool {
    client.get::<VersionInfo>("/v1/version").is_ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::slice;

    use super::*;
    use crate::table::samples;

    const SECRET: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

    pub(super) fn arguments(address: &[&str], secret: Option<&Path>) -> JoinArguments {
        let address = address.iter().map(ToString::to_string).collect();
        JoinArguments {
            address,
            token_file: None,
            name: None,
            secret_file: secret.map(Path::to_owned),
            cluster: Some("east\"1".to_owned()),
            ipam_range: vec![],
            no_dns: false,
            no_wait: false,
            routes: routes::RouteArguments::default(),
        }
    }

    #[test]
    fn joining_writes_a_configuration_and_a_private_secret_once() {
        let directory = tempfile::tempdir().unwrap();
        let (paths, secret) = (InstallPaths::under(directory.path()), directory.path().join("given"));
        assert!(prepare(&paths, &arguments(&["192.0.2.1"], None)).is_err(), "a secret is missing");
        fs::write(&secret, SECRET).unwrap();
        prepare(&paths, &arguments(&["192.0.2.1", "h\"2:7000"], Some(&secret))).unwrap();
        let written = fs::read_to_string(paths.config()).unwrap();
        assert!(
            written.ends_with("peer = [\"192.0.2.1\", \"h\\\"2:7000\"]\ndns-host = true\ncluster = \"east\\\"1\"\n"),
            "{written}"
        );
        assert_eq!(fs::metadata(paths.secret()).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(prepare(&paths, &arguments(&[], Some(&secret))).is_err(), "it has joined already");
        paths.remove_config().unwrap();
        fs::write(&secret, SECRET.replace("00", "01")).unwrap();
        assert!(prepare(&paths, &arguments(&[], Some(&secret))).is_err(), "another mesh");
        fs::write(&secret, "no secret").unwrap();
        assert!(prepare(&paths, &arguments(&[], Some(&secret))).is_err());
        assert!(!paths.config().exists());
    }

    #[test]
    fn an_endless_secret_file_is_refused() {
        let error = read_secret(Path::new("/dev/zero")).unwrap_err();
        assert!(format!("{error:#}").contains("larger than 1024 bytes"), "{error:#}");
    }

    #[test]
    fn nothing_is_detached_if_the_drain_would_fail() {
        let of_runtime = samples::lease();
        let manual = Lease { sandbox: format!("{SANDBOX_PREFIX}4-17"), ..of_runtime.clone() };
        let mut peers = samples::peers().peers;
        peers.iter_mut().for_each(|peer| peer.state = PeerState::Alive);
        let alone: Vec<Peer> = peers.iter().filter(|peer| peer.is_self).cloned().collect();
        assert_eq!(obstacle(slice::from_ref(&manual), &peers), None);
        assert!(obstacle(slice::from_ref(&manual), &alone).unwrap().contains("no other node"));
        assert_eq!(obstacle(slice::from_ref(&of_runtime), &alone), None, "there is nothing to detach");
        assert!(obstacle(&[manual, of_runtime], &peers).unwrap().contains("container runtime"));
    }

    #[test]
    fn an_invitation_is_sufficient_to_join() {
        let directory = tempfile::tempdir().unwrap();
        let paths = InstallPaths::under(directory.path());
        let invitation = format!("meshwork+{SECRET}+192.0.2.1+h2:7000+10.48.0.0/12");
        let (first_line, second_line) = invitation.split_at(80);
        for words in [&[first_line][..], &[&invitation, "h3"], &["h3", &invitation]] {
            assert!(prepare(&paths, &arguments(words, None)).is_err() && !paths.secret().exists(), "{words:?}");
        }
        prepare(&paths, &arguments(&[first_line, second_line], None)).unwrap();
        let written = fs::read_to_string(paths.config()).unwrap();
        assert!(
            written.contains("peer = [\"192.0.2.1\", \"h2:7000\"]\nipam-range = [\"10.48.0.0/12\"]\n"),
            "{written}"
        );
        assert_eq!(fs::read_to_string(paths.secret()).unwrap().trim(), SECRET);
        let file = directory.path().join("invitation");
        fs::write(&file, &invitation).unwrap();
        assert!(read_secret(&file).is_err_and(|error| format!("{error:#}").contains("--token-file")));
    }
}
