//! Write access to gossip for components. The types allow one writing component per store.

use std::marker::PhantomData;
use std::ops::Deref;
use std::time::Instant;

use meshwork_gossip::{Gossip, PublishError};
use meshwork_wire::PeerId;

use super::{Guarded, Mesh};

/// Assigns a store to the component that publishes this node's entries in it.
pub(crate) trait OwnedStore: Guarded {
    type Writer;
}

/// Read access to the mesh, and write access to the stores of component `C`.
pub(crate) struct StoreWriter<'a, C>(&'a mut Mesh, PhantomData<C>);

impl<'a, C> StoreWriter<'a, C> {
    pub(super) const fn new(mesh: &'a mut Mesh) -> Self {
        Self(mesh, PhantomData)
    }

    pub(crate) fn put<S: OwnedStore<Writer = C>>(
        &mut self,
        now: Instant,
        key: &S::Key,
        value: &S::Value,
    ) -> Result<(), PublishError> {
        self.0.replica.gossip.put::<S>(now, key, value)
    }

    pub(crate) fn remove<S: OwnedStore<Writer = C>>(&mut self, now: Instant, key: &S::Key) {
        self.0.replica.gossip.remove::<S>(now, key);
    }

    pub(crate) fn send(&mut self, now: Instant, to: PeerId, topic: u16, payload: Vec<u8>) {
        self.0.replica.gossip.send(now, to, topic, payload);
    }
}

impl<C> Deref for StoreWriter<'_, C> {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        self.0
    }
}

/// Read access to the mesh, and control of gossip's links. Only `peering` uses it.
pub(crate) struct LinkDriver<'a>(pub(super) &'a mut Mesh);

impl LinkDriver<'_> {
    pub(crate) fn gossip_mut(&mut self) -> &mut Gossip {
        &mut self.0.replica.gossip
    }
}

impl Deref for LinkDriver<'_> {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        self.0
    }
}
