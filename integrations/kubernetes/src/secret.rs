//! The cluster's mesh secret, set by the first node to write it. The sidecar updates it after `meshctl secret rotate`.
//! A manual rotation accepts the new secret everywhere, makes it primary, then removes the old one.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::api::PostParams;
use kube::{Api, Client};
use meshwork_api::credentials::SharedSecret;
use meshwork_credentials::grant::JoinSettings;
use meshwork_credentials::keychain::{KEYRINGS_FILE, saved_descends_from};
use meshwork_credentials::token::Token;
use meshwork_identity::{Invitation, KeyId, Secret, SecretError};

use crate::error::{ClusterError, has_code};
use crate::token;

/// The manifest creates this Secret empty. Permission to create any Secret here would allow creating node bootstrap tokens.
pub(crate) const SECRET: &str = "meshwork";

/// Key of the primary secret: 64 hex digits.
pub(crate) const USED: &str = "secret";

/// Key of the additional secret accepted during a rotation.
pub(crate) const ACCEPTED: &str = "accepted";

/// Key of the ids of the secrets that rotations have replaced, as JSON.
pub(crate) const REPLACED: &str = "replaced-key-ids";

/// Key of the token or invitation for an existing mesh. The manifest can set it.
pub(crate) const JOIN: &str = "join";

/// Head start for nodes with a secret on disk, so that an existing mesh restores a lost Secret.
const HEAD_START: Duration = Duration::from_secs(2);

/// The contents of the Secret.
#[derive(Debug, Clone)]
pub(crate) struct Secrets {
    pub(crate) used: Secret,
    pub(crate) accepted: Option<Secret>,
    /// Set if the cluster joins an existing mesh.
    pub(crate) invitation: Option<Invitation>,
    /// Set if the cluster has joined with a token.
    pub(crate) granted: Option<JoinSettings>,
    pub(crate) of_other_clusters: Vec<SharedSecret>,
}

impl Secrets {
    fn new(used: Secret, accepted: Option<Secret>) -> Self {
        Self { used, accepted, invitation: None, granted: None, of_other_clusters: Vec::new() }
    }
}

/// Reads the cluster's secrets. An empty Secret is initialized from the token or invitation, else from `file`, else randomly. The first
/// writer wins.
pub(crate) async fn of_cluster(client: Client, namespace: &str, file: &Path) -> Result<Secrets, ClusterError> {
    let secrets: Api<SecretObject> = Api::namespaced(client.clone(), namespace);
    let own = std::fs::read_to_string(file).ok().and_then(|text| Secret::parse_hex(text.trim()).ok());
    let mut waits = own.is_none();
    loop {
        let found = secrets.get(SECRET).await.map_err(ClusterError::request("get Secret meshwork"))?;
        if let Some(next) = token::advance(&client, namespace, &found, own.as_ref()).await? {
            replace(&secrets, &next).await?;
            continue;
        }
        let invitation = invitation(&found)?;
        match read(&found).map_err(ClusterError::Secret)? {
            Some(secrets) => {
                let (granted, of_other_clusters) = (token::settings(&found)?, token::cluster_secrets(&found)?);
                let replaced: Vec<KeyId> = token::json_value(&found, REPLACED)?.unwrap_or_default();
                // After a rotation, either this node or the Secret may lag.
                let own = own.filter(|own| !replaced.contains(&own.key_id()) && !has_rotated(file, &secrets.used));
                return agree(Secrets { invitation, granted, of_other_clusters, ..secrets }, own.as_ref(), file);
            }
            None if invitation.is_none() && std::mem::take(&mut waits) => {
                tokio::time::sleep(HEAD_START).await;
                continue;
            }
            None => {}
        }
        let offered = match (&invitation, &own) {
            (Some(invitation), _) => invitation.secret.clone(),
            (None, Some(own)) => own.clone(),
            (None, None) => new()?,
        };
        let ours = agree(Secrets { invitation, ..Secrets::new(offered, None) }, own.as_ref(), file)?;
        if replace(&secrets, &with(found, &ours.used)).await? {
            tracing::info!(namespace, name = SECRET, "initialized the mesh Secret");
            return Ok(ours);
        }
    }
}

/// Compare-and-swap on the resource version. Returns false if another node wrote first.
pub(crate) async fn replace(secrets: &Api<SecretObject>, object: &SecretObject) -> Result<bool, ClusterError> {
    match secrets.replace(SECRET, &PostParams::default(), object).await {
        Ok(_) => Ok(true),
        Err(error) if has_code(&error, 409) => Ok(false),
        Err(error) => Err(ClusterError::request("update Secret meshwork")(error)),
    }
}

/// Whether the daemon that uses the secret in `file` knows `secret` from a rotation.
fn has_rotated(file: &Path, secret: &Secret) -> bool {
    std::fs::read(file.with_file_name(KEYRINGS_FILE)).is_ok_and(|saved| saved_descends_from(&saved, secret))
}

/// Requires the node's current secret to be listed. If it switched alone, all peers would reject it.
fn agree(secrets: Secrets, own: Option<&Secret>, file: &Path) -> Result<Secrets, ClusterError> {
    let mut known = std::iter::once(&secrets.used).chain(&secrets.accepted);
    match own {
        Some(own) if !known.any(|known| *own.to_hex() == *known.to_hex()) => {
            Err(ClusterError::OtherSecret(file.to_owned()))
        }
        _ => Ok(secrets),
    }
}

fn new() -> Result<Secret, ClusterError> {
    let mut random = [0; 32];
    fill_random(&mut random)?;
    Ok(Secret::generate(random))
}

pub(crate) fn fill_random(bytes: &mut [u8]) -> std::io::Result<()> {
    aws_lc_rs::rand::fill(bytes).map_err(|_| std::io::Error::other("cannot get random bytes from the kernel"))
}

fn with(mut object: SecretObject, secret: &Secret) -> SecretObject {
    object.data.get_or_insert_default().insert(USED.to_owned(), ByteString(secret.to_hex().as_bytes().to_vec()));
    object
}

/// Returns `None` if no secret has been written yet.
fn read(object: &SecretObject) -> Result<Option<Secrets>, SecretError> {
    let value = |key| object.data.as_ref().and_then(|data| data.get(key));
    let parse = |value: &ByteString| {
        let text = std::str::from_utf8(&value.0).map_err(|_| SecretError::NotHex)?;
        Secret::parse_hex(text.trim())
    };
    let Some(used) = value(USED).map(parse).transpose()? else { return Ok(None) };
    let accepted = value(ACCEPTED).filter(|value| !value.0.is_empty());
    Ok(Some(Secrets::new(used, accepted.map(parse).transpose()?)))
}

/// Returns `None` if the key is missing, empty or a token.
fn invitation(object: &SecretObject) -> Result<Option<Invitation>, ClusterError> {
    let text = object.data.as_ref().and_then(|data| data.get(JOIN)).map(|value| String::from_utf8_lossy(&value.0));
    let text = text.filter(|text| !text.trim().is_empty() && !Token::is_meant(text));
    text.map(|text| Invitation::parse(&text)).transpose().map_err(ClusterError::Invitation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_one_node_wrote_others_read_and_none_changes_its_own_alone() {
        let [one, other] = [7, 8].map(|byte| Secret::generate([byte; 32]));
        let mut object = with(SecretObject::default(), &one);
        let found = read(&object).unwrap().unwrap();
        assert_eq!(*found.used.to_hex(), *one.to_hex());
        assert!(read(&SecretObject::default()).unwrap().is_none());
        let file = Path::new("secret");
        assert!(agree(found.clone(), None, file).is_ok() && agree(found.clone(), Some(&one), file).is_ok());
        assert!(matches!(agree(found, Some(&other), file), Err(ClusterError::OtherSecret(_))));

        let mut emptied = object.clone();
        emptied.data.as_mut().unwrap().insert(USED.into(), ByteString(Vec::new()));
        assert!(read(&emptied).is_err(), "an empty value is a mistake");

        object.data.as_mut().unwrap().insert(ACCEPTED.into(), ByteString(other.to_hex().as_bytes().to_vec()));
        assert!(agree(read(&object).unwrap().unwrap(), Some(&other), file).is_ok(), "while two are accepted");
    }

    #[test]
    fn a_cluster_joins_only_peers_named_in_the_manifest() {
        let object = |text: &str| SecretObject {
            data: Some([(JOIN.to_owned(), ByteString(text.as_bytes().to_vec()))].into()),
            ..SecretObject::default()
        };
        let text = format!("meshwork+{}+192.0.2.1", "a5".repeat(32));
        assert_eq!(invitation(&object(&text)).unwrap().unwrap().members, ["192.0.2.1"]);
        assert!(
            invitation(&object("\n")).unwrap().is_none() && invitation(&SecretObject::default()).unwrap().is_none()
        );
        assert!(matches!(invitation(&object("192.0.2.1")), Err(ClusterError::Invitation(_))));
    }
}
