//! Warns about the policies of other network plugins.

use std::sync::mpsc::SyncSender;
use std::time::Duration;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, ResourceExt as _};
use meshwork_kubernetes::Definitions;
use tokio::time::{sleep, timeout};

use super::{Update, enqueue};

/// The interval doubles after each check, because another plugin's CRDs often outlive it and every node polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(900);

/// The maximum while there is a warning, so that it clears sooner. A check takes up to seven requests.
const WARNING_POLL_INTERVAL: Duration = Duration::from_secs(600);

/// Policies named in one warning.
const MAX_NAMED: u32 = 5;

/// Faults under this topic are warnings.
pub(super) const THIRD_PARTY_TOPIC: &str = "third-party policies";

const FORBIDDEN: u16 = 403;
const NOT_FOUND: u16 = 404;

/// Product, API group, version and kinds of policies that are not enforced.
const THIRD_PARTY: [(&str, &str, &str, [&str; 2]); 3] = [
    ("Calico", "crd.projectcalico.org", "v1", ["NetworkPolicy", "GlobalNetworkPolicy"]),
    ("Calico", "projectcalico.org", "v3", ["NetworkPolicy", "GlobalNetworkPolicy"]),
    ("Cilium", "cilium.io", "v2", ["CiliumNetworkPolicy", "CiliumClusterwideNetworkPolicy"]),
];

enum Probe {
    Absent,
    /// The kind exists, but the role does not cover it.
    Forbidden,
    /// The names of the first objects.
    Listed(Vec<String>),
}

fn has_status<T>(result: &kube::Result<T>, code: u16) -> bool {
    matches!(result, Err(kube::Error::Api(status)) if status.code == code)
}

async fn probe(client: &Client, resource: &ApiResource) -> kube::Result<Probe> {
    let api: Api<DynamicObject> = Api::all_with(client.clone(), resource);
    let first = ListParams::default().limit(MAX_NAMED);
    let mut list = api.list_metadata(&first).await;
    if has_status(&list, FORBIDDEN) {
        // A starting API server forbids everything until it has loaded the roles.
        Api::<NetworkPolicy>::all(client.clone()).list_metadata(&first).await?;
        list = api.list_metadata(&first).await;
    }
    if has_status(&list, FORBIDDEN) {
        // Authorization comes first, so a kind that does not exist is forbidden too.
        let served = client.list_api_group_resources(&resource.api_version).await;
        let exists = !has_status(&served, NOT_FOUND) && served?.resources.iter().any(|one| one.kind == resource.kind);
        return Ok(if exists { Probe::Forbidden } else { Probe::Absent });
    }
    if has_status(&list, NOT_FOUND) {
        return Ok(Probe::Absent);
    }
    let list = list?;
    let names = list.iter().map(|item| item.namespace().map(|name| name + "/").unwrap_or_default() + &item.name_any());
    let more = list.metadata.continue_.iter().filter(|token| !token.is_empty()).map(|_| "and more".to_owned());
    Ok(Probe::Listed(names.chain(more).collect()))
}

/// Warns for as long as the cluster has Calico or Cilium policies.
pub(super) async fn report_third_party(client: &Client, definitions: &Definitions, updates: &SyncSender<Update>) {
    let (mut names, mut reported, mut interval) = (definitions.subscribe(), Vec::new(), MIN_POLL_INTERVAL);
    let is_third_party = |name: &String| THIRD_PARTY.iter().any(|(_, group, ..)| name.ends_with(group));
    loop {
        match client.list_api_groups().await {
            Ok(list) => {
                let groups: Vec<String> = list.groups.into_iter().map(|group| group.name).collect();
                let warnings = third_party(client, &groups).await;
                if warnings != reported {
                    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
                    reported.clone_from(&warnings);
                    // The process ends with the main thread.
                    let _ = enqueue(updates, Update::Refused(THIRD_PARTY_TOPIC, warnings));
                }
            }
            Err(error) => tracing::debug!(%error, "cannot list API groups; retrying"),
        }
        let may_exist = names.borrow().as_ref().is_none_or(|names| names.iter().any(is_third_party));
        interval = match (reported.is_empty(), may_exist) {
            (false, _) => WARNING_POLL_INTERVAL.min(interval * 2),
            (true, true) => MAX_POLL_INTERVAL.min(interval * 2),
            (true, false) => MAX_POLL_INTERVAL,
        };
        if timeout(interval, names.changed()).await.is_ok() {
            // A new definition is not served at once.
            interval = MIN_POLL_INTERVAL;
            sleep(interval).await;
        }
    }
}

async fn third_party(client: &Client, groups: &[String]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (product, group, version, kinds) in THIRD_PARTY {
        for kind in kinds.into_iter().filter(|_| groups.iter().any(|served| served == group)) {
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
            match probe(client, &resource).await {
                Ok(Probe::Listed(names)) if !names.is_empty() => warnings.push(format!(
                    "{product} policies are not enforced: {kind} ({group}) {}; rewrite them as Kubernetes policies and delete them",
                    names.join(", ")
                )),
                Ok(Probe::Forbidden) => warnings.push(format!(
                    "{product} policies are not enforced, and mesh-npc cannot check for them; let its role list {}.{group}",
                    resource.plural
                )),
                Ok(_) => {}
                // Calico's aggregated API stays registered, and fails, after Calico is removed.
                Err(error) => tracing::debug!(%error, group, kind, "cannot list this kind; retrying"),
            }
        }
    }
    warnings
}
