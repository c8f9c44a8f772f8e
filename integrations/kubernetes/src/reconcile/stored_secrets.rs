//! Compares the Secret with the daemon's secrets, and computes its next contents. No I/O.
//!
//! A compromised node could write anything to the Secret before it was revoked, but it cannot predict the secrets that the
//! revocation creates. Invariants:
//! - A Secret that names the daemon's secret as replaced is newer than the daemon, and is left alone.
//! - Unknown values are deleted only once per rotation, so that an operator can still add one in a manual rotation.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Secret as SecretObject;
use meshwork_api::credentials::SharedSecret;
use meshwork_api::rotation::ExportedSecrets;
use meshwork_identity::{KeyId, Secret};
use meshwork_wire::PeerId;
use serde_json::json;

use crate::secret::{ACCEPTED, JOIN, REPLACED, USED};
use crate::token::{self, CLUSTER_SECRETS, cluster_secrets, json_value, set, value};

/// A fault makes the node unhealthy, and a warning does not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Findings {
    pub(super) faults: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// What this process has seen of the daemon's secrets.
#[derive(Default)]
pub(super) struct Tracker {
    /// The daemon's primary secret and revoked peers at the previous reading.
    previous: Option<(Option<KeyId>, BTreeSet<PeerId>)>,
    has_seen_revocation: bool,
    /// The Secret has not been cleaned since a revocation.
    must_clean: bool,
    /// The daemon's secrets that have been in the Secret. Its others come from the operator's own files.
    stored: BTreeSet<KeyId>,
}

impl Tracker {
    /// Takes a reading of the daemon. A revocation that leaves the primary secret in place concerns another cluster.
    pub(super) fn observe(&mut self, daemon: &ExportedSecrets, revoked: BTreeSet<PeerId>) {
        let primary = daemon.secrets.first().and_then(key_id);
        let is_revocation =
            self.previous.as_ref().is_some_and(|(old, known)| *old != primary && !revoked.is_subset(known));
        self.must_clean |= is_revocation;
        self.has_seen_revocation |= is_revocation;
        self.previous = Some((primary, revoked));
    }

    /// Replaces each secret by its successor. After a rotation or a revocation, also deletes those that the daemon does not know.
    pub(super) fn updated(&self, found: &SecretObject, daemon: &ExportedSecrets) -> SecretObject {
        let mut next = found.clone();
        let Some(primary) = daemon.secrets.first().filter(|_| !is_ahead(found, daemon)) else { return next };
        let [used, accepted] = [USED, ACCEPTED].map(|key| text(found, key));
        let newest_used = newest(daemon, None, &used);
        let cleans = self.must_clean || newest_used.is_some_and(|newest| newest.secret != used);
        let newest_used = newest_used.unwrap_or(primary);
        if cleans {
            set(&mut next, USED, newest_used.secret.as_str());
            set(&mut next, REPLACED, json!(newest_used.replaces).to_string());
            // The next node to start would redeem it, and the rotation has invalidated the mesh's own tokens.
            if token::is_pending(found) {
                set(&mut next, JOIN, "");
            }
        }
        let kept = match newest(daemon, None, &accepted) {
            // The daemon rejects a secret that is listed twice.
            Some(newest) if newest.secret == text(&next, USED) => "",
            Some(newest) => &newest.secret,
            None if cleans => "",
            None => &accepted,
        };
        if kept != accepted {
            set(&mut next, ACCEPTED, kept);
        }
        let (stored, mut seen) = (cluster_secrets(found).ok(), BTreeSet::new());
        let kept = stored.iter().flatten().filter_map(|old| {
            let newest = old.cluster.as_deref().and_then(|cluster| newest(daemon, Some(cluster), &old.secret));
            newest.or((!cleans || succeeds_own(old, daemon)).then_some(old))
        });
        let kept = Vec::from_iter(kept.filter(|shared| seen.insert(&shared.secret)));
        if stored.as_ref().map_or(cleans, |stored| !kept.iter().copied().eq(stored)) {
            set(&mut next, CLUSTER_SECRETS, json!(kept).to_string());
        }
        next
    }

    /// Reports how the Secret differs from the daemon, once the result of [`Self::updated`] is stored.
    pub(super) fn stored(&mut self, object: &SecretObject, daemon: &ExportedSecrets) -> Findings {
        self.must_clean = false;
        let own = [USED, ACCEPTED].map(|key| (key, None, text(object, key)));
        let clusters = cluster_secrets(object).unwrap_or_default();
        let values = own
            .into_iter()
            .chain(clusters.iter().map(|it| (CLUSTER_SECRETS, it.cluster.as_deref(), it.secret.clone())));
        let (mut unknown, mut present) = (BTreeSet::new(), BTreeSet::new());
        for (key, cluster, secret) in values.filter(|(.., secret)| !secret.is_empty()) {
            match newest(daemon, cluster, &secret) {
                Some(known) => present.extend(key_id(known)),
                None => drop(unknown.insert(key)),
            }
        }
        self.stored.extend(&present);
        let mut findings = Findings::default();
        findings.warnings.extend(unknown.into_iter().map(|key| {
            format!(
                "the Secret meshwork has a secret in key `{key}` that meshd does not use; unless you put it there, run `kubectl \
                 meshwork secret rotate` or delete it before a meshwork pod restarts"
            )
        }));
        let is_withdrawn = |shared: &SharedSecret| {
            key_id(shared).is_some_and(|id| {
                let is_replaced = clusters.iter().any(|it| it.cluster == shared.cluster && it.replaces.contains(&id));
                !present.contains(&id)
                    && !is_replaced
                    && shared.replaces.iter().chain([&id]).any(|id| self.stored.contains(id))
            })
        };
        if !is_ahead(object, daemon) && daemon.secrets.iter().any(is_withdrawn) {
            let list = if self.has_seen_revocation { &mut findings.faults } else { &mut findings.warnings };
            list.push("meshd still accepts a secret that was deleted from the Secret meshwork; delete this node's meshwork pod".to_owned());
        }
        findings
    }
}

pub(super) fn key_id(shared: &SharedSecret) -> Option<KeyId> {
    Some(Secret::parse_hex(&shared.secret).ok()?.key_id())
}

fn text(object: &SecretObject, key: &str) -> String {
    String::from_utf8_lossy(value(object, key).unwrap_or_default()).trim().to_ascii_lowercase()
}

/// The daemon's secret of this cluster that is or has replaced `secret`.
fn newest<'a>(daemon: &'a ExportedSecrets, cluster: Option<&str>, secret: &str) -> Option<&'a SharedSecret> {
    let secret = Secret::parse_hex(secret).ok()?;
    let is_same = |own: &&SharedSecret| own.cluster.as_deref() == cluster && own.secret == *secret.to_hex();
    daemon.secrets.iter().find(is_same).or_else(|| daemon.successor(cluster, secret.key_id()))
}

/// Whether the Secret has a successor of the daemon's primary secret.
fn is_ahead(object: &SecretObject, daemon: &ExportedSecrets) -> bool {
    let replaced: Vec<KeyId> = json_value(object, REPLACED).ok().flatten().unwrap_or_default();
    daemon.secrets.first().and_then(key_id).is_some_and(|id| replaced.contains(&id))
}

/// Whether a stored cluster secret has replaced the daemon's.
fn succeeds_own(stored: &SharedSecret, daemon: &ExportedSecrets) -> bool {
    let own = daemon.secrets.iter().filter(|own| own.cluster.is_some() && own.cluster == stored.cluster);
    own.filter_map(key_id).any(|id| stored.replaces.contains(&id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(byte: u8) -> String {
        Secret::generate([byte; 32]).to_hex().to_string()
    }

    /// The first secret has replaced the others.
    fn shared(cluster: Option<&str>, lineage: &[u8]) -> SharedSecret {
        let replaces = lineage[1..].iter().map(|byte| Secret::generate([*byte; 32]).key_id()).collect();
        SharedSecret { cluster: cluster.map(str::to_owned), secret: hex(lineage[0]), replaces }
    }

    fn daemon(own: &[u8], of_b: &[u8]) -> ExportedSecrets {
        ExportedSecrets { secrets: vec![shared(None, own), shared(Some("b"), of_b)] }
    }

    fn object(used: &[u8], accepted: &str, clusters: &[SharedSecret]) -> SecretObject {
        let (mut object, used) = (SecretObject::default(), shared(None, used));
        set(&mut object, REPLACED, json!(used.replaces).to_string());
        set(&mut object, USED, used.secret);
        set(&mut object, ACCEPTED, accepted);
        set(&mut object, CLUSTER_SECRETS, json!(clusters).to_string());
        object
    }

    /// A revocation has replaced the mesh secret 1 by 2, and the cluster secret 11 by 12.
    fn after_a_revocation() -> (Tracker, ExportedSecrets) {
        let (mut tracker, now) = (Tracker::default(), daemon(&[2, 1], &[12, 11]));
        tracker.observe(&daemon(&[1], &[11]), BTreeSet::new());
        tracker.observe(&now, [PeerId([7; 16])].into());
        (tracker, now)
    }

    #[test]
    fn without_a_revocation_a_value_is_replaced_only_by_its_successor() {
        for (stored, expected) in [(1, 2), (2, 2), (3, 3)] {
            let next = Tracker::default().updated(&object(&[stored], "", &[]), &daemon(&[2, 1], &[11]));
            assert_eq!(text(&next, USED), hex(expected));
        }
    }

    #[test]
    fn a_revocation_leaves_only_the_daemons_secrets() {
        let ((tracker, daemon), of_b) = (after_a_revocation(), |lineage| shared(Some("b"), lineage));
        let mut unreadable = object(&[1], "text", &[]);
        [REPLACED, CLUSTER_SECRETS].into_iter().for_each(|key| set(&mut unreadable, key, "text"));
        assert_eq!(tracker.updated(&unreadable, &daemon), object(&[2, 1], "", &[]));
        for planted in [
            object(&[1], &hex(9), &[of_b(&[11]), shared(Some("c"), &[8])]),
            object(&[9, 1], &hex(1), &[of_b(&[11]), of_b(&[8, 11])]),
            object(&[2, 1], &hex(11), &[of_b(&[11]), of_b(&[11]), shared(None, &[1]), shared(Some("c"), &[11])]),
        ] {
            assert_eq!(tracker.updated(&planted, &daemon), object(&[2, 1], "", &[of_b(&[12, 11])]));
        }
    }

    #[test]
    fn a_sidecar_that_missed_the_revocation_cleans_when_it_stores_the_new_secret() {
        let mut planted = object(&[1], &hex(9), &[]);
        set(&mut planted, JOIN, "meshwork+token+planted");
        let next = Tracker::default().updated(&planted, &daemon(&[2, 1], &[11]));
        assert_eq!([USED, ACCEPTED, JOIN].map(|key| text(&next, key)), [hex(2), String::new(), String::new()]);
    }

    #[test]
    fn a_node_that_lags_undoes_no_rotation() {
        let (tracker, daemon) = after_a_revocation();
        for newer in [object(&[3, 2, 1], "", &[]), object(&[2, 1], "", &[shared(Some("b"), &[13, 12, 11])])] {
            assert_eq!(tracker.updated(&newer, &daemon), newer);
        }
    }

    #[test]
    fn a_later_secret_is_kept_and_reported() {
        let ((mut tracker, daemon), manual) = (after_a_revocation(), object(&[2, 1], &hex(9), &[]));
        assert_eq!(tracker.stored(&object(&[2, 1], "", &[]), &daemon), Findings::default());
        assert_eq!(tracker.updated(&manual, &daemon), manual);
        let findings = tracker.stored(&manual, &daemon);
        assert!(findings.faults.is_empty() && findings.warnings.concat().contains("`accepted`"), "{findings:?}");
    }

    #[test]
    fn a_daemon_that_has_loaded_a_planted_secret_is_unhealthy_after_the_revocation() {
        let with_planted = |own| ExportedSecrets { secrets: vec![shared(None, own), shared(None, &[9])] };
        let mut tracker = Tracker::default();
        tracker.observe(&with_planted(&[1]), BTreeSet::new());
        assert_eq!(tracker.stored(&object(&[1], &hex(9), &[]), &with_planted(&[1])), Findings::default());
        tracker.observe(&with_planted(&[2, 1]), [PeerId([7; 16])].into());
        assert_eq!(tracker.stored(&object(&[2, 1], "", &[]), &with_planted(&[2, 1])).faults.len(), 1);
    }
}
