//! Released names of renamed or moved items, re-exported at their original paths.

pub use crate::bench::{churn, leases, multicast, policies, scale};
use crate::faults::Faults;
pub use crate::faults::kills;
pub use crate::{Binaries as Programs, PingStats as Answers, Progress as Look};
use crate::{Host, Namespace, Result};
pub use crate::{cleanup as remains, emulator as wire, sequenced as numbered};

pub(crate) mod bench {
    pub use crate::bench::Workload as Part;
}

pub(crate) mod faults {
    pub use crate::faults::RECOVERY_TIMEOUT as WHOLE_DEADLINE;
}

impl Faults<'_> {
    /// The released name of [`Self::repair`].
    pub fn mend(&mut self) -> Result<()> {
        self.repair()
    }
}

impl Host {
    /// The released name of [`Self::nat_gateway`].
    #[must_use]
    pub fn translator(&self) -> Option<Namespace> {
        self.nat_gateway()
    }

    /// The released name of [`Self::repair_disk`].
    pub fn mend_disk(&self) -> Result<()> {
        self.repair_disk()
    }
}
