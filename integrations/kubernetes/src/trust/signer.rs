//! The issuer's key. It never leaves this process and its Secret: the daemon only plans what is signed here.

use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use meshwork_api::trust::{ChangePlan, ChangeRequest, TrustChange};
use meshwork_credentials::trust::sign;
use meshwork_identity::Identity;
use serde_json::json;

use super::{ISSUER, TrustError, submit};
use crate::error::ClusterError;
use crate::secret::fill_random;
use crate::services::DaemonClient;
use crate::token::value;

const KEY: &str = "key";

/// Keeps a request below the daemon's size limit when the certificates of a removed administrator are signed again.
const DOCUMENTS_PER_REQUEST: usize = 8;

/// Reads or creates the key. The chart does not contain its Secret, so no deployment tool empties it.
pub(super) async fn key(client: &Client, namespace: &str) -> Result<Identity, ClusterError> {
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
    let found = secrets.get_opt(ISSUER).await.map_err(ClusterError::request("get Secret meshwork-issuer"))?;
    let secret = if let Some(found) = found { found } else { create(&secrets).await? };
    let seed = value(&secret, KEY).and_then(|text| HEXLOWER_PERMISSIVE.decode(text.trim_ascii()).ok()?.try_into().ok());
    Ok(Identity::from_seed(seed.ok_or(TrustError::Key)?))
}

async fn create(secrets: &Api<Secret>) -> Result<Secret, ClusterError> {
    let mut seed = [0; 32];
    fill_random(&mut seed)?;
    let data = json!({ KEY: BASE64.encode(HEXLOWER_PERMISSIVE.encode(&seed).as_bytes()) });
    // The Secret is immutable, so a concurrent issuer cannot replace the key.
    let object = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": ISSUER }, "immutable": true, "data": data });
    let created = secrets.patch(ISSUER, &PatchParams::apply(ISSUER), &Patch::Apply(object)).await;
    created.map_err(ClusterError::request("create Secret meshwork-issuer"))
}

pub(super) async fn apply(daemon: &DaemonClient, key: &Identity, change: TrustChange) -> Result<(), TrustError> {
    let request = ChangeRequest::new(change, Some(key.peer_id()));
    let plan: ChangePlan = daemon.call(move |daemon| daemon.post("/v1/trust/change", &request)).await?;
    for statements in plan.statements.chunks(DOCUMENTS_PER_REQUEST) {
        submit(daemon, statements.iter().map(|statement| sign(key, statement)).collect()).await?;
    }
    Ok(())
}
