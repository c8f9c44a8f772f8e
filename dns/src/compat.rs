//! Released names and constructors, kept for source compatibility.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;

#[doc(hidden)]
pub use crate::fuzzing as decoders;
use crate::server::{CACHE_DIRECTORY, Watcher};
pub use crate::{AnswerRecord as Answered, LATENCY_BUCKETS_US as TIMES_US, MetricsSnapshot as Counted};
use crate::{Config, Dns, WireName};

impl Dns {
    /// Like [`Self::start`], and caches the cluster zone in `state_dir` for restarts during an API server outage.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start_with_cache(config: Config, held: &BTreeSet<IpAddr>, state_dir: &Path) -> io::Result<Self> {
        Self::start_with_aliases(config, held, state_dir, &[])
    }

    /// Like [`Self::start_with_cache`], and also serves the mesh zone under each of the domains `aliases`.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start_with_aliases(
        config: Config,
        held: &BTreeSet<IpAddr>,
        state_dir: &Path,
        aliases: &[WireName],
    ) -> io::Result<Self> {
        Self::spawn(config, held, Watcher::ServerThread { cache: Some(state_dir.join(CACHE_DIRECTORY)) }, aliases)
    }
}

pub(crate) mod zones {
    pub use crate::zones::ZoneStore as Book;
}

pub(crate) mod mesh {
    pub use crate::zones::mesh::{ListedRecord as Listed, MemberRecords as Contribution};
}
