//! Warns if the cluster supports the chart's admission policy but lacks it.
//!
//! The policy is a separate manifest, because Kubernetes 1.28 and 1.29 reject its kinds, and a cluster can gain them in an upgrade.

use std::time::Duration;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{API_SERVER_TIMEOUT, POLL_INTERVAL};
use crate::error::has_code;

/// The pause between two checks doubles up to this, because every node makes them.
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The limit while the policy is missing, so that the warning ends soon after its cause.
const MAX_PAUSE_WITH_WARNING: Duration = Duration::from_secs(60);

const MISSING: &str = "the admission policy meshwork is missing, so a compromised node could change any Node's status and the \
    Secret meshwork; apply admission-policy.yaml, or run `helm upgrade` with admissionPolicy=true";

/// Starts the checks, and returns the current warning.
pub(super) fn warning(client: Client) -> watch::Receiver<Option<&'static str>> {
    let (warning, latest) = watch::channel(None);
    meshwork_supervisor::spawn("admission policy check", async move {
        let mut pause = POLL_INTERVAL;
        loop {
            // An outage leaves the last result in place. The watches report it.
            if let Ok(Ok(missing)) = timeout(API_SERVER_TIMEOUT, is_missing(&client)).await {
                warning.send_replace(missing.then_some(MISSING));
            }
            let limit = if warning.borrow().is_some() { MAX_PAUSE_WITH_WARNING } else { MAX_PAUSE };
            pause = (pause * 2).min(limit);
            sleep(pause).await;
        }
    });
    latest
}

async fn is_missing(client: &Client) -> kube::Result<bool> {
    for (kind, plural) in [
        ("ValidatingAdmissionPolicy", "validatingadmissionpolicies"),
        ("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
    ] {
        let kind = GroupVersionKind::gvk("admissionregistration.k8s.io", "v1", kind);
        let objects = Api::<DynamicObject>::all_with(client.clone(), &ApiResource::from_gvk_with_plural(&kind, plural));
        // Unlike `get`, a list tells a missing object from a missing kind.
        match objects.list_metadata(&ListParams::default().fields("metadata.name=meshwork")).await {
            Ok(found) if found.items.is_empty() => return Ok(true),
            Ok(_) => {}
            // The chart withholds the permission if the operator has turned the policy off.
            Err(error) if has_code(&error, 404) || has_code(&error, 403) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}
