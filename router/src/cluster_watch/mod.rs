//! Watches Kubernetes once for DNS, the service proxy and BGP.
//!
//! Each consumer describes what it needs as a [`Mirror`], and one thread runs them merged. A listener must not wait for its
//! consumer, so a consumer that holds its state for long receives changes through an [`Inbox`].

mod inbox;

use std::io;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join_all};
use meshwork_kubernetes::Mirror;

pub(crate) use self::inbox::Inbox;
use crate::config::Config;

/// A feature that reads Kubernetes objects.
pub(crate) trait Consumer: Send + Sync {
    /// Its watches, once the client configuration is usable.
    fn mirror<'a>(&'a self, config: &'a Config) -> LocalBoxFuture<'a, Option<Mirror<'a>>>;
}

/// Starts the thread, unless there are no consumers. Their caches are locked in this order, so it must not vary.
pub(crate) fn start(consumers: Vec<Arc<dyn Consumer>>, config: Arc<Config>) -> io::Result<()> {
    if consumers.is_empty() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    meshwork_supervisor::spawn_thread("cluster-watch", move || {
        let mirrors = join_all(consumers.iter().map(|it| it.mirror(&config)));
        let merged = runtime.block_on(mirrors).into_iter().flatten().reduce(Mirror::merge);
        if let Some(merged) = merged {
            runtime.block_on(merged.run());
        }
    })
}
