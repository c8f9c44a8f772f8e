//! A host's container runtime. Like a kubelet, it repeats failed CNI calls until the wanted pods run.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use serde_json::json;

use super::history::{Attempt, Endpoint, Method, Recorder, Role, Time, lock};
use super::network::sh;
use super::plan::{Feature, HUBS, Plan};
use super::workload::{FLOATING, PORT, Workload};
use crate::error::Result;
use crate::{Host, Namespace, Pod};

pub(super) const POOL: &str = "private";

pub(super) struct Runtime<'a> {
    host: &'a Host,
    lab: &'a crate::Lab,
    plan: &'a Arc<Plan>,
    recorder: &'a Arc<Recorder>,
    wanted: Mutex<Wanted>,
    /// Locked during CNI calls, which can take many seconds.
    actual: Mutex<Actual>,
}

#[derive(Clone, Default)]
pub(super) struct Wanted {
    pub(super) pods: BTreeMap<String, Role>,
    pub(super) is_evacuated: bool,
    pub(super) holds_floating: bool,
}

#[derive(Default)]
struct Actual {
    is_powered: bool,
    /// Part of each pod's name, because a runtime never reuses a sandbox.
    boots: u32,
    /// Numbers the pods of another CNI.
    created: u8,
    server: Option<Workload>,
    pods: BTreeMap<String, (Pod, Workload)>,
    /// Sandboxes that still need a CNI DEL, with their pods if those ever ran.
    terminating: BTreeMap<String, Option<Pod>>,
}

/// The global addresses that `ip` shows in a pod, except the floating one.
fn addresses_in(pod: &Namespace) -> Result<Vec<IpAddr>> {
    let listed = pod.exec(["ip", "-brief", "address", "show", "scope", "global"])?;
    let addresses = listed.split_whitespace().filter_map(|word| word.split_once('/')?.0.parse().ok());
    Ok(addresses.filter(|address: &IpAddr| *address != FLOATING).collect())
}

impl<'a> Runtime<'a> {
    pub(super) fn new(lab: &'a crate::Lab, number: u16, plan: &'a Arc<Plan>, recorder: &'a Arc<Recorder>) -> Self {
        let (last, has_policy) = (*plan.numbers().end(), plan.has(Feature::Policy));
        let roles = [
            (Role::Web, true),
            (Role::Db, has_policy && [1, last].contains(&number)),
            (Role::Guest, has_policy && number == last - 1),
            (Role::Pooled, plan.has(Feature::Pools) && plan.ring_of(1).iter().rev().take(2).any(|it| *it == number)),
        ];
        let pods =
            roles.into_iter().filter(|(_, runs)| *runs).map(|(role, _)| (format!("{}{number}", role.label()), role));
        let holds_floating = plan.has(Feature::FloatingAddress) && number == HUBS[0];
        let wanted = Mutex::new(Wanted { pods: pods.collect(), is_evacuated: false, holds_floating });
        Self { host: lab.host(number), lab, plan, recorder, wanted, actual: Mutex::default() }
    }

    fn number(&self) -> u16 {
        self.host.number().get()
    }

    /// The name of the `Web` pod that the host always runs.
    fn main_pod(&self) -> String {
        format!("web{}", self.number())
    }

    pub(super) fn want<T>(&self, change: impl FnOnce(&mut Wanted) -> T) -> T {
        change(&mut lock(&self.wanted))
    }

    pub(super) fn power_on(&self) {
        lock(&self.actual).is_powered = true;
    }

    /// Node encryption covers only members, so the host's server waits for the first pod.
    fn start_server(&self, actual: &mut Actual) -> Result<()> {
        let is_due = actual.server.is_none() && !actual.pods.is_empty();
        if is_due && self.plan.has(Feature::NodeEncryption) && !self.plan.host(self.number()).uplink.is_translated() {
            let endpoint = self.endpoint(format!("host{}", self.number()), Role::Host, self.host.underlay().to_vec());
            actual.server = Some(Workload::start(self.plan, self.recorder, self.host.namespace(), endpoint)?);
        }
        Ok(())
    }

    /// Forgets all pods without a CNI call.
    pub(super) fn power_off(&self) {
        let mut actual = lock(&self.actual);
        *actual = Actual { boots: actual.boots + 1, ..Actual::default() };
    }

    fn endpoint(&self, name: String, role: Role, addresses: Vec<IpAddr>) -> Endpoint {
        let mut offers = Vec::new();
        if role == Role::Web {
            offers.push(Method::Name);
            offers.extend(self.plan.has(Feature::Multicast).then_some(Method::Multicast));
        }
        Endpoint { name, role, host: Some(self.number()), addresses, offers, life: self.recorder.now()..Time::INFINITY }
    }

    pub(super) fn reconcile(&self) -> Result<()> {
        let actual = &mut *lock(&self.actual);
        if !actual.is_powered {
            self.report(actual);
            return Ok(());
        }
        let mut wanted = self.want(|wanted| wanted.clone());
        if wanted.is_evacuated {
            wanted.pods.clear();
            actual.server = None;
        }
        for (_, (pod, workload)) in actual.pods.extract_if(.., |name, _| !wanted.pods.contains_key(name)) {
            workload.record_addresses(addresses_in(pod.namespace())?);
            actual.terminating.insert(pod.name().to_owned(), Some(pod));
        }
        self.report(actual);
        self.start_server(actual)?;
        if let Some((pod, workload)) = actual.pods.get(&self.main_pod()) {
            self.update_offers(pod, workload, &wanted)?;
        }
        let deleted =
            actual.terminating.extract_if(.., |name, _| self.host.cni().delete(&self.host.sandbox(name)).is_ok());
        for pod in deleted.filter_map(|(_, pod)| pod) {
            meshwork_sys::netns::remove(pod.namespace().name())?;
        }
        for (name, role) in wanted.pods {
            if !actual.pods.contains_key(&name) {
                self.create(actual, name, role)?;
            }
        }
        Ok(())
    }

    /// In add-on mode, reports the pods as `mesh-cluster` does. A failure shows as missing traffic.
    fn report(&self, actual: &Actual) {
        if self.plan.is_add_on(self.number()) {
            let _ = self.host.report_external(actual.pods.values().map(|(pod, _)| pod));
        }
    }

    /// Returns the pod and its mesh addresses.
    fn create_external(&self, actual: &mut Actual, name: &str) -> Result<(Pod, Vec<IpAddr>)> {
        let is_used = |index: &u8| {
            actual.pods.values().any(|(pod, _)| pod.addresses()[0].to_string().ends_with(&format!(".{index}")))
        };
        actual.created = (actual.created + 1..u8::MAX).chain(1..).find(|index| !is_used(index)).unwrap_or_default();
        let pod = self.host.external_pod(name, actual.created)?;
        let reported = self.host.report_external(actual.pods.values().map(|(pod, _)| pod).chain([&pod]));
        match reported.and_then(|()| self.host.leased_to(&pod)) {
            Ok(addresses) => Ok((pod, addresses)),
            Err(error) => meshwork_sys::netns::remove(pod.namespace().name()).map_err(Into::into).and(Err(error)),
        }
    }

    fn create(&self, actual: &mut Actual, name: String, role: Role) -> Result<()> {
        let padding = (0..self.plan.extra_labels)
            .map(|it| json!({ "key": format!("{it:063}"), "value": format!("{name:0<63}") }));
        let labels = Vec::from_iter(padding.chain([json!({ "key": "app", "value": role.label() })]));
        let mut args = json!({ "labels": labels });
        if role == Role::Pooled {
            args["pool"] = json!(POOL);
        }
        if self.plan.has(Feature::FloatingAddress) && HUBS.contains(&self.number()) && name == self.main_pod() {
            args["floating"] = json!([FLOATING]);
        }
        let (sandbox, started) = (format!("{name}-{}", actual.boots), self.recorder.now());
        let pod = if self.plan.is_add_on(self.number()) {
            self.create_external(actual, &sandbox)
        } else {
            let cni = self.host.cni().with_args(json!({ "cni": args }));
            Pod::attach(self.lab.name(), self.host.number(), &sandbox, cni).map(|pod| {
                let addresses = pod.addresses().to_vec();
                (pod, addresses)
            })
        };
        let attempt =
            Attempt { time: started..self.recorder.now(), error: pod.as_ref().err().map(ToString::to_string) };
        self.recorder.history().creations.entry((self.number(), sandbox.clone())).or_default().push(attempt);
        let Ok((pod, addresses)) = pod else {
            actual.terminating.insert(sandbox, None);
            return Ok(());
        };
        actual.terminating.remove(&sandbox);
        let endpoint = self.endpoint(sandbox, role, addresses);
        self.recorder.log(format_args!("{endpoint} runs with {:?}", endpoint.addresses));
        let workload = Workload::start(self.plan, self.recorder, pod.namespace(), endpoint)?;
        workload.record_addresses(addresses_in(pod.namespace())?);
        actual.pods.insert(name, (pod, workload));
        Ok(())
    }

    fn update_offers(&self, pod: &Pod, workload: &Workload, wanted: &Wanted) -> Result<()> {
        if workload.offers(Method::Floating) != wanted.holds_floating {
            let operation = if wanted.holds_floating { "add" } else { "delete" };
            sh(pod.namespace(), &format!("ip address {operation} {FLOATING}/32 dev eth0"))?;
            workload.set_offered(Method::Floating, wanted.holds_floating);
        }
        if self.lacks_export(workload) {
            let addresses = pod.addresses().iter().filter(|address| self.plan.pods.contains(**address));
            let addresses = String::from_iter(addresses.map(|address| format!(" --address {address}")));
            let command = format!("service export {}.lab {PORT}{addresses}", super::workload::service_of(pod.name()));
            workload.set_offered(Method::Service, self.host.meshctl(&Vec::from_iter(command.split(' '))).is_ok());
        }
        Ok(())
    }

    fn lacks_export(&self, main: &Workload) -> bool {
        self.plan.has(Feature::Exports) && !main.offers(Method::Service)
    }

    /// What [`Self::reconcile`] has yet to achieve.
    pub(super) fn pending(&self) -> Option<String> {
        let (actual, wanted) = (lock(&self.actual), self.want(|wanted| wanted.clone()));
        let (running, terminating) = (actual.pods.keys(), actual.terminating.keys());
        if !running.clone().eq(wanted.pods.keys()) || terminating.len() > 0 {
            let history = self.recorder.history();
            let calls = terminating.clone().filter_map(|name| history.creations.get(&(self.number(), name.clone())));
            let errors = Vec::from_iter(calls.filter_map(|calls| calls.last()?.error.as_ref()));
            let wanted = wanted.pods.keys();
            return Some(format!(
                "pods {running:?} run, {wanted:?} should, and {terminating:?} await deletion: {errors:?}"
            ));
        }
        let (_, main) = actual.pods.get(&self.main_pod())?;
        let is_pending = self.lacks_export(main) || main.offers(Method::Floating) != wanted.holds_floating;
        is_pending.then(|| "its service is not exported, or its floating address is not moved".to_owned())
    }

    /// Records the addresses that the pods have now.
    pub(super) fn inspect(&self) -> Result<()> {
        for (pod, workload) in lock(&self.actual).pods.values() {
            workload.record_addresses(addresses_in(pod.namespace())?);
        }
        Ok(())
    }

    /// The namespace and the addresses of the host's permanent pod, if that runs.
    pub(super) fn main(&self) -> Option<(Namespace, Vec<IpAddr>)> {
        lock(&self.actual)
            .pods
            .get(&self.main_pod())
            .map(|(pod, _)| (pod.namespace().clone(), pod.addresses().to_vec()))
    }
}
