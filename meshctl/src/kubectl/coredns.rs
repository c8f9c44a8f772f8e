//! Makes CoreDNS forward the mesh's zones to the node, in a marked block that can be removed again.

use anyhow::{Context, ensure};
use meshwork_api::model::Status;
use meshwork_pod_network::SYSTEM_NAMESPACE;
use meshwork_sys::subprocess::{self, Limits};
use serde_json::{Value, json};

use super::{Invocation, LIST_TIMEOUT, MAX_LIST_BYTES};
use crate::connection::site::{Call, DnsChange, Site};

const BEGIN: &str = "\n# BEGIN meshwork\n";
const END: &str = "# END meshwork";

const PODS: &str = "--selector=k8s-app=kube-dns";

/// k3s and AKS overwrite the Corefile, which imports the server blocks in this ConfigMap.
const CUSTOM: &str = "coredns-custom";

const BY_HAND: &str = "forward clusterset.local to 169.254.67.53 in the cluster's DNS server";

pub(super) fn change<'a>(
    invocation: &'a Invocation,
    site: &dyn Site,
    forwards: bool,
) -> anyhow::Result<Option<DnsChange<'a>>> {
    let get = |name: &str| {
        let selector = format!("--field-selector=metadata.name={name}");
        invocation
            .list(&["configmaps", "--namespace", SYSTEM_NAMESPACE, &selector])
            .map(|mut found| found.pop().unwrap_or_default())
    };
    let main = get("coredns")?;
    let Some(corefile) = main["data"]["Corefile"].as_str() else {
        ensure!(!forwards, "there is no ConfigMap coredns; {BY_HAND}");
        return Ok(None);
    };
    let (name, key, map) = if corefile.contains("custom/*.server") {
        (CUSTOM, "meshwork.server", get(CUSTOM)?)
    } else {
        ("coredns", "Corefile", main.clone())
    };
    let before = map["data"][key].as_str().unwrap_or_default();
    let mut after = without_block(before);
    if forwards {
        let files =
            [&main, &map].into_iter().filter_map(|map| map["data"].as_object()).flat_map(|files| files.values());
        let configured = Vec::from_iter(files.filter_map(Value::as_str).map(without_block)).join("\n");
        let dns = site.call::<Status>(Call::Status)?.dns;
        let pods = invocation.list(&["pods", "--namespace", SYSTEM_NAMESPACE, PODS])?;
        let is_ipv6 =
            pods.iter().any(|pod| pod["status"]["podIP"].as_str().is_some_and(|address| address.contains(':')));
        let is_usable = |it: &&std::net::SocketAddr| {
            it.is_ipv6() == is_ipv6 && !it.ip().is_loopback() && !dns.cluster.contains(&it.ip())
        };
        let server = dns.listen.iter().find(is_usable).context("meshd serves no DNS; check --dns-listen")?;
        after.extend(block(&configured, &["clusterset.local", dns.domain.trim_end_matches('.')], &server.to_string()));
    }
    if after == before {
        return Ok(None);
    }
    let description = format!(
        "make CoreDNS in {} {} the mesh's zones",
        site.label(),
        if forwards { "forward" } else { "stop forwarding" }
    );
    let reloads = corefile.split_whitespace().any(|word| word == "reload");
    let kubectl = |arguments: &[&str]| {
        let output = subprocess::run(
            invocation.kubectl().args(["--namespace", SYSTEM_NAMESPACE]).args(arguments),
            b"",
            Limits::new(LIST_TIMEOUT, MAX_LIST_BYTES),
        )?;
        ensure!(output.status.success(), "kubectl: {}", subprocess::failure(&output));
        Ok(())
    };
    let apply = move || {
        // The version keeps a concurrent edit from being overwritten.
        let patch = json!({ "metadata": { "resourceVersion": map["metadata"]["resourceVersion"] }, "data": { key: (!after.is_empty()).then_some(&after) } });
        match map.is_null() {
            true => kubectl(&["create", "configmap", name, &format!("--from-literal={key}={after}")])?,
            false => kubectl(&["patch", "configmap", name, "--type=merge", "--patch", &patch.to_string()])?,
        }
        match reloads {
            // A changed Pod makes the kubelet update the mounted file at once.
            true => kubectl(&[
                "annotate",
                "pods",
                PODS,
                "--overwrite",
                if forwards { "meshwork/forwards=true" } else { "meshwork/forwards-" },
            ]),
            false => kubectl(&["rollout", "restart", "deployment", "coredns"]),
        }
    };
    let description = if reloads { description } else { format!("{description}, and restart it") };
    Ok(Some(DnsChange { description, apply: Box::new(apply) }))
}

/// CoreDNS does not start if a zone has two blocks, so those that are `configured` already are left out.
fn block(configured: &str, zones: &[&str], server: &str) -> Option<String> {
    let lines = configured.lines().filter_map(|line| line.split('#').next());
    let words = Vec::from_iter(
        lines.flat_map(|line| line.split([' ', '\t', ':', ',', '/', '{'])).map(|word| word.trim_end_matches('.')),
    );
    let is_name = |zone: &str| {
        !zone.is_empty() && zone.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter))
    };
    let zones = Vec::from_iter(
        zones.iter().copied().filter(|zone| is_name(zone) && !words.iter().any(|word| word.eq_ignore_ascii_case(zone))),
    );
    // The main block's port, which is not 53 where CoreDNS runs without privileges.
    let port = configured
        .split_whitespace()
        .find_map(|word| word.trim_start_matches("dns://").strip_prefix(".:")?.parse::<u16>().ok())
        .unwrap_or(53);
    let keys = String::from_iter(zones.iter().map(|zone| format!("{zone}:{port} ")));
    (!zones.is_empty()).then(|| format!("{BEGIN}{keys}{{\n    forward . {server}\n}}\n{END}\n"))
}

fn without_block(text: &str) -> String {
    let parts = text.split_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    parts.map_or_else(|| text.to_owned(), |(before, after)| [before, if after == "\n" { "" } else { after }].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_omits_configured_zones_and_its_removal_restores_the_file() {
        let zones = ["clusterset.local", "mesh.local"];
        for (corefile, expected) in [
            (".:53 {\n}\n# clusterset.local\n", "clusterset.local:53 mesh.local:53 {"),
            (".:1053 {\n}\ndns://clusterset.local.:1053 {\n}", "meshwork\nmesh.local:1053 {"),
        ] {
            let added = block(corefile, &zones, "169.254.67.53").unwrap();
            assert!(added.contains(expected), "{added}");
            assert_eq!(without_block(&format!("{corefile}{added}")), corefile);
            assert_eq!(block(&format!("{corefile}{added}"), &zones, ""), None);
        }
    }
}
