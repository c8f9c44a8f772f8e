//! Executes the steps of a schedule.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use super::history::{Role, Time, lock};
use super::network::sh;
use super::plan::HUBS;
use super::run::Run;
use super::schedule::{Action, Break, Resource, Step};
use crate::error::{Error, Result};
use crate::{Host, Link};

/// An operator repeats a failing command for this long after the other faults have ended.
const COMMAND_TIMEOUT: Time = 90.0;
/// The most idle pods that are attached to use up a full disk.
const MAX_FILLERS: usize = 40;
/// In a locked mesh, a replacement that lasts this many seconds uses a token, and a shorter one the key. Half of them do each.
const TOKEN_FROM: u32 = 10;

impl Run<'_> {
    pub(super) fn execute_schedule(&self) -> Result<()> {
        let (started, held) = (self.recorder.now(), &Mutex::default());
        thread::scope(|scope| {
            for (index, step) in self.plan.steps.iter().enumerate() {
                self.sleep(started + Time::from(step.at) - self.recorder.now())?;
                self.spawn(scope, move || self.execute(index, step, held));
            }
            Ok(())
        })
    }

    fn execute(&self, index: usize, step: &Step, held: &Mutex<BTreeSet<Resource>>) -> Result<()> {
        let needed = step.resources();
        let acquire = || {
            let mut held = lock(held);
            needed.iter().all(|resource| !held.contains(resource)).then(|| held.extend(&needed)).is_some()
        };
        while !acquire() {
            self.sleep(0.2)?;
        }
        self.recorder.log(format_args!("begin h{} {:?}", step.host, step.action));
        let entry = {
            let mut history = self.recorder.history();
            history.steps.push((step.clone(), self.recorder.now()..Time::INFINITY));
            history.steps.len() - 1
        };
        self.perform(index, step)?;
        self.recorder.history().steps[entry].1.end = self.recorder.now();
        self.recorder.log(format_args!("end   h{} {:?}", step.host, step.action));
        lock(held).retain(|resource| !needed.contains(resource));
        Ok(())
    }

    fn perform(&self, index: usize, step: &Step) -> Result<()> {
        let (number, network, lab) = (step.host, self.network, &self.network.lab);
        let (node, host) = (self.node(number), lab.host(number));
        let wait = || self.sleep(step.lasts.into());
        let until_healed = |()| wait().and_then(|()| lab.heal());
        let impair = |link| {
            network.impair(number, link)?;
            wait()?;
            network.impair(number, Link::default())
        };
        let run_pod = |role: Role| {
            let name = format!("{}{number}s{index}", role.label());
            self.runtime(number).want(|wanted| wanted.pods.insert(name.clone(), role));
            wait()?;
            self.runtime(number).want(|wanted| wanted.pods.remove(&name));
            Ok(())
        };
        match &step.action {
            Action::RunPod(role) => run_pod(*role),
            Action::EditPolicy => {
                self.admit(Role::Guest)?;
                wait()?;
                self.admit(Role::Web)
            }
            Action::MoveFloatingAddress => {
                let swap = || HUBS.iter().for_each(|hub| self.runtime(*hub).want(|it| it.holds_floating ^= true));
                swap();
                wait().map(|()| swap())
            }
            Action::Takeover => {
                self.insist(step, || node.get("/v1/status"))?;
                node.take_over()
            }
            Action::Rotate => {
                let node = self.administrator_for(node);
                let old = node.secret()?;
                self.insist(step, || {
                    if node.secret()? == old { node.host.meshctl(&["secret", "rotate"]).map(drop) } else { Ok(()) }
                })?;
                self.await_one_secret(step, None)
            }
            Action::LeaveAndJoin | Action::Replace | Action::Revoke => self.replace(step),
            Action::Partition(others) => {
                let (inside, outside): (Vec<_>, Vec<_>) =
                    self.plan.numbers().partition(|it| *it == number || others.contains(it));
                lab.partition(&[&inside, &outside]).and_then(until_healed)
            }
            Action::Cut(other) => lab.cut(number, *other).and_then(until_healed),
            Action::CutOneWay(other) => lab.cut_one_way(number, *other).and_then(until_healed),
            Action::LossPercent(percent) => impair(Link::default().loss((*percent).into())),
            Action::DelayMillis(millis) => impair(Link::default().delay(Duration::from_millis((*millis).into()))),
            Action::MtuBlackHole => impair(Link::default().black_hole(1340)),
            Action::LinkDown => {
                network.sh(number, "ip link set eth0 down")?;
                wait()?;
                network.raise_uplink(number)
            }
            Action::LanDown => {
                network.sh(number, "ip link set lan down")?;
                wait()?;
                network.raise_lan(number)
            }
            Action::ChangeAddress => network.change_address(number),
            Action::Kill => {
                node.kill_daemon();
                wait()?;
                node.start_daemon()
            }
            Action::Pause => {
                self.insist(step, || host.pause())?;
                wait()?;
                self.insist(step, || host.resume())
            }
            Action::KillPolicyController => {
                node.kill_controller();
                wait()?;
                node.start_controller()
            }
            Action::PowerCut => {
                self.power_off(number)?;
                host.lose_unsynced_writes()?;
                wait()?;
                network.boot(number)?;
                self.start_services(number)
            }
            Action::FullDisk => {
                let fillers = exhaust_disk(host, index)?;
                run_pod(Role::Web)?;
                host.free_disk()?;
                fillers.iter().try_for_each(|name| {
                    self.insist(step, || host.cni().delete(&host.sandbox(name)))?;
                    Ok(meshwork_sys::netns::remove(&lab.name().pod(host.number(), name))?)
                })
            }
            Action::ReadOnlyDisk => {
                host.fail_disk()?;
                run_pod(Role::Web)?;
                node.kill_daemon();
                self.insist(step, || host.repair_disk())?;
                node.start_daemon()
            }
            Action::StepClockHours(hours) => {
                node.set_clock(*hours)?;
                wait()?;
                node.set_clock(0)
            }
            Action::FlushFirewall => {
                network.sh(number, "nft flush ruleset")?;
                network.load_firewall(number)
            }
            // `ip` fails if the daemon restores routes as fast as it deletes them.
            Action::DeleteRoutes => {
                network.sh(number, "for f in -4 -6; do ip $f route flush table all proto 83 || true; done")
            }
            Action::Break(kind) => self.break_promise(*kind, step),
        }
    }

    /// Changes the policy on all hosts.
    pub(super) fn admit(&self, role: Role) -> Result<()> {
        self.recorder.history().policies.push((self.recorder.now(), role));
        self.nodes.iter().try_for_each(|node| node.write_policies(role))
    }

    fn power_off(&self, number: u16) -> Result<()> {
        self.node(number).kill_daemon();
        self.node(number).kill_controller();
        self.runtime(number).power_off();
        self.network.power_off(number)
    }

    fn start_services(&self, number: u16) -> Result<()> {
        self.node(number).start_daemon()?;
        self.node(number).start_controller()?;
        self.runtime(number).power_on();
        Ok(())
    }

    /// Follows the manual's procedure for a running, dead or compromised host, and joins a new machine at its address.
    fn replace(&self, step: &Step) -> Result<()> {
        let (number, node) = (step.host, self.node(step.host));
        let others =
            self.plan.ring_of(number).into_iter().filter(|other| *other != number).map(|other| self.node(other));
        let sponsor = others.min_by_key(|other| other.is_released());
        let sponsor =
            sponsor.ok_or_else(|| Error::Unproven(format!("cannot replace h{number}: no other host has its range")))?;
        let id = &*self.insist(step, || node.id())?;
        self.insist(step, || self.hand_over(number, id, sponsor))?;
        if step.action == Action::Revoke {
            self.insist(step, || self.administrator_for(sponsor).host.meshctl(&["peer", "revoke", id]))?;
            self.await_one_secret(step, Some(number))?;
        } else if step.action == Action::LeaveAndJoin {
            self.runtime(number).want(|wanted| wanted.is_evacuated = true);
            self.insist(step, || node.host.meshctl(&["drain"]))?;
            node.stop_daemon()?;
        }
        self.power_off(number)?;
        self.sleep(step.lasts.into())?;
        node.reinstall(sponsor)?;
        self.runtime(number).want(|wanted| wanted.is_evacuated = false);
        self.network.boot(number)?;
        let uses_token = step.lasts >= TOKEN_FROM;
        if self.plan.locked && uses_token {
            // A step of the issuer's clock can make a token expire, so each attempt has its own.
            self.insist(step, || self.join_with_token(node))?;
        }
        self.start_services(number)?;
        if self.plan.locked && !uses_token {
            self.insist(step, || self.certify(node, sponsor))?;
        }
        if step.action != Action::LeaveAndJoin || node.is_released() {
            self.insist(step, || sponsor.host.meshctl(&["peer", "remove", id, "--wait"]))?;
        }
        if step.action == Action::Revoke {
            self.insist(step, || self.repeat_undone_removals(sponsor))?;
        }
        lock(&self.departed).push(id.to_owned());
        // A rotation would exclude a machine that has not joined yet.
        self.insist(step, || node.fault().map_or(Ok(()), |fault| Err(Error::Unproven(fault))))
    }

    /// A revocation undoes the peer's removals, so the manual has the operator repeat those of machines that are really gone.
    fn repeat_undone_removals(&self, sponsor: &super::node::Node<'_>) -> Result<()> {
        let (ipam, departed) = (sponsor.get("/v1/ipam")?.to_string(), lock(&self.departed).clone());
        let remove = |id: &String| sponsor.host.meshctl(&["peer", "remove", id, "--wait"]).map(drop);
        // They may be each other's witnesses, so all are tried.
        Vec::from_iter(departed.iter().filter(|id| ipam.contains(*id)).map(remove)).into_iter().collect()
    }

    /// A machine that joins during a rotation is cut off, so the next change of membership waits for its end.
    fn await_one_secret(&self, step: &Step, except: Option<u16>) -> Result<()> {
        self.insist(step, || {
            let members = self.nodes.iter().filter(|node| {
                Some(node.number()) != except && self.plan.share_mesh(Some(node.number()), Some(step.host))
            });
            match members.map(|node| node.secret()).collect::<Result<BTreeSet<_>>>()?.len() {
                1 => Ok(()),
                count => Err(Error::Unproven(format!("the hosts have {count} different secrets"))),
            }
        })
    }

    /// Repeats a command of `step` until it succeeds.
    fn insist<T>(&self, step: &Step, mut command: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            let error = match command() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let changes = |(step, time): &(Step, std::ops::Range<Time>)| time.start + Time::from(step.lasts);
            let quiet_since = self.recorder.history().steps.iter().map(changes).fold(0.0, Time::max);
            if self.recorder.now() > quiet_since + COMMAND_TIMEOUT {
                return Err(Error::Unproven(format!("h{} {:?} never succeeded: {error}", step.host, step.action)));
            }
            self.sleep(1.0)?;
        }
    }

    fn break_promise(&self, kind: Break, step: &Step) -> Result<()> {
        let (number, node) = (step.host, self.node(step.host));
        let main_pod =
            |number| self.runtime(number).main().ok_or_else(|| Error::Unproven(format!("h{number} has no pod")));
        let (pod, addresses) = main_pod(number)?;
        match kind {
            Break::MirrorToUnderlay => self.network.sh(
                number,
                &format!(
                    "link=$(ip route get {} | grep -o 'mw[^ ]*'); tc qdisc replace dev $link clsact; \
                     tc filter add dev $link ingress u32 match u32 0 0 action mirred egress mirror dev eth0",
                    addresses[0]
                ),
            ),
            Break::RemovePolicy => self.network.sh(number, &format!("rm {}/*", node.policies().display())),
            Break::DuplicateAddress => {
                let (_, taken) = main_pod(if number == 1 { 2 } else { 1 })?;
                sh(&pod, &format!("ip address add {} dev eth0", taken[0]))?;
                self.runtime(number).inspect()?;
                sh(&pod, &format!("ip address flush dev eth0 to {}", taken[0])).map(drop)
            }
            Break::LeakAddress => node.host.pod("forgotten").map(drop),
            Break::DropInsidePod => {
                let chain = "chain out { type filter hook output priority 0; th dport 7000 drop; }";
                sh(&pod, &format!("nft 'table inet broken {{ {chain}; }}'"))?;
                self.sleep(step.lasts.into())?;
                sh(&pod, "nft delete table inet broken").map(drop)
            }
            Break::LeakRoutingRule => self.network.sh(number, "ip rule add from 192.0.2.1 lookup 99"),
        }
    }
}

/// Fills the disk, and then the database's free pages with idle pods. Returns their names.
fn exhaust_disk(host: &Host, step: usize) -> Result<Vec<String>> {
    let (mut names, mut refusals) = (Vec::new(), 0);
    // The daemon frees some space after a failed write.
    while refusals < 3 && names.len() < MAX_FILLERS {
        if names.is_empty() || refusals > 0 {
            host.fill_disk()?;
        }
        let name = format!("fill{step}-{}", names.len());
        refusals = if host.pod(&name).is_ok() { 0 } else { refusals + 1 };
        names.push(name);
    }
    Ok(names)
}
