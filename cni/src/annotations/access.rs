//! Decides which pools and addresses the pods of a Namespace may use, whichever annotation or network requests them.

use std::net::Ipv4Addr;

use meshwork_api::annotations::{ACCESS, KEPT, NamespaceAccess, OWNERS, Owners, RESERVED, RESERVED_IPS, SETTINGS};
use meshwork_api::client::Client;
use meshwork_attach::{AttachRequest, pool_of};

use super::files::Files;
use super::parse::{ALLOWED_POOLS, NamespaceSettings, POOL, invalid};
use crate::error::CniError;

pub(super) struct Access<'a> {
    name: &'a str,
    namespace: &'a NamespaceSettings,
    /// `None` unless the pod is a tenant's: the kubelet runs it, and `mesh-cluster` manages the host.
    files: Option<&'a Files>,
}

impl<'a> Access<'a> {
    pub(super) const fn new(name: &'a str, namespace: &'a NamespaceSettings, files: Option<&'a Files>) -> Self {
        Self { name, namespace, files }
    }

    /// Whether the Namespace has to name isolated pools and requested addresses. A missing setting fails closed.
    fn is_restricted(&self) -> Result<bool, CniError> {
        let Some(files) = self.files else { return Ok(false) };
        Ok(!matches!(files.read(SETTINGS, ACCESS)?, Some(NamespaceAccess::Open | NamespaceAccess::OpenSinceUpgrade)))
    }

    /// The daemon keeps floating addresses in the pod's pool, so they need no check here.
    pub(super) fn check_pool(&self, client: &Client, request: &AttachRequest) -> Result<(), CniError> {
        let (name, interface, is_restricted) = (self.name, &request.interface, self.is_restricted()?);
        if self.namespace.allowed_pools.is_none() && !is_restricted {
            return Ok(());
        }
        let pool = match (&request.pool, request.address) {
            // A claimed address selects its pool without naming it.
            (None, Some(address)) => pool_of(client, address)?.map(|(name, _)| name),
            (pool, _) => pool.clone(),
        };
        if !self.namespace.allows(pool.as_deref()) {
            let refused =
                pool.map_or_else(|| "an address outside all pools".to_owned(), |pool| format!("pool {pool:.64}"));
            return Err(invalid(format!(
                "{ALLOWED_POOLS} on Namespace {name} does not allow {refused} on {interface}; use a pool that it lists or the \
                 Namespace's own"
            )));
        }
        let Some(pool) = pool.filter(|pool| is_restricted && !self.namespace.names(pool)) else { return Ok(()) };
        match client.pools()?.active(&pool) {
            Some(found) if found.isolated => Err(invalid(format!(
                "pool {pool} is isolated, and Namespace {name} does not name it; have an administrator add it to \
                 {ALLOWED_POOLS} or {POOL} on the Namespace"
            ))),
            // The daemon would wait for the pool, which may turn out to be isolated.
            None if request.pool.is_some() => {
                Err(invalid(format!("there is no pool {pool:.64} on this node; create it with `meshctl pool create`")))
            }
            _ => Ok(()),
        }
    }

    /// Checks fixed and floating addresses.
    pub(super) fn check_addresses(&self, addresses: &[Ipv4Addr]) -> Result<(), CniError> {
        let Some(files) = self.files.filter(|_| !addresses.is_empty()) else { return Ok(()) };
        let kept: Owners = files.read(OWNERS, KEPT)?.unwrap_or_default();
        let reserved: Owners = files.read(OWNERS, RESERVED)?.unwrap_or_default();
        let (name, is_restricted) = (self.name, self.is_restricted()?);
        for address in addresses {
            let is_own = self.namespace.reserved.iter().any(|range| range.contains(address));
            let taken = self.other_owner(&kept, *address).map(|other| ("kept", other));
            let promised = self.other_owner(&reserved, *address).filter(|_| !is_own).map(|other| ("reserved", other));
            if let Some((how, other)) = taken.or(promised) {
                return Err(invalid(format!("{address} is {how} for Namespace {other}; request another address")));
            }
            if is_restricted && !is_own {
                return Err(invalid(format!(
                    "{address} is not reserved for Namespace {name}; have an administrator add it to {RESERVED_IPS} on the \
                     Namespace"
                )));
            }
        }
        Ok(())
    }

    /// A namespace that has the address, unless this one has it too.
    fn other_owner<'o>(&self, owners: &'o Owners, address: Ipv4Addr) -> Option<&'o str> {
        let owners = owners.iter().filter(|(_, ranges)| ranges.iter().any(|range| range.contains(&address)));
        let owners = Vec::from_iter(owners.map(|(namespace, _)| namespace.as_str()));
        owners.first().copied().filter(|_| !owners.contains(&self.name))
    }
}
