//! Executes a schedule's actions within the limits of its fault model.

use std::net::Ipv4Addr;
use std::time::Duration;

use meshwork_ipam::{Init, Input, Ipam, LocalRecord};
use meshwork_wire::MemberState;

use super::World;
use super::schedule::{Action, Failure, FaultModel};

impl World {
    pub fn execute(&mut self, kind: FaultModel, action: Action) {
        if action.last_node() >= self.nodes.len() {
            return;
        }
        self.note(|| format!("-- {action:?}"));
        let name = |node: usize, pod: usize| format!("{node}-{pod}");
        match action {
            Action::Lease { node, pod, timeout } => {
                let wished = (self.random.u64(..100) < 10).then(|| self.any_address());
                self.request_lease(node, &name(node, pod), wished, Duration::from_millis(timeout));
            }
            Action::Release { node, pod } => self.release(node, &name(node, pod)),
            Action::Reconcile(node) => self.reconcile(node),
            Action::Sync(from, to) => self.sync(from, to),
            Action::PartialSync(from, to) => self.partial_sync(from, to, 50),
            Action::Deliver => (0..4).for_each(|_| self.deliver()),
            Action::Wait(time) => self.advance(Duration::from_millis(time)),
            Action::Run(seconds) => self.run_for(seconds),
            Action::Kill(node) => self.crash(node),
            Action::PowerOff(node) => self.power_off(node),
            Action::PowerCycle(node) => self.power_cycle(self.nodes[node].side),
            Action::Start(node) => {
                let down = |node: &usize| self.nodes[*node].ipam.is_none();
                if let Some(node) = self.from(node).find(down) {
                    self.start(node);
                }
            }
            Action::Join(node) => drop(self.add(Init::Join, self.range, self.nodes[node].side)),
            Action::JoinEphemeral(node) => drop(self.add_ephemeral(self.nodes[node].side)),
            Action::Destroy(node) => self.destroy(node),
            Action::ExpectMember(node) => {
                if self.nodes[node].may_be_removed {
                    self.fail(|| format!("node {node} was removed by a side without a majority"));
                }
            }
            Action::Partition(node) => {
                self.partition(node, 1 - self.nodes[node].side);
                self.update_all_members();
            }
            Action::Heal => {
                (0..self.nodes.len()).for_each(|node| self.partition(node, 0));
                self.update_all_members();
            }
            Action::Freeze(node) => self.freeze(node),
            Action::Thaw(node) => {
                let is_frozen = |node: &usize| self.nodes[*node].frozen.is_some();
                if let Some(node) = self.from(node).find(is_frozen) {
                    self.thaw(node);
                }
            }
            Action::Remove { by, peer } => self.remove_unforced(kind, by, peer),
            Action::Force { by, peer } => self.remove_by_force(by, peer),
            Action::Leave(node) => self.leave(node, Duration::from_secs(20)),
            Action::Stay(node) => {
                let drains = |node: &usize| self.nodes[*node].leaves && self.nodes[*node].is_running();
                if let Some(node) = self.from(node).find(drains) {
                    self.nodes[node].leaves = false;
                    self.nodes[node].ipam.iter_mut().for_each(Ipam::cancel_drain);
                    self.input(node, Input::Tick);
                }
            }
            Action::Trust(node) => {
                if !self.nodes[node].may_be_removed && !self.nodes[node].is_rolled_back {
                    self.input(node, Input::Trust);
                }
            }
            // A disk that predates all witnesses is recognised only while a later one is reachable; see `early_disks`.
            Action::BackUp(node) if !self.nodes[node].disk.deed.as_ref().is_some_and(LocalRecord::is_witnessed) => {}
            Action::BackUp(node) => self.back_up(node),
            Action::RollBack(node) => {
                if kind != FaultModel::OneRollback || self.may_roll_back(node) {
                    self.roll_back(kind, node);
                }
            }
        }
    }

    fn from(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        let count = self.nodes.len();
        (node..node + count).map(move |node| node % count)
    }

    fn any_address(&mut self) -> Ipv4Addr {
        let size = 1 << (32 - self.range.prefix_len());
        Ipv4Addr::from_bits(self.range.network().to_bits() + self.random.usize(..size) as u32)
    }

    /// Whether this is the first rollback, and every record that the node stores has two other witnesses.
    fn may_roll_back(&self, node: usize) -> bool {
        let (id, mut deeds) = (self.id(node), self.nodes.iter().filter_map(|other| other.disk.deed.as_ref()));
        let is_safe = |own: &LocalRecord| {
            let keeps = own.deed.witnesses.contains(&id) || own.anchors.contains(&id);
            !keeps || own.recorded && own.deed.witnesses.len() == 3
        };
        !self.nodes.iter().any(|node| node.is_rolled_back) && deeds.all(is_safe)
    }

    /// Removes a stopped machine, or checks that removing a visibly live one is refused.
    fn remove_unforced(&mut self, kind: FaultModel, by: usize, peer: usize) {
        let is_reachable = self.nodes[by].seen.get(&peer).is_some_and(|seen| seen.state != MemberState::Dead);
        let is_on = !self.nodes[peer].is_off;
        if is_on && !is_reachable && kind != FaultModel::Unsafe {
            return;
        }
        if kind == FaultModel::Unsafe && by != peer {
            self.taint(peer);
        }
        self.nodes[peer].may_be_removed |= !is_on || kind == FaultModel::Unsafe;
        self.nodes[peer].removal = None;
        self.remove(by, peer, false, Duration::from_secs(10));
        if is_on && is_reachable && matches!(self.nodes[peer].removal, Some(Ok(_))) {
            self.fail(|| format!("node {by} removed node {peer}, which was reachable recently"));
        }
    }

    fn remove_by_force(&mut self, by: usize, peer: usize) {
        if by != peer {
            self.taint(peer);
            self.nodes[by].forced.insert(peer);
            self.nodes[peer].may_be_removed = true;
            self.remove(by, peer, true, Duration::from_secs(10));
        }
    }

    /// Stops a machine permanently.
    pub fn destroy(&mut self, node: usize) {
        self.power_off(node);
        self.nodes[node].is_destroyed = true;
    }

    pub fn failure(&mut self) -> Failure {
        Failure { what: self.fault().unwrap_or_default().to_owned(), trace: self.trace.take() }
    }
}
