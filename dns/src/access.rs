//! Restricts clients to this host and its pods. An open resolver enables reflection attacks (RFC 5358).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError, RwLock};

use ipnet::IpNet;

/// What each client may query.
#[derive(Debug, Default)]
pub(crate) struct Access {
    /// The prefixes allowed to send queries.
    allowed: RwLock<Arc<[IpNet]>>,
    /// The clients whose queries are never forwarded.
    local_only: RwLock<BTreeSet<IpAddr>>,
}

impl Access {
    pub(crate) fn allow(&self, prefixes: Vec<IpNet>) {
        *self.allowed.write().unwrap_or_else(PoisonError::into_inner) = prefixes.into();
    }

    pub(crate) fn set_local_only(&self, clients: BTreeSet<IpAddr>) {
        *self.local_only.write().unwrap_or_else(PoisonError::into_inner) = clients;
    }

    pub(crate) fn is_local_only(&self, client: IpAddr) -> bool {
        self.local_only.read().unwrap_or_else(PoisonError::into_inner).contains(&client)
    }

    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        let allowed = self.allowed.read().unwrap_or_else(PoisonError::into_inner);
        client.is_loopback() || allowed.iter().any(|prefix| prefix.contains(&client))
    }
}
