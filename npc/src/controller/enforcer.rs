//! Installs the nftables rules and repairs external changes.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use meshwork_npc::ruleset::Ruleset;
use meshwork_npc::script::{INTERLOCK_PRIORITY, POD_LINK_PREFIX, TABLE, cuts_of, difference, whole};
use meshwork_sys::netlink::{Changes, Interlock, Netlink, Watch, firewall_generation};
use meshwork_sys::nft::{self, ForeignChange, OwnedTable};
use meshwork_sys::wake::Wake;

use super::connections::BlockedConnections;
use super::{ControllerError, Update};

/// Timeout of one wait for notifications. The thread then waits again.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(3600);

/// Installs rulesets.
#[derive(Debug, Default)]
pub(super) struct Enforcer {
    /// `None` if unknown, which forces a full table replacement.
    installed: Option<Ruleset>,
    table: OwnedTable,
    /// Held once the table is installed, on kernels that support it.
    interlock: Option<Interlock>,
    /// Blocked connections, preserved when the table is replaced.
    pub(super) cuts: BlockedConnections,
    /// Whether the table existed at startup.
    pub(super) inherited_rules: bool,
}

impl Enforcer {
    /// Leaves the installed table in place and starts watching it for changes.
    pub(super) fn start(updates: SyncSender<Update>) -> Result<Self, ControllerError> {
        let mut watch = Watch::start(&[TABLE], &Netlink::connect()?)?;
        // Fail at startup if the kernel does not support this query.
        firewall_generation()?;
        let wake = Arc::new(Wake::new().map_err(ControllerError::Thread)?);
        let receive = move || {
            loop {
                let changes = watch.wait(&wake, NOTIFICATION_TIMEOUT).and_then(|_| watch.changes());
                match changes {
                    Ok(changes) if changes.firewall.is_empty() && !changes.firewall_lost => {}
                    Ok(changes) => {
                        if updates.send(Update::Firewall(changes)).is_err() {
                            return;
                        }
                    }
                    Err(error) => {
                        tracing::error!(%error, "cannot watch for nftables changes");
                        return;
                    }
                }
            }
        };
        meshwork_supervisor::spawn_thread("firewall", receive).map_err(ControllerError::Thread)?;
        let cuts = nft::list_table("inet", TABLE)?.map(|listing| cuts_of(&listing));
        Ok(Self {
            inherited_rules: cuts.is_some(),
            cuts: BlockedConnections::left(cuts.unwrap_or_default()),
            ..Self::default()
        })
    }

    /// Handles a change notification. An external change forces a full reinstall in the next pass.
    pub(super) fn handle_changes(&mut self, changes: &Changes) {
        if self.table.observe(changes) != ForeignChange::None && self.installed.is_some() {
            tracing::warn!("another process changed the policy rules; restoring them");
            self.installed = None;
        }
    }

    /// Installs a ruleset. Returns whether anything changed.
    pub(super) fn enforce(&mut self, wanted: &Ruleset) -> meshwork_sys::Result<bool> {
        if let Some(installed) = &self.installed {
            let script = difference(installed, wanted);
            if script.is_empty() {
                return Ok(false);
            }
            match self.table.apply(&script) {
                Ok(()) => {
                    self.installed = Some(wanted.clone());
                    return Ok(true);
                }
                Err(error) => tracing::warn!(%error, "incremental rule update failed; replacing the table"),
            }
        }
        self.installed = None;
        self.table.apply(&(whole(wanted) + &self.cuts.script()))?;
        if self.interlock.is_none() {
            self.interlock = Interlock::install("meshwork-npc-interlock", INTERLOCK_PRIORITY, POD_LINK_PREFIX)
                .inspect_err(|error| tracing::warn!(%error, "cannot protect policy from `nft flush ruleset`; use Linux 5.12 or later"))
                .ok();
        }
        self.installed = Some(wanted.clone());
        Ok(true)
    }

    /// Writes the current set of blocked connections to the kernel.
    pub(super) fn sync_blocked(&mut self) -> meshwork_sys::Result<()> {
        self.table.apply(&self.cuts.script())
    }
}
