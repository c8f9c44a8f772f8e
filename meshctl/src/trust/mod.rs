//! `meshctl trust`: locks a mesh, and manages its administrators and certificates.

mod arguments;
mod signer;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use meshwork_api::client::Client;
use meshwork_api::model::{Done, PeerName};
use meshwork_api::trust::{ChangePlan, ChangeRequest, Claims, Documents, Subject, TrustChange, TrustMode, TrustReport};
use meshwork_credentials::trust::Statement;

use self::arguments::AdminCommand;
pub(crate) use self::arguments::{ClaimArguments, Signing, TrustArguments, TrustCommand};
use crate::cli::Global;
use crate::output::{print, text_to_stdout};
use crate::rotation::names;
use crate::table;

/// How long a command waits for its change to reach the live nodes.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(global: &Global, client: &Client, arguments: &TrustArguments) -> anyhow::Result<bool> {
    let (what, change, signing) = match &arguments.command {
        TrustCommand::Status => {
            let report: TrustReport = client.get("/v1/trust")?;
            print(global.output, &report, table::trust)?;
            return Ok(report.nodes.iter().all(|node| node.problems.is_empty()));
        }
        TrustCommand::Keygen { file } => {
            if file == "-" {
                bail!("cannot write a key to standard output, which shows its ID; give a file name");
            }
            crate::secret::generate(Some(file))?;
            return text_to_stdout(&format!("{}\n", signer::read_key(file)?.peer_id())).map(|()| true);
        }
        TrustCommand::Accept { root } => return accept(global, client, root),
        TrustCommand::Reset { force } => {
            if !force && client.get::<TrustReport>("/v1/trust")?.mode == TrustMode::Enforce {
                bail!(
                    "cannot reset: the other nodes enforce certificates; run `meshctl trust audit` first, or use --force"
                );
            }
            let done: Done = client.post("/v1/trust/reset", &Done {})?;
            let text = "this node is open, and admits revoked nodes that have the current secret\n";
            return print(global.output, &done, |_, _| text.to_owned()).map(|()| true);
        }
        TrustCommand::Recover { admin, signing } => {
            let (plan, root) =
                signer::submit(client, TrustChange::Recover(admin.clone()), signing).context("cannot recover")?;
            print(global.output, &plan, |plan, _| signer::describe(plan))?;
            if let Some(root) = root.filter(|_| !signing.dry_run) {
                eprintln!("meshctl: now run `meshctl trust accept {root}` on every other node");
            }
            return Ok(true);
        }
        TrustCommand::Enable { admin, edge_range, signing } => {
            let change =
                TrustChange::Enable { administrators: admin.clone(), edge_range: *edge_range, without_members: false };
            ("lock the mesh", change, signing)
        }
        TrustCommand::Enforce { force, signing } => {
            ("enforce certificates", TrustChange::Enforce { force: *force }, signing)
        }
        TrustCommand::Audit(signing) => ("return to audit mode", TrustChange::Audit, signing),
        TrustCommand::EdgeRange { range, signing } => {
            ("change the edge range", TrustChange::EdgeRange { range: *range }, signing)
        }
        TrustCommand::Admin(AdminCommand::Add { names, signing }) => {
            ("add the administrator", TrustChange::AddAdministrators(names.clone()), signing)
        }
        TrustCommand::Admin(AdminCommand::Remove { names, discard, signing }) => {
            let change = TrustChange::RemoveAdministrators { administrators: names.clone(), discard: *discard };
            ("remove the administrator", change, signing)
        }
        TrustCommand::Certify { peer, cluster, range, force, claims: given, signing } => {
            let (mut claims, node_uid) = present_certificate(client, peer).context("cannot certify")?;
            given.apply(&mut claims);
            claims.cluster = cluster.clone().unwrap_or(claims.cluster);
            claims.ranges.retain(|old| range.iter().all(|new| new.max_prefix_len() != old.max_prefix_len()));
            claims.ranges.splice(..0, range.iter().copied());
            let change = TrustChange::Certify { peer: peer.clone(), claims: Box::new(claims), node_uid, request: None };
            if !force && !signing.dry_run {
                ensure_harmless(client, &change)?;
            }
            ("certify", change, signing)
        }
    };
    let plan = apply(client, change, signing).with_context(|| format!("cannot {what}"))?;
    show(global, &plan)?;
    if matches!(arguments.command, TrustCommand::Enable { .. }) && !signing.dry_run {
        eprintln!("meshctl: revoke any node above that you do not know, then run `meshctl trust enforce`");
    }
    Ok(true)
}

/// Makes a change, and names the live nodes that it does not reach. A stolen node could withhold its confirmation, so that is no failure.
pub(crate) fn apply(client: &Client, change: TrustChange, signing: &Signing) -> anyhow::Result<ChangePlan> {
    let (plan, _) = signer::submit(client, change, signing)?;
    if !plan.cut_off.is_empty() {
        eprintln!("meshctl: warning: this leaves {} without a matching certificate", names(&plan.cut_off));
    }
    let lagging = |report: &TrustReport| -> Vec<PeerName> {
        report
            .nodes
            .iter()
            .filter(|node| node.alive && node.claims.is_some() && !node.current)
            .map(|node| node.peer.clone())
            .collect()
    };
    if !signing.dry_run
        && let peers @ [_, ..] = &lagging(&wait(client, |report| lagging(report).is_empty())?)[..]
    {
        eprintln!("meshctl: warning: the change has not reached {}; see `meshctl trust status`", names(peers));
    }
    Ok(plan)
}

/// Plans in an administrator's name, because a key on standard input can be read only once.
fn ensure_harmless(client: &Client, change: &TrustChange) -> anyhow::Result<()> {
    let report: TrustReport = client.get("/v1/trust")?;
    let Some(signer) = report.administrators.first().filter(|_| report.mode == TrustMode::Enforce) else {
        return Ok(());
    };
    let plan: ChangePlan = client
        .post("/v1/trust/change", &ChangeRequest::new(change.clone(), Some(signer.id)))
        .context("cannot certify")?;
    if !plan.cut_off.is_empty() {
        bail!(
            "cannot certify: that would cut off {}; an option replaces its whole list, so repeat the values to keep, or use --force",
            names(&plan.cut_off)
        );
    }
    Ok(())
}

pub(crate) fn show(global: &Global, plan: &ChangePlan) -> anyhow::Result<()> {
    print(global.output, plan, |plan, _| signer::describe(plan))
}

fn accept(global: &Global, client: &Client, root: &str) -> anyhow::Result<bool> {
    signer::accept(client, root.parse()?)?;
    let report = wait(client, |report| report.awaited.is_none())?;
    if report.awaited.is_some() {
        bail!("no reachable peer has that root; this node follows it once one has, unless you accept another");
    }
    print(global.output, &report, table::trust).map(|()| true)
}

/// Returns the last report, also after a timeout.
fn wait(client: &Client, is_done: impl Fn(&TrustReport) -> bool) -> anyhow::Result<TrustReport> {
    let deadline = Instant::now() + SPREAD_TIMEOUT;
    loop {
        let report = client.get("/v1/trust")?;
        if is_done(&report) || Instant::now() >= deadline {
            return Ok(report);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// A peer's claims and Node UID, which are empty if it has no certificate.
fn present_certificate(client: &Client, peer: &str) -> anyhow::Result<(Claims, String)> {
    let mut subject = Subject::default();
    peer.clone_into(&mut subject.peer);
    let chain: Documents = client.post("/v1/trust/chain", &subject)?;
    Ok(match chain.documents.last().map(|document| Statement::parse(&document.statement)).transpose()? {
        Some(Statement::Certificate(certificate)) => (certificate.claims, certificate.node_uid),
        _ => Default::default(),
    })
}
