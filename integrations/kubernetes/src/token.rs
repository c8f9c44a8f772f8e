//! Joins a cluster to a mesh with a token. The first node stores the result in the Secret, so later nodes need no token.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::Client;
use meshwork_api::credentials::SharedSecret;
use meshwork_credentials::grant::{Grant, JoinSettings};
use meshwork_credentials::ledger::Claim;
use meshwork_credentials::redeem::{VARIABLES, redeem};
use meshwork_credentials::token::Token;
use meshwork_identity::Secret;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::error::ClusterError;
use crate::pod_network::daemon_variables;
use crate::secret::{JOIN, REPLACED, USED};

/// Key of the random value with which all nodes redeem the token, so that the cluster counts as one use.
const CLAIM: &str = "join-claim";

/// Key of the [`JoinSettings`], as JSON.
pub(crate) const SETTINGS: &str = "join-settings";

/// Key of the other clusters' secrets, as JSON.
pub(crate) const CLUSTER_SECRETS: &str = "cluster-secrets";

pub(crate) fn value<'a>(object: &'a SecretObject, key: &str) -> Option<&'a [u8]> {
    Some(&object.data.as_ref()?.get(key)?.0)
}

pub(crate) fn set(object: &mut SecretObject, key: &str, value: impl Into<Vec<u8>>) {
    object.data.get_or_insert_default().insert(key.to_owned(), ByteString(value.into()));
}

/// Reads a JSON value. The error does not quote it.
pub(crate) fn json_value<T: DeserializeOwned>(object: &SecretObject, key: &str) -> Result<Option<T>, ClusterError> {
    let invalid = |_| ClusterError::Entry(format!("Secret meshwork: key `{key}` is invalid; restore or delete it"));
    value(object, key).map(serde_json::from_slice).transpose().map_err(invalid)
}

/// The settings from a token that was redeemed earlier.
pub(crate) fn settings(object: &SecretObject) -> Result<Option<JoinSettings>, ClusterError> {
    json_value(object, SETTINGS)
}

pub(crate) fn cluster_secrets(object: &SecretObject) -> Result<Vec<SharedSecret>, ClusterError> {
    json_value(object, CLUSTER_SECRETS).map(Option::unwrap_or_default)
}

/// Whether the Secret has a token that has not been redeemed.
pub(crate) fn is_pending(object: &SecretObject) -> bool {
    let is_redeemed = value(object, SETTINGS).is_some() && value(object, USED).is_some();
    !is_redeemed && Token::is_meant(&String::from_utf8_lossy(value(object, JOIN).unwrap_or_default()))
}

/// Takes the next step of redeeming the Secret's token, and returns the Secret to store. `None` if there is nothing to do. `own` is the
/// secret on this node's disk.
pub(crate) async fn advance(
    client: &Client,
    namespace: &str,
    object: &SecretObject,
    own: Option<&Secret>,
) -> Result<Option<SecretObject>, ClusterError> {
    if !is_pending(object) {
        return Ok(None);
    }
    let text = String::from_utf8_lossy(value(object, JOIN).unwrap_or_default());
    let token = Token::parse(&text).map_err(|error| ClusterError::Token(error.to_string()))?;
    let mut next = object.clone();
    let Some(claim) = json_value::<Claim>(object, CLAIM)? else {
        let mut claim = Claim::default();
        crate::secret::fill_random(&mut claim)?;
        set(&mut next, CLAIM, json!(claim).to_string());
        return Ok(Some(next));
    };
    // This container does not get the ConfigMap as its environment, or HTTPS_PROXY would apply to the API server too. As in the
    // daemon's container, the pod's own variables win.
    let mut configured = daemon_variables(client, namespace).await?;
    let unset = VARIABLES.into_iter().filter(|name| std::env::var_os(name).is_none());
    let variables: Vec<_> = unset.filter_map(|name| Some((name, configured.remove(name)?))).collect();
    let grant =
        tokio::task::spawn_blocking(move || redeem(&token, claim, &variables)).await.map_err(std::io::Error::other)?;
    let Grant { secret, cluster_secrets, settings } = grant.map_err(|error| ClusterError::Token(error.to_string()))?;
    let stored = value(object, USED).and_then(|text| Secret::parse_hex(&String::from_utf8_lossy(text)).ok());
    let is_same_mesh = |old: &Secret| *old.to_hex() == secret.secret || secret.replaces.contains(&old.key_id());
    if !stored.iter().chain(own).all(is_same_mesh) {
        let reason = "this cluster already belongs to another mesh; remove the token, or uninstall Meshwork first";
        return Err(ClusterError::Token(reason.to_owned()));
    }
    set(&mut next, REPLACED, json!(secret.replaces).to_string());
    set(&mut next, USED, secret.secret);
    set(&mut next, CLUSTER_SECRETS, json!(cluster_secrets).to_string());
    set(&mut next, SETTINGS, json!(settings).to_string());
    Ok(Some(next))
}
