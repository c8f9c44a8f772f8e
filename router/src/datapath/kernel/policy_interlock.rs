//! Keeps network policy, isolated pools and the source checks of BGP and native routing closed across `nft flush ruleset`,
//! which every restart of nftables.service runs.
//!
//! A table that the flush cannot remove ([`Interlock`]) drops new pod connections unless an `attest_*` chain in
//! `inet meshwork` has marked them. A flush removes that chain, and it returns only after the guard rules and a policy
//! table. If `mesh-npc` is not running to restore its table, a placeholder that denies everything is created, which
//! `mesh-npc` replaces when it starts.

use meshwork_sys::netlink::{Interlock, TableFamily, firewall_table};
use meshwork_sys::{Result, nft};

use super::POD_LINK_PREFIX;
use super::layout::{INTERLOCK_PRIORITY, PLACEHOLDER_PRIORITY};
use super::ruleset::{PODS, TABLE};

/// The table of `mesh-npc`. Its forward chain has priority 0.
pub(crate) const POLICY_TABLE: &str = "meshwork-npc";

const PLACEHOLDER_CHAIN: &str = "awaiting_controller";

#[derive(Default)]
pub(super) struct PolicyInterlock {
    wanted: bool,
    /// Whether pods depend on rules in `inet meshwork`, such as those of isolated pools. These need no policy table.
    is_isolating: bool,
    /// The values of both that the kernel reflects, if they are known.
    installed: Option<(bool, bool)>,
    table: Option<Interlock>,
}

impl PolicyInterlock {
    /// Returns whether the value changed.
    pub(super) fn set_wanted(&mut self, wanted: bool) -> bool {
        std::mem::replace(&mut self.wanted, wanted) != wanted
    }

    pub(super) fn set_isolating(&mut self, is_isolating: bool) {
        self.is_isolating = is_isolating;
    }

    /// Another program changed `inet meshwork`.
    pub(super) fn invalidate(&mut self) {
        self.installed = None;
    }

    /// Must follow the installation of the guard rules. `apply` runs a script that changes `inet meshwork`.
    pub(super) fn reconcile(&mut self, has_pods: bool, mut apply: impl FnMut(&str) -> Result<()>) -> Result<()> {
        if self.installed == Some((self.wanted, self.is_isolating)) {
            return Ok(());
        }
        if self.wanted || self.is_isolating {
            if self.wanted && has_pods {
                ensure_policy_table()?;
            }
            // The script does not create the table, so it fails if another flush has undone the steps before it.
            apply(&Interlock::attest_script(TABLE, INTERLOCK_PRIORITY, POD_LINK_PREFIX))?;
            if self.table.is_none() {
                self.table = install();
            }
        } else if self.table.take().is_some() {
            apply(&Interlock::retract_script(TABLE))?;
            // No packet reaches these objects any more, so a failure must not fail the pass.
            if let Err(error) = Interlock::removal_scripts(TABLE).iter().try_for_each(|script| apply(script)) {
                tracing::debug!(%error, "failed to delete the unused rules of the interlock");
            }
        }
        if !self.wanted {
            remove_placeholder()?;
        }
        self.installed = Some((self.wanted, self.is_isolating));
        Ok(())
    }
}

fn install() -> Option<Interlock> {
    let unsupported = |error: &meshwork_sys::Error| {
        tracing::warn!(
            %error,
            "cannot protect network policy, isolated pools and source checks from `nft flush ruleset`: they are not enforced \
             between a flush and the repair; use Linux 5.12 or later"
        );
    };
    Interlock::install("meshwork-interlock", INTERLOCK_PRIORITY, POD_LINK_PREFIX).inspect_err(unsupported).ok()
}

fn has_policy_table() -> Result<bool> {
    Ok(firewall_table(TableFamily::Inet, POLICY_TABLE)?.is_some())
}

fn ensure_policy_table() -> Result<()> {
    if has_policy_table()? {
        return Ok(());
    }
    let mut script = format!("create table inet {POLICY_TABLE}\n");
    for (suffix, hook) in [("", "forward"), ("_input", "input"), ("_ipvs", "postrouting")] {
        let chain = format!("inet {POLICY_TABLE} {PLACEHOLDER_CHAIN}{suffix}");
        script += &format!("add chain {chain} {{ type filter hook {hook} priority {PLACEHOLDER_PRIORITY}; }}\n");
        script += &format!("add rule {chain} ct state established,related accept\n");
        if hook != "forward" {
            // Neighbour discovery passes. Queries to the node's DNS server are untracked too, but policy may deny them.
            script += &format!("add rule {chain} ct state untracked meta l4proto 58 accept\n");
        }
        for direction in ["iifname", "oifname"] {
            script += &format!("add rule {chain} meta iif != 0 {direction} {PODS} drop\n");
        }
    }
    // `create` fails if mesh-npc was faster.
    nft::apply(&script).or_else(|error| if has_policy_table()? { Ok(()) } else { Err(error) })
}

fn remove_placeholder() -> Result<()> {
    if !has_policy_table()? {
        return Ok(());
    }
    // The first command fails on a table of mesh-npc, which aborts the transaction.
    let script = format!("flush chain inet {POLICY_TABLE} {PLACEHOLDER_CHAIN}\ndelete table inet {POLICY_TABLE}\n");
    nft::apply(&script).or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}
