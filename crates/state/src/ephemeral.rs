//! The nodes that are known to be ephemeral. Older databases lack this row, and older builds ignore it.

use std::collections::BTreeMap;

use meshwork_wire::PeerId;
use redb::ReadableDatabase;

use crate::database::META;
use crate::{NodeState, StateError};

/// The row has an ID and a big-endian number of seconds per node.
const KEY: &str = "ephemeral-nodes";
const ENTRY_SIZE: usize = 16 + 4;

impl NodeState {
    /// The ephemeral nodes, each with the seconds of silence after which it is removed.
    ///
    /// # Errors
    /// The read failed.
    pub fn ephemeral_nodes(&self) -> Result<BTreeMap<PeerId, u32>, StateError> {
        let row: Option<Vec<u8>> = self
            .read(|database| Ok(database.begin_read()?.open_table(META)?.get(KEY)?.map(|row| row.value().to_vec())))?;
        let decode = |entry: &[u8]| Some((PeerId(*entry.first_chunk()?), u32::from_be_bytes(*entry.last_chunk()?)));
        Ok(row.unwrap_or_default().chunks_exact(ENTRY_SIZE).filter_map(decode).collect())
    }

    /// Replaces the ephemeral nodes.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_ephemeral_nodes(&self, nodes: &BTreeMap<PeerId, u32>) -> Result<(), StateError> {
        let bytes: Vec<u8> =
            nodes.iter().flat_map(|(id, seconds)| id.0.into_iter().chain(seconds.to_be_bytes())).collect();
        self.write(|transaction| {
            transaction.open_table(META)?.insert(KEY, bytes.as_slice())?;
            Ok(())
        })
    }
}
