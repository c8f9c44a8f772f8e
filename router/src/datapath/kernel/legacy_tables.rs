//! Detects iptables-legacy tables, whose creation causes no notification.

use std::fs::File;
use std::os::unix::fs::FileExt;

/// The list of one family's tables. It stays open between polls, because opening it costs far more than reading it.
pub(crate) struct LegacyTables {
    path: &'static str,
    /// `None` while the kernel module is not loaded.
    names: Option<File>,
}

impl LegacyTables {
    pub(crate) const fn new(ipv6: bool) -> Self {
        let path =
            if ipv6 { "/proc/thread-self/net/ip6_tables_names" } else { "/proc/thread-self/net/ip_tables_names" };
        Self { path, names: None }
    }

    /// Whether any table exists now.
    pub(crate) fn any(&mut self) -> bool {
        let names = self.names.take().or_else(|| File::open(self.path).ok());
        let Some(Ok(length)) = names.as_ref().map(|names| names.read_at(&mut [0; 64], 0)) else { return false };
        self.names = names;
        length > 0
    }
}
