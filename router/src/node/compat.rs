//! Released methods of [`Node`] that have been renamed, or that the daemon does not use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use meshwork_api::model::{self, PeerName};
use meshwork_dns::MetricsSnapshot;
use meshwork_identity::Secrets;
use meshwork_ipam::Lease;
use meshwork_state::ExportedService;
use meshwork_tunnel::Verdicts;
use meshwork_wire::record::{NameData, NameRecord, PodKey};
use meshwork_wire::service::{ServiceKey, ServiceRecord};
use tokio::sync::Notify;

use super::{ClusterError, ExportError, NameError, Node, StaticRecordError};
use crate::handover::{HandoverChannel, HandoverError};

macro_rules! renamed {
    ($($new:ident as $old:ident($receiver:ty $(, $argument:ident: $type:ty)*) $(-> $output:ty)?;)*) => {
        impl Node {$(
            #[doc = concat!("The released name of `", stringify!($new), "`.")]
            pub fn $old(self: $receiver $(, $argument: $type)*) $(-> $output)? {
                self.$new($($argument),*)
            }
        )*}
    };
}

renamed! {
    with_nicknames as with_names(&Self, text: &str) -> String;
    revoke_cluster as cut_off(&mut Self, cluster: &str) -> Result<model::RevokedCluster, ClusterError>;
    force_encryption as seal(&mut Self, now: Instant, peer: &str, sealed: bool) -> Result<(), NameError>;
    hand_over as give_way(&mut Self, channel: &HandoverChannel) -> Result<(), HandoverError>;
    disk_trusted as trusted(&Self);
    detach_sandbox as retire(&mut Self, sandbox: &str, interface: Option<&str>) -> Vec<String>;
    begin_reclaim as retire_unchanged(&mut Self, lease: &Lease, reason: String);
    end_reclaim as retired(&mut Self, name: &PodKey);
    dns_metrics as names_counted(&Self) -> Option<MetricsSnapshot>;
    add_dns_record as give_name(&mut Self, name: &str, data: NameData, ttl_s: u32)
        -> Result<Vec<NameRecord>, StaticRecordError>;
    remove_dns_records as take_name(&mut Self, name: &str, matches: impl Fn(&NameData) -> bool)
        -> Option<Vec<NameRecord>>;
    exports_of as offered_by(&Self, source: &str) -> Vec<ExportedService>;
    multicast_links as group_links(&Self) -> BTreeMap<u32, String>;
    watch_multicast_links as other_group_links(&Self) -> Arc<Notify>;
    set_multicast_verdicts as set_group_verdicts(&mut Self, verdicts: Option<Arc<Verdicts>>);
    has_synced_pods as has_heard_of_others(&Self) -> bool;
}

impl Node {
    /// Replaces the exports of a source, with default properties.
    ///
    /// # Errors
    /// An export is invalid or does not fit.
    pub fn offer(&mut self, source: &str, exports: Vec<ExportedService>) -> Result<(), ExportError> {
        self.set_exports(source, exports, Vec::new())
    }

    /// Replaces or removes one of the operator's exports, with default properties.
    ///
    /// # Errors
    /// The export is invalid or does not fit.
    pub fn offer_by_hand(
        &mut self,
        key: ServiceKey,
        record: Option<ServiceRecord>,
    ) -> Result<Option<Vec<ExportedService>>, ExportError> {
        self.set_host_export(key, record, None)
    }

    /// Resolves the argument of `meshctl peer remove`.
    pub fn to_remove(&self, name: &str) -> Result<PeerName, NameError> {
        self.removal_target(name, false)
    }

    /// Replaces the secrets and closes the links whose secret is no longer accepted.
    pub fn set_secrets(&mut self, secrets: Secrets) {
        self.secrets_reloaded();
        self.apply_secrets(Instant::now(), secrets);
    }
}
