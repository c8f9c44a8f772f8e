//! Stored address reservations. Older databases lack this row, and older builds ignore it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use redb::ReadableDatabase;

use crate::database::META;
use crate::{NodeState, StateError};

/// The row has four bytes per address.
const KEY: &str = "reservations";

impl NodeState {
    /// The addresses that are leased only on request.
    ///
    /// # Errors
    /// The read failed.
    pub fn reservations(&self) -> Result<BTreeSet<Ipv4Addr>, StateError> {
        let row: Option<Vec<u8>> = self
            .read(|database| Ok(database.begin_read()?.open_table(META)?.get(KEY)?.map(|row| row.value().to_vec())))?;
        let bytes = row.unwrap_or_default();
        Ok(bytes.chunks_exact(4).map(|octets| Ipv4Addr::new(octets[0], octets[1], octets[2], octets[3])).collect())
    }

    /// Replaces the reservations.
    ///
    /// # Errors
    /// The write failed.
    pub fn set_reservations(&self, addresses: &BTreeSet<Ipv4Addr>) -> Result<(), StateError> {
        let bytes: Vec<u8> = addresses.iter().flat_map(Ipv4Addr::octets).collect();
        self.write(|transaction| {
            transaction.open_table(META)?.insert(KEY, bytes.as_slice())?;
            Ok(())
        })
    }
}
