//! Sets aside the state of another cluster, as `kubeadm reset` leaves it, so that its pod range and secret do not enter this one.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::Value;

use crate::error::ClusterError;
use crate::files::{PUBLIC, put, remove};
use crate::objects::COPIES;
use crate::trust::TrustError;

/// The file with the UID of the cluster that the state directory belongs to.
const OWNER: &str = "cluster-uid";

/// In a locked cluster, the file with the UIDs of the cluster and the Node that the identity belongs to.
pub(crate) const CERTIFIED_NODE: &str = "certified-node";

/// The directory for the state of the last cluster.
const PREVIOUS: &str = "previous-cluster";

/// Describes the host and not the mesh: it records that `meshd` turned forwarding on.
const HOST_FILE: &str = "forwarding";

/// Makes the state directory that of the cluster `uid`. `cache` is the file of the settings cache, and `socket` the daemon's.
pub(crate) fn adopt(state_dir: &Path, cache: &Path, socket: &Path, uid: &str) -> Result<(), ClusterError> {
    let owner = state_dir.join(OWNER);
    let recorded = fs::read_to_string(&owner).ok().map(|text| text.trim().to_owned()).or_else(|| cached_uid(cache));
    if let Some(other) = recorded.filter(|recorded| !recorded.is_empty() && recorded != uid) {
        if UnixStream::connect(socket).is_ok() {
            return Err(ClusterError::OtherCluster(other));
        }
        set_aside(state_dir, &other)?;
        let path = state_dir.join(PREVIOUS);
        tracing::warn!(other, path = %path.display(), "this host belonged to another cluster; set its state aside and starting afresh");
    }
    put(&owner, uid.as_bytes(), PUBLIC).map(drop)
}

/// Makes a host whose Node was deleted and created again start afresh, because the issuer revokes its identity.
pub(crate) fn bind_to_node(state_dir: &Path, socket: &Path, cluster: &str, node: &str) -> Result<(), ClusterError> {
    let (path, current) = (state_dir.join(CERTIFIED_NODE), format!("{cluster} {node}"));
    // The state of another cluster has been set aside already.
    if let Some(former) = fs::read_to_string(&path).ok().filter(|it| it.starts_with(cluster) && *it != current) {
        if UnixStream::connect(socket).is_ok() {
            return Err(TrustError::Recreated.into());
        }
        set_aside(state_dir, &former)?;
        tracing::warn!(
            "this host's Node was deleted and created again; set its state aside and starting with a new identity"
        );
    }
    put(&path, current.as_bytes(), PUBLIC).map(drop)
}

/// Earlier releases recorded the UID only there. The cache itself refuses to load in another cluster.
fn cached_uid(cache: &Path) -> Option<String> {
    let snapshot: Value = serde_json::from_slice(&fs::read(cache).ok()?).ok()?;
    let settings: toml::Table = snapshot["data"]["settings"].as_str()?.parse().ok()?;
    Some(settings.get("cluster-uid")?.as_str()?.to_owned())
}

/// Can be repeated after an interruption. Directories stay, because other pods mount them, and their caches name their cluster.
fn set_aside(state_dir: &Path, uid: &str) -> Result<(), ClusterError> {
    let previous = state_dir.join(PREVIOUS);
    if fs::read_to_string(previous.join(OWNER)).ok().as_deref() != Some(uid) {
        remove(&previous)?;
        put(&previous.join(OWNER), uid.as_bytes(), PUBLIC)?;
    }
    for directory in [state_dir, &state_dir.join(COPIES)] {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let (path, name) = (entry.path(), entry.file_name());
            if !path.is_dir() && name != OWNER && name != HOST_FILE && name != CERTIFIED_NODE {
                fs::rename(&path, previous.join(name)).map_err(|source| ClusterError::File { path, source })?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_state_of_another_cluster_whose_daemon_has_stopped_is_set_aside() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        let adopt = |uid| adopt(directory.path(), &at("cache/snapshot.json"), &at("run/socket"), uid);
        let snapshot = json!({ "data": { "settings": "cluster-uid = \"first\"\n" } }).to_string();
        for (name, content) in [("secret", "a"), ("cache/snapshot.json", &snapshot), ("run/lock", "")] {
            put(&at(name), content.as_bytes(), PUBLIC).unwrap();
        }
        let daemon = UnixListener::bind(at("run/socket")).unwrap();
        assert!(matches!(adopt("second"), Err(ClusterError::OtherCluster(_))) && at("secret").exists());
        drop(daemon);
        remove(&at("run/socket")).unwrap();
        adopt("second").unwrap();
        assert!(!at("secret").exists() && at("previous-cluster/secret").exists());

        put(&at("secret"), b"b", PUBLIC).unwrap();
        adopt("second").unwrap();
        assert!(at("secret").exists());
        adopt("third").unwrap();
        assert_eq!(fs::read(at("previous-cluster/secret")).unwrap(), b"b");
    }
}
