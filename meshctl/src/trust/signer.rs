//! Makes a signed change, with the daemon's identity or with a key file that the daemon never sees.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::Context as _;
use data_encoding::HEXLOWER_PERMISSIVE;
use meshwork_api::client::Client;
use meshwork_api::model::{Done, Status};
use meshwork_api::trust::{ChangePlan, ChangeRequest, Documents, RootChoice, TrustChange};
use meshwork_credentials::trust::{Digest, Statement, sign};
use meshwork_identity::Identity;

use super::Signing;
use crate::units::sanitize;

/// 64 digits, with room for whitespace.
const MAX_KEY_FILE: u64 = 1024;
/// Keeps a request below the API's size limit.
const DOCUMENTS_PER_REQUEST: usize = 500;

pub(super) fn read_key(path: &Path) -> anyhow::Result<Identity> {
    let read = || {
        let source: Box<dyn Read> = if path == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
        let text = io::read_to_string(source.take(MAX_KEY_FILE))?;
        let seed = HEXLOWER_PERMISSIVE.decode(text.trim_start_matches('\u{feff}').trim().as_bytes()).ok();
        seed.and_then(|seed| seed.try_into().ok())
            .map(Identity::from_seed)
            .context("expected the 64 hex digits that `meshctl trust keygen` writes")
    };
    read().with_context(|| format!("cannot read the key in {}", path.display()))
}

/// Returns the statements, and the ID of the first.
pub(super) fn submit(
    client: &Client,
    change: TrustChange,
    signing: &Signing,
) -> anyhow::Result<(ChangePlan, Option<Digest>)> {
    let (key, is_recovery) =
        (signing.key.as_deref().map(read_key).transpose()?, matches!(change, TrustChange::Recover(_)));
    let signer = match &key {
        Some(key) => key.peer_id(),
        None => client.get::<Status>("/v1/status")?.peer.id,
    };
    let request = ChangeRequest::new(change, (key.is_some() || signing.dry_run).then_some(signer));
    let plan: ChangePlan = client.post("/v1/trust/change", &request)?;
    let first = plan.statements.first().map(|text| Digest::of_statement(signer, text));
    if signing.dry_run {
        eprintln!("meshctl: dry run: nothing was signed");
    }
    if let Some(key) = key.filter(|_| !signing.dry_run) {
        if let Some(root) = first.filter(|_| is_recovery) {
            accept(client, root)?;
        }
        for batch in plan.statements.chunks(DOCUMENTS_PER_REQUEST) {
            let documents = Documents::from(Vec::from_iter(batch.iter().map(|text| sign(&key, text))));
            client.post::<_, Done>("/v1/trust/documents", &documents)?;
        }
    }
    Ok((plan, first))
}

pub(super) fn accept(client: &Client, root: Digest) -> anyhow::Result<()> {
    let mut choice = RootChoice::default();
    choice.root = root.to_string();
    Ok(client.post::<_, Done>("/v1/trust/accept", &choice).map(drop)?)
}

/// One line for each statement.
pub(super) fn describe(plan: &ChangePlan) -> String {
    let line = |text: &String| match Statement::parse(text) {
        Ok(Statement::Root(root)) => {
            let administrators = Vec::from_iter(root.administrators.iter().map(|id| id.short())).join(", ");
            let mode = if root.enforce { "enforce" } else { "audit" };
            format!(
                "root {}: mode {mode}; administrators {administrators}; edge range {}",
                root.serial, root.edge_range
            )
        }
        Ok(Statement::Certificate(it)) => {
            format!("certificate of {}({}): {}", it.subject.short(), it.claims.name, it.claims)
        }
        Ok(Statement::Revocation(subject)) => format!("revocation of {subject}"),
        _ => text.clone(),
    };
    match &plan.statements[..] {
        [] => "nothing to change\n".to_owned(),
        all => all.iter().map(|text| sanitize(&line(text)) + "\n").collect(),
    }
}
