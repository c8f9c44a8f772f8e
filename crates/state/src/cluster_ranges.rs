//! The pod ranges in which other clusters were first seen. Older databases lack this row, and older builds ignore it.

use std::collections::BTreeMap;

use ipnet::Ipv4Net;
use redb::ReadableDatabase;

use crate::database::META;
use crate::{NodeState, StateError};

/// The row has a line `CIDR NAME` per cluster.
const KEY: &str = "cluster-ranges";

impl NodeState {
    /// The IPv4 range to which each cluster is confined.
    ///
    /// # Errors
    /// The read failed.
    pub fn cluster_ranges(&self) -> Result<BTreeMap<String, Ipv4Net>, StateError> {
        let row: Option<Vec<u8>> = self
            .read(|database| Ok(database.begin_read()?.open_table(META)?.get(KEY)?.map(|row| row.value().to_vec())))?;
        let decode = |line: &str| {
            let (range, cluster) = line.split_once(' ')?;
            Some((cluster.to_owned(), range.parse().ok()?))
        };
        Ok(String::from_utf8_lossy(&row.unwrap_or_default()).lines().filter_map(decode).collect())
    }

    /// Replaces the clusters' ranges.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_cluster_ranges(&self, ranges: &BTreeMap<String, Ipv4Net>) -> Result<(), StateError> {
        let text = Vec::from_iter(ranges.iter().map(|(cluster, range)| format!("{range} {cluster}"))).join("\n");
        self.write(|transaction| {
            transaction.open_table(META)?.insert(KEY, text.as_bytes())?;
            Ok(())
        })
    }
}
