//! Tells a table owner's transactions from those of other programs, by the generation of the ruleset.

use crate::Result;
use crate::netlink::{Batch, Changes, Committer, Transactions, firewall_generation};

/// Whether another program has changed an [`OwnedTable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ForeignChange {
    /// All transactions on the table were the owner's.
    None,
    /// Notifications were lost, and the owner's transaction may not be the latest in the namespace.
    Possible,
    /// The kernel reported a transaction that was not the owner's.
    Certain,
}

/// Writes the tables of one [`crate::netlink::Watch`]. A transaction that bypasses it counts as foreign.
#[derive(Debug, Default)]
pub struct OwnedTable {
    transactions: Transactions,
    committer: Committer,
}

impl OwnedTable {
    /// Applies a script in one transaction.
    pub fn apply(&mut self, script: &str) -> Result<()> {
        let before = firewall_generation()?;
        super::apply(script)?;
        self.transactions.note(before, firewall_generation()?);
        Ok(())
    }

    /// Like [`Self::apply`], over netlink.
    pub fn commit(&mut self, batch: Batch) -> Result<()> {
        let (before, after) = self.committer.commit(batch)?;
        self.transactions.note(before, after);
        Ok(())
    }

    /// Classifies the watch's notifications. Each must be passed exactly once.
    pub fn observe(&mut self, changes: &Changes) -> ForeignChange {
        // `any` would stop early and leave later transactions of the owner unmatched.
        if changes.firewall.iter().filter(|generation| !self.transactions.take(**generation)).count() > 0 {
            ForeignChange::Certain
        } else if changes.firewall_lost && !firewall_generation().is_ok_and(|now| self.transactions.stands(now)) {
            ForeignChange::Possible
        } else {
            ForeignChange::None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_own_transaction_excuses_one_notification() {
        let mut table = OwnedTable::default();
        table.transactions.note(4, 5);
        table.transactions.note(6, 8);
        let mut observe = |firewall| table.observe(&Changes { firewall, ..Changes::default() });
        assert_eq!(observe(vec![5]), ForeignChange::None);
        assert_eq!(observe(vec![6, 7]), ForeignChange::Certain);
        assert_eq!(observe(vec![8]), ForeignChange::Certain);
    }
}
