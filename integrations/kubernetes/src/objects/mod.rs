//! Restores the objects that the manifest creates empty and the nodes fill, after a tool has emptied or deleted them.
//!
//! Each node has a copy of each object on disk. The [`keeper`] maintains it, and both it and the init container restore from it.
//! Restoring only adds keys, so it never undoes another writer's change.

pub(crate) mod keeper;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use meshwork_api::annotations::KEPT_ADDRESSES;
use meshwork_credentials::token::Token;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::elect::{ENTRY_KEY, RING};
use crate::error::{ClusterError, has_code};
use crate::files::{PRIVATE, put};
use crate::pod_network::NETWORK_KEY;
use crate::secret::{JOIN, SECRET, USED};
use crate::token;

/// The directory of the copies, within the state directory.
pub(crate) const COPIES: &str = "object-copies";

/// A key that stays in the ledger of kept addresses when its last entry is released, and so tells that from an emptying.
pub(crate) const IN_USE: &str = "in-use";

/// A node whose copy is from its disk or missing lets the nodes with a current one write first.
const DELAY_WITH_OLD_COPY: Duration = Duration::from_secs(5);

/// The labels and annotations by which Helm recognises its objects. The admission policy allows no others.
const OWNERSHIP_PREFIXES: [&str; 3] = ["app.kubernetes.io/", "helm.sh/", "meta.helm.sh/"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Object {
    Secret,
    Ring,
    Addresses,
}

/// What a node remembers of an object. The values of a Secret stay in base64.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contents {
    data: BTreeMap<String, String>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

impl Contents {
    fn of(object: &Value) -> Self {
        let strings = |map: &Value| BTreeMap::<String, String>::deserialize(map).unwrap_or_default();
        let [labels, annotations] = ["labels", "annotations"].map(|field| {
            let mut all = strings(&object["metadata"][field]);
            all.retain(|key, _| OWNERSHIP_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
            all
        });
        Self { data: strings(&object["data"]), labels, annotations }
    }

    /// A value of a Secret.
    fn decoded(&self, key: &str) -> Option<String> {
        String::from_utf8(data_encoding::BASE64.decode(self.data.get(key)?.as_bytes()).ok()?).ok()
    }
}

impl Object {
    const fn name(self) -> &'static str {
        match self {
            Self::Secret => SECRET,
            Self::Ring => RING,
            Self::Addresses => KEPT_ADDRESSES,
        }
    }

    fn resource(self) -> ApiResource {
        if self == Self::Secret { ApiResource::erase::<Secret>(&()) } else { ApiResource::erase::<ConfigMap>(&()) }
    }

    fn api(self, client: &Client, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(client.clone(), namespace, &self.resource())
    }

    /// The keys that no node and no documented procedure deletes.
    const fn lasting_keys(self) -> &'static [&'static str] {
        match self {
            Self::Secret => &[USED],
            Self::Ring => &[ENTRY_KEY, NETWORK_KEY],
            Self::Addresses => &[IN_USE],
        }
    }

    fn path(self, copies: &Path) -> PathBuf {
        copies.join(format!("{}.json", self.name()))
    }

    /// Empty if there is no usable copy. Other nodes have theirs.
    fn load(self, copies: &Path) -> Contents {
        std::fs::read(self.path(copies)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    fn save(self, copies: &Path, copy: &Contents) -> Result<(), ClusterError> {
        put(&self.path(copies), json!(copy).to_string().as_bytes(), PRIVATE).map(drop)
    }

    /// What to remember of an intact object.
    fn copy_of(self, found: &Contents) -> Contents {
        let mut copy = found.clone();
        // A token is a credential of its own, and the Secret holds the result of redeeming it.
        if self == Self::Secret && copy.decoded(JOIN).is_some_and(|text| Token::is_meant(&text)) {
            copy.data.remove(JOIN);
        }
        copy
    }

    /// A key that tells starting nodes whom to join, and that the copy has with another value or not at all.
    fn foreign_key(self, found: &Contents, copy: &Contents) -> Option<&'static str> {
        let found = self.copy_of(found);
        let differs = |key: &&str| found.data.get(*key).is_some_and(|value| copy.data.get(*key) != Some(value));
        [JOIN, token::SETTINGS].into_iter().find(differs).filter(|_| self == Self::Secret && !copy.data.is_empty())
    }

    /// The data to write, or `None` if nothing is missing.
    fn restored(self, found: &Contents, copy: &Contents) -> Option<BTreeMap<String, String>> {
        let mut data = copy.data.clone();
        data.extend(found.data.clone());
        if self == Self::Addresses && !data.is_empty() {
            data.entry(IN_USE.to_owned()).or_insert_with(|| "true".to_owned());
        }
        self.lasting_keys().iter().any(|key| data.contains_key(*key) && !found.data.contains_key(*key)).then_some(data)
    }

    /// `None` if the object does not exist.
    async fn fetch(self, api: &Api<DynamicObject>) -> Result<Option<DynamicObject>, ClusterError> {
        api.get_opt(self.name()).await.map_err(ClusterError::request("read the mesh's Secret and ConfigMaps"))
    }

    /// Adds what is missing by compare-and-swap, or creates the object.
    async fn restore(self, api: &Api<DynamicObject>, copy: &Contents) -> Result<(), ClusterError> {
        loop {
            let found = self.fetch(api).await?;
            let Some(data) = self.restored(&Contents::of(&json!(found)), copy) else { return Ok(()) };
            let written = if let Some(mut object) = found {
                object.data["data"] = json!(data);
                api.replace(self.name(), &PostParams::default(), &object).await
            } else {
                let metadata = json!({ "name": self.name(), "labels": copy.labels, "annotations": copy.annotations });
                let object =
                    json!({ "apiVersion": "v1", "kind": self.resource().kind, "metadata": metadata, "data": data });
                // A role can limit creation to one name only if the name is in the request's path, as it is here.
                api.patch(self.name(), &PatchParams::apply("meshwork"), &Patch::Apply(object)).await
            };
            match written {
                Ok(_) => {
                    tracing::info!(
                        kind = self.resource().kind,
                        name = self.name(),
                        "added the keys that the object lacked"
                    );
                    return Ok(());
                }
                Err(error) if has_code(&error, 409) => {}
                Err(error) => {
                    return Err(ClusterError::Restore {
                        kind: self.resource().kind,
                        name: self.name(),
                        source: Box::new(error),
                    });
                }
            }
        }
    }
}

/// Restores the objects that the init container reads.
pub(crate) async fn restore_for_start(client: &Client, namespace: &str, state_dir: &Path) -> Result<(), ClusterError> {
    let mut delay = DELAY_WITH_OLD_COPY;
    for object in [Object::Secret, Object::Ring] {
        let (api, copy) = (object.api(client, namespace), object.load(&state_dir.join(COPIES)));
        if !copy.data.is_empty() && object.restored(&Contents::of(&json!(object.fetch(&api).await?)), &copy).is_some() {
            tokio::time::sleep(std::mem::take(&mut delay)).await;
            object.restore(&api, &copy).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(data: Value) -> Contents {
        Contents::of(&json!({ "data": data }))
    }

    #[test]
    fn only_the_loss_of_a_lasting_key_restores_and_no_value_is_overwritten() {
        let secret = json!({ "secret": "a", "accepted": "b" });
        let ledger = json!({ "in-use": "true", "shop.db-0": "a" });
        for (object, copy, found, expected) in [
            (Object::Secret, &secret, json!(null), secret.clone()),
            (Object::Secret, &secret, json!({ "accepted": "c" }), json!({ "secret": "a", "accepted": "c" })),
            (Object::Secret, &secret, json!({ "secret": "c" }), json!(null)),
            (Object::Secret, &json!({}), json!({}), json!(null)),
            (
                Object::Ring,
                &json!({ "entry": "a", "network": "b" }),
                json!({ "network": "c" }),
                json!({ "entry": "a", "network": "c" }),
            ),
            (Object::Ring, &json!({ "network": "b" }), json!({ "network": "b" }), json!(null)),
            (Object::Addresses, &ledger, json!({}), ledger.clone()),
            (Object::Addresses, &ledger, json!({ "in-use": "true" }), json!(null)),
            (Object::Addresses, &json!({}), json!({ "shop.db-0": "a" }), ledger.clone()),
            (Object::Addresses, &json!({}), json!({}), json!(null)),
        ] {
            assert_eq!(
                json!(object.restored(&contents(found.clone()), &contents(copy.clone()))),
                expected,
                "{object:?} {found}"
            );
        }
    }

    #[test]
    fn settings_that_this_node_never_had_are_foreign() {
        let copy = contents(json!({ "secret": "a", "join-settings": "b" }));
        for (found, expected) in [
            (
                json!({ "secret": "c", "join-settings": "b", "join": data_encoding::BASE64.encode(b"meshwork+token+abc") }),
                None,
            ),
            (json!({ "secret": "a", "join-settings": "c" }), Some("join-settings")),
            (json!({ "secret": "a", "join": "c" }), Some("join")),
        ] {
            assert_eq!(Object::Secret.foreign_key(&contents(found), &copy), expected);
        }
    }

    #[test]
    fn a_copy_has_an_invitation_but_no_token() {
        for (join, is_kept) in [("meshwork+token+abc", false), ("meshwork+a5+192.0.2.1", true)] {
            let found = contents(json!({ "join": data_encoding::BASE64.encode(join.as_bytes()) }));
            assert_eq!(Object::Secret.copy_of(&found) == found, is_kept);
        }
    }
}
