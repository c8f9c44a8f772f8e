//! `meshctl join TOKEN`: exchanges a token for secrets and settings.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use data_encoding::HEXLOWER;
use meshwork_api::credentials::SharedSecret;
use meshwork_credentials::grant::Grant;
use meshwork_credentials::ledger::Claim;
use meshwork_credentials::redeem::{STATE_VARIABLE, redeem_any};
use meshwork_credentials::token::Token;
use meshwork_credentials::trust::Registry;
use meshwork_identity::Secret;
use meshwork_sys::file::{self, Durability};

use super::paths::{self, InstallPaths};
use super::{JoinArguments, read_secret, store_secret};
use crate::units::sanitize;

/// Redeems the token and stores its secrets. Returns the equivalent arguments and further lines of configuration.
pub(super) fn expand(
    paths: &InstallPaths,
    arguments: &JoinArguments,
    token: &Token,
) -> anyhow::Result<(JoinArguments, String)> {
    let mut variables = Vec::new();
    if token.certifies() {
        if !arguments.ipam_range.is_empty() {
            bail!("cannot join: the token of a locked mesh decides the pod range; omit --ipam-range");
        }
        let host_name =
            || fs::read_to_string("/proc/sys/kernel/hostname").context("cannot read the host name; use --name");
        // The service's variable would override the name in its configuration file.
        let service = meshwork_settings::read_file(&paths.environment()).unwrap_or_default();
        let fixed = service.lines().filter_map(|line| line.trim().strip_prefix("MESHD_NICKNAME=")).next_back();
        let fixed = fixed.map(|name| name.trim_matches(['"', '\'']).to_owned()).filter(|name| !name.is_empty());
        let name = fixed.or_else(|| arguments.name.clone()).map_or_else(host_name, Ok)?.trim().to_owned();
        variables = vec![(STATE_VARIABLE, paths.state().display().to_string()), ("MESHD_NICKNAME", name)];
    }
    let earlier = fs::read(paths.registry()).ok();
    let (Grant { secret, cluster_secrets, settings }, is_ephemeral) =
        redeem_any(token, claim(paths)?, &variables)?.into_parts();
    let stored = match (&settings.cluster, &arguments.cluster) {
        (Some(named), Some(given)) if named != given => {
            Err(anyhow!("cannot join cluster {given}: the token is for cluster {named:?}; omit --cluster"))
        }
        _ => store(&secret, &paths.secret()),
    };
    // The certificates must stay with the secret of their mesh.
    match earlier {
        _ if stored.is_ok() => {}
        Some(earlier) => file::replace(&paths.registry(), &earlier, file::PRIVATE, Durability::Durable)?,
        None => paths::remove(&paths.registry())?,
    }
    stored?;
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
    let mut name = arguments.name.clone();
    if token.certifies() {
        let registry = Registry::restore(&fs::read(paths.registry()).context("cannot read the new certificate")?)?;
        // The only other certificate is that of the issuer.
        let own = registry.certified().find(|(id, _)| *id != token.issuer());
        let (_, claims) = own.context("cannot join: the issuer sent no certificate; create another token")?;
        eprintln!("meshctl: {}", sanitize(&format!("certified as {}: {claims}", claims.name)));
        name = Some(claims.name.clone());
        if registry.own_range(claims).is_some() {
            lines += "ipam-init = \"seed\"\n";
        }
    }
    let cluster = settings.cluster.or_else(|| arguments.cluster.clone()).or(settings.host_cluster);
    Ok((
        JoinArguments { address: settings.peers, ipam_range: settings.ranges, cluster, name, ..arguments.clone() },
        lines,
    ))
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
