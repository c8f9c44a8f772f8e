//! Released names of items that have been moved or renamed, and released entry points that the daemon does not use.

use std::collections::BTreeMap;

use meshwork_state::{ExportedService, Switch};
use meshwork_wire::cluster::RevocationRecord;
use meshwork_wire::record::NameRecord;

use crate::ipam::allocator::Allocator;
pub use crate::observe::events;
pub use crate::peering::control;
use crate::store::{StoreError, Update};
pub use crate::tasks::{check, sandboxes};

/// The released path of [`crate::ipam::allocator`].
pub mod addresses {
    pub use crate::ipam::allocator::{LivenessMarker as SignOfLife, StoreError as RememberError, *};
}

pub(crate) mod daemon {
    use crate::config::{Flags, Settings};
    use crate::daemon::{StartError, main_with};

    /// Like [`main_with`], with the defaults of all other settings.
    ///
    /// # Errors
    /// [`StartError`] names the cause and the remedy.
    pub fn main(flags: Flags) -> Result<(), StartError> {
        main_with(Settings { flags, ..Settings::default() })
    }
}

pub(crate) mod node {
    use tokio::sync::mpsc;

    use crate::config::{Config, Resolved, Settings, TcpConfig};
    use crate::ipam::allocator::AddressEvent;
    use crate::node::{Ended, FatalError, Parts, Requests, event_loop};
    pub use crate::node::{
        ExportError as OfferError, FatalError as Lost, Requests as Questions, StaticRecordError as GivenNameError,
        describe_lease as who, multicast_config as group_terms,
    };
    use crate::peering::control::LinkEvent;
    #[doc(hidden)]
    pub use crate::peering::duplicates::reencode_identity_message as twin_message_again;

    /// Runs the event loop, without optional features, until `stop` resolves or a successor takes over. Kernel objects stay.
    ///
    /// # Errors
    /// [`FatalError`] if the node cannot continue.
    pub async fn run(
        parts: Parts,
        requests: Requests,
        link_events: mpsc::Receiver<LinkEvent>,
        addresses: mpsc::UnboundedReceiver<AddressEvent>,
        stop: impl Future<Output = ()>,
    ) -> Result<Ended, FatalError> {
        let defaults = Resolved::new(Config::clone(&parts.config), Settings::default());
        let settings = Resolved { tcp: TcpConfig::default(), ..defaults.expect("the defaults enable nothing") };
        event_loop::run(parts, &settings, Default::default(), requests, link_events, addresses, stop).await
    }
}

/// Released methods that now belong to [`crate::store::Store`].
impl Allocator {
    /// The saved dial targets at startup.
    #[must_use]
    pub fn targets(&self) -> &[String] {
        &self.store().restored().targets
    }

    /// The static DNS records at startup.
    #[must_use]
    pub fn names(&self) -> BTreeMap<String, Vec<NameRecord>> {
        self.store().restored().dns_records.clone()
    }

    /// The service exports at startup.
    #[must_use]
    pub fn offers(&self) -> BTreeMap<String, Vec<ExportedService>> {
        self.store().restored().exports.clone()
    }

    /// The cluster revocations at startup.
    #[must_use]
    pub fn cut_offs(&self) -> BTreeMap<String, RevocationRecord> {
        self.store().restored().revocations.clone()
    }

    /// Whether the host was exposed at startup.
    #[must_use]
    pub fn exposed(&self) -> bool {
        self.store().restored().exposed
    }

    /// Whether a policy controller was registered at startup.
    #[must_use]
    pub fn policy_controller(&self) -> bool {
        self.store().restored().policy_controller
    }

    /// Saves or deletes a dial target.
    pub async fn remember_target(&self, target: String, keep: bool) -> Result<(), StoreError> {
        self.store().save(Update::Target { target, keep }).await
    }

    /// Saves the static DNS records of a name.
    pub async fn remember_name(&self, name: String, records: Vec<NameRecord>) -> Result<(), StoreError> {
        self.store().save(Update::DnsRecords(name, records)).await
    }

    /// Saves the exports of a source.
    pub async fn remember_offer(&self, source: String, exports: Vec<ExportedService>) -> Result<(), StoreError> {
        self.store().save(Update::Exports(source, exports)).await
    }

    /// Saves a cluster revocation.
    pub async fn remember_cut_off(&self, cluster: String, record: RevocationRecord) -> Result<(), StoreError> {
        self.store().save(Update::Revocation(cluster, record)).await
    }

    /// Saves a switch.
    pub async fn remember(&self, switch: Switch, on: bool) -> Result<(), StoreError> {
        self.store().save(Update::Switch(switch, on)).await
    }
}

pub(crate) mod event_names {
    pub use crate::observe::events::transfers as parts;
}

pub(crate) mod api {
    use tokio::net::UnixListener;
    use tokio::sync::watch;

    pub use crate::api::ListenerState as Door;
    #[doc(hidden)]
    pub use crate::api::fuzzing as decoders;
    use crate::api::{Context, Services, serve_control};

    /// Serves the control API, without tokens and rotation, until the daemon stops.
    pub async fn serve(
        listener: UnixListener,
        services: Services,
        state: watch::Receiver<Door>,
    ) -> std::io::Result<()> {
        serve_control(listener, Context::new(services, None), state).await
    }
}

pub(crate) mod takeover {
    #[doc(hidden)]
    pub use crate::takeover::fuzzing as decoders;
    pub use crate::takeover::{
        HandoverChannel as Talk, HandoverError as TalkError, HandoverState as Estate, TakeoverQueue as Entrance,
        TakeoverServer as Giver, notify_service_manager as tell_service_manager,
    };
}

pub(crate) mod services {
    pub use crate::services::{
        MAX_BACKENDS as MOST_ANSWERING, MAX_SERVICES as MOST_SERVICES, SERVICE_QUOTA as ROOM_FOR_SERVICES,
        sanitize as believed,
    };
}

pub(crate) mod control_names {
    pub use crate::peering::control::{
        LinkRequest as Knock, MAX_REDIRECT_ENDPOINTS as MOST_REFERRED_ENDPOINTS, Redirect as Referral,
        RejectedConnection as RefusedCaller,
    };
}

pub(crate) mod kernel_vxlan {
    pub use crate::datapath::kernel::vxlan::{
        VxlanConfig as Clear, VxlanDevices as ClearLinks, VxlanPeer as ClearPeer,
    };
}

pub(crate) mod kernel_driver {
    pub use crate::datapath::kernel::driver::KernelEvent as KernelNews;
}

pub(crate) mod vxlan_paths {
    pub use crate::paths::vxlan::paths::{
        PeerLiveness as Witness, ProbeRequest as Question, VxlanPaths as ClearPaths, VxlanStatus as Standing,
    };
}

pub(crate) mod vxlan_forced {
    pub use crate::paths::vxlan::forced::ForcedEncryption as Sealing;
}

pub(crate) mod config {
    pub use crate::config::{
        MAX_POD_MTU as LARGEST_POD_MTU, MAX_RANGE4_PREFIX as RANGE4_LONGEST_PREFIX,
        MAX_TRUSTED_SUBNETS as MOST_TRUSTED, MIN_POD_MTU as SMALLEST_POD_MTU,
    };
}

/// The released path of [`crate::datapath::kernel`].
pub mod kernel {
    pub use crate::datapath::kernel::{vxlan as clear, *};
}

/// The released path of [`crate::paths::vxlan`].
pub mod clear {
    pub use crate::paths::vxlan::{forced as sealing, *};
}
