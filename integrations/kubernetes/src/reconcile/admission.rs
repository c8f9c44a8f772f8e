//! Warns if the cluster supports the chart's admission policy but lacks it.
//!
//! The policy is a separate manifest, because Kubernetes 1.28 and 1.29 reject its kinds, and a cluster can gain them in an upgrade.

use std::time::Duration;

use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReview};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{API_SERVER_TIMEOUT, POLL_INTERVAL};
use crate::error::has_code;
use crate::secret::SECRET;

/// The pause between two checks doubles up to this, because every node makes them.
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The limit while the policy is missing, so that the warning ends soon after its cause.
const MAX_PAUSE_WITH_WARNING: Duration = Duration::from_secs(60);

const MISSING: &str = "the admission policy meshwork is missing, so a compromised node could change any Node's status and the \
    Secret meshwork; apply admission-policy.yaml, or run `helm upgrade` with admissionPolicy=true";

const UNGUARDED: &str = "nodes may create the Secret meshwork without the admission policy, so a compromised node could get any \
    token of its namespace; apply admission-policy.yaml on Kubernetes 1.30 and later, or else delete the RoleBinding meshwork-restore";

/// Starts the checks, and returns the current warning.
pub(super) fn warning(client: Client, namespace: String) -> watch::Receiver<Option<&'static str>> {
    let (warning, latest) = watch::channel(None);
    meshwork_supervisor::spawn("admission policy check", async move {
        let mut pause = POLL_INTERVAL;
        loop {
            // An outage leaves the last result in place. The watches report it.
            if let Ok(Ok(found)) = timeout(API_SERVER_TIMEOUT, check(&client, &namespace)).await {
                warning.send_replace(found);
            }
            let limit = if warning.borrow().is_some() { MAX_PAUSE_WITH_WARNING } else { MAX_PAUSE };
            pause = (pause * 2).min(limit);
            sleep(pause).await;
        }
    });
    latest
}

async fn check(client: &Client, namespace: &str) -> kube::Result<Option<&'static str>> {
    for (kind, plural) in [
        ("ValidatingAdmissionPolicy", "validatingadmissionpolicies"),
        ("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
    ] {
        let kind = GroupVersionKind::gvk("admissionregistration.k8s.io", "v1", kind);
        let objects = Api::<DynamicObject>::all_with(client.clone(), &ApiResource::from_gvk_with_plural(&kind, plural));
        // Unlike `get`, a list tells a missing object from a missing kind.
        match objects.list_metadata(&ListParams::default().fields("metadata.name=meshwork")).await {
            Ok(found) if found.items.is_empty() => {
                return Ok(Some(if may_create_secret(client, namespace).await? { UNGUARDED } else { MISSING }));
            }
            Ok(_) => {}
            Err(error) if has_code(&error, 404) => {
                return Ok(may_create_secret(client, namespace).await?.then_some(UNGUARDED));
            }
            // The chart withholds the permission if the operator has turned the policy off.
            Err(error) if has_code(&error, 403) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

async fn may_create_secret(client: &Client, namespace: &str) -> kube::Result<bool> {
    let [verb, resource, namespace, name] = ["create", "secrets", namespace, SECRET].map(|text| Some(text.to_owned()));
    let mut review = SelfSubjectAccessReview::default();
    review.spec.resource_attributes =
        Some(ResourceAttributes { verb, resource, namespace, name, ..Default::default() });
    let answer = Api::all(client.clone()).create(&PostParams::default(), &review).await?;
    Ok(answer.status.is_some_and(|status| status.allowed))
}
