//! `meshctl join TOKEN`: exchanges a token for secrets and settings.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail};
use data_encoding::HEXLOWER;
use meshwork_api::credentials::SharedSecret;
use meshwork_credentials::grant::Grant;
use meshwork_credentials::ledger::Claim;
use meshwork_credentials::redeem::redeem_any;
use meshwork_credentials::token::Token;
use meshwork_identity::Secret;

use super::paths::{self, InstallPaths};
use super::{JoinArguments, read_secret, store_secret};

/// Redeems the token and stores its secrets. Returns the equivalent arguments and further lines of configuration.
pub(super) fn expand(
    paths: &InstallPaths,
    arguments: &JoinArguments,
    token: &Token,
) -> anyhow::Result<(JoinArguments, String)> {
    let (Grant { secret, cluster_secrets, settings }, is_ephemeral) =
        redeem_any(token, claim(paths)?, &[])?.into_parts();
    if let (Some(named), Some(given)) = (&settings.cluster, &arguments.cluster)
        && named != given
    {
        bail!("cannot join cluster {given}: the token is for cluster {named:?}; omit --cluster");
    }
    store(&secret, &paths.secret())?;
    let mut files = Vec::new();
    for (number, shared) in cluster_secrets.iter().enumerate() {
        let file = paths.cluster_secret(number);
        paths::write(&file, &format!("{}\n", shared.secret), 0o600)?;
        files.push(format!("{}={}", shared.cluster.as_deref().unwrap_or_default(), file.display()));
    }
    let settings = settings.with_ranges(&arguments.ipam_range);
    let other_ranges = settings.other_ranges.iter().map(ToString::to_string).collect();
    let mut lines = String::new();
    for (key, values) in [("other-range", other_ranges), ("ipam-pool", settings.pools), ("cluster-secret", files)] {
        if !values.is_empty() {
            lines += &format!("{key} = {}\n", serde_json::to_string(&values)?);
        }
    }
    if let Some(domain) = &settings.dns_domain {
        lines += &format!("dns-domain = {}\n", serde_json::to_string(domain)?);
    }
    // A daemon that lacks the setting rejects this key, whereas it would only report an unknown variable.
    if is_ephemeral {
        lines += "ephemeral = true\n";
    }
    let cluster = settings.cluster.or_else(|| arguments.cluster.clone()).or(settings.host_cluster);
    Ok((JoinArguments { address: settings.peers, ipam_range: settings.ranges, cluster, ..arguments.clone() }, lines))
}

/// Stores the granted secret. It may replace an earlier secret of the same mesh.
fn store(granted: &SharedSecret, path: &Path) -> anyhow::Result<()> {
    if read_secret(path).is_ok_and(|old| granted.replaces.contains(&old.key_id())) {
        paths::remove(path)?;
    }
    store_secret(&Secret::parse_hex(&granted.secret)?, path)
}

/// This host's claim. It is kept until a join succeeds, so that a retry does not count as another use.
fn claim(paths: &InstallPaths) -> anyhow::Result<Claim> {
    let saved = fs::read(paths.claim()).ok().and_then(|text| HEXLOWER.decode(&text).ok()?.try_into().ok());
    if let Some(claim) = saved {
        return Ok(claim);
    }
    let mut claim = Claim::default();
    aws_lc_rs::rand::fill(&mut claim).ok().context("cannot get random bytes from the kernel")?;
    paths::write(&paths.claim(), &HEXLOWER.encode(&claim), 0o600)?;
    Ok(claim)
}
