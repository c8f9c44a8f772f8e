//! `meshctl cluster invite`: prints an invitation with which hosts and clusters join this mesh.
//!
//! `kubectl meshwork cluster invite` runs this on one node, so hosts and clusters use the same format.

use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::Args;
use meshwork_api::client::Client;
use meshwork_api::model::{Done, StatusReport};
use meshwork_api::rotation::ExportedSecrets;
use meshwork_api::trust::TrustMode;
use meshwork_identity::{Invitation, MAX_MEMBERS, Secret};

use crate::membership::addresses;
use crate::output::text_to_stdout;

#[derive(Debug, Args)]
pub(crate) struct InviteArguments {
    /// Address at which new nodes reach the mesh, as HOST or HOST:PORT; repeatable [default: live peers and TCP listeners]
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    address: Vec<String>,
    /// File that contains the mesh secret
    #[arg(long, value_name = "FILE", default_value = "/var/lib/meshwork/secret")]
    secret_file: PathBuf,
    /// Omit the checksum, for joining hosts whose release predates it
    #[arg(long)]
    no_checksum: bool,
}

/// Prints the invitation.
pub(crate) fn invite(client: &Client, arguments: &InviteArguments) -> anyhow::Result<()> {
    let file = &arguments.secret_file;
    let secret =
        meshwork_settings::read_file(file).with_context(|| format!("cannot read the secret in {}", file.display()))?;
    let secret =
        Secret::parse_hex(&secret).with_context(|| format!("{} does not contain a valid secret", file.display()))?;
    let report: StatusReport = client.get("/v1/status")?;
    if report.trust != TrustMode::Open {
        bail!("cannot create the invitation: the hosts of a locked mesh need certificates; use `meshctl token create`");
    }
    // The file may be read-only and older than a rotation. Daemons of earlier releases lack the route.
    let exported = client.post::<_, ExportedSecrets>("/v1/secret/export", &Done {}).ok();
    let newest =
        exported.and_then(|exported| Secret::parse_hex(&exported.successor(None, secret.key_id())?.secret).ok());
    let secret = newest.unwrap_or(secret);
    let members = addresses::choose(client, &report, &arguments.address).context("cannot create the invitation")?;
    let ranges = report.status.ipam.range;
    let invitation = Invitation { secret, members, ranges };
    let text = if arguments.no_checksum { invitation.to_text() } else { invitation.to_checksummed_text() };
    // Never print an invitation that `join` would reject.
    if Invitation::parse(&text).as_ref() != Ok(&invitation) {
        bail!("cannot create the invitation: --address takes up to {MAX_MEMBERS} values of the form HOST or HOST:PORT");
    }
    text_to_stdout(&format!("{}\n", *text))
}
