//! Passes the annotations of Namespaces and of this node's Pods to the CNI plugin, which interprets them.
//!
//! The [files](meshwork_api::annotations) outlive this process, so pods start while it or the API server is down.
//!
//! - [`directory`]: writes the files
//! - [`kept`]: stores the addresses that StatefulSet pods keep, in a [`ledger`]
//! - [`reserved`]: tracks the addresses that Namespaces reserve

mod directory;
mod kept;
mod ledger;
mod reserved;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use kube::Api;
use meshwork_api::annotations::{
    self, ACCESS, Annotations, KEEP_IP, KEPT, KEPT_ADDRESSES, KeptAddress, NAMESPACES, NamespaceAccess, OWNERS,
    POD_NAMES, PODS, PREFIX, RESERVED, RESERVED_IPS, SETTINGS,
};
use meshwork_api::client::Client as Daemon;
use meshwork_kubernetes::{Churn, Connection, DiskCache, Mirror, Monitor, ObjectKey, Watch, WatchEvent};
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use self::directory::Directory;
use self::ledger::{Ledger, is_replica};
use self::reserved::Reserved;
use crate::external_pods::PodReporter;
use crate::flags::{ACCESS_VARIABLE, FollowArgs};
use crate::objects::keeper::{self, Feed};
use crate::overflows::Overflows;
use crate::room::usage::{self, Usage};

const POD_FIELDS: &[&str] = &[
    "metadata.uid",
    "metadata.annotations",
    "metadata.deletionTimestamp",
    "metadata.ownerReferences",
    "spec.hostNetwork",
    "status.phase",
    "status.podIPs",
];

/// On a mirror Pod, the UID under which the kubelet runs the static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";

/// Also the time for which a write may fail before it is reported.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A Pod of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LocalPod {
    uid: String,
    keeps_address: bool,
    /// The UID of its StatefulSet.
    owner: Option<String>,
    /// Its IPv4 address, unless it is terminating or has ended, when another pod may have it.
    address: Option<Ipv4Addr>,
}

/// The watched objects and their files.
struct State {
    pods: BTreeMap<ObjectKey, LocalPod>,
    /// `None` before the first list.
    ledger: Option<Ledger>,
    /// Whether this process has seen the ledger in use, and will therefore restore it after an emptying.
    restores_ledger: bool,
    reserved: Reserved,
    owner_files: Directory,
    namespace_files: Directory,
    pod_files: Directory,
    name_files: Directory,
    kept_files: Directory,
}

/// What the tasks of this module share. They all run in one future.
struct Shared {
    state: RefCell<State>,
    files_changed: Notify,
    /// Signals a change to a local Pod that keeps its address, or to its entry in the ledger.
    kept_changed: Notify,
    overflows: Overflows,
}

/// Warns if tenants are unrestricted although no operator has chosen that.
pub(crate) fn access_warning(socket: &Path) -> Option<String> {
    let file = std::fs::read(annotations::directory(socket).join(SETTINGS).join(ACCESS)).ok()?;
    (serde_json::from_slice::<NamespaceAccess>(&file).ok()? == NamespaceAccess::OpenSinceUpgrade).then(|| {
        format!(
            "pods of any Namespace can enter isolated pools and take unreserved fixed addresses, as in the release that installed \
             this cluster; annotate the Namespaces that need them with meshwork/allowed-pools and {RESERVED_IPS}, set \
             {ACCESS_VARIABLE} in the ConfigMap meshwork to `restricted` (or to `open` to accept this), and restart the DaemonSet"
        )
    })
}

/// What this module reports, and what other tasks need from its watches.
#[derive(Default)]
pub(crate) struct Outputs {
    /// Why the files cannot be written.
    pub(crate) fault: watch::Sender<Option<String>>,
    /// Why pods that keep their address cannot start.
    pub(crate) ledger_fault: watch::Sender<Option<String>>,
    pub(crate) overflows: Overflows,
    pub(crate) ledger: Feed,
    pub(crate) usage: watch::Sender<Usage>,
}

/// Never returns.
pub(crate) async fn run(
    connection: &Connection,
    monitor: &Monitor,
    args: &FollowArgs,
    daemon: Daemon,
    Outputs { fault, ledger_fault, overflows, ledger: feed, usage }: Outputs,
) {
    let (client, root) = (&connection.client, annotations::directory(&args.socket));
    let [owner_files, namespace_files, pod_files, name_files, kept_files] =
        [OWNERS, NAMESPACES, PODS, POD_NAMES, KEPT].map(|kind| Directory::new(root.join(kind)));
    let (pods, ledger, restores_ledger, reserved) = Default::default();
    let state = RefCell::new(State {
        pods,
        ledger,
        restores_ledger,
        reserved,
        owner_files,
        namespace_files,
        pod_files,
        name_files,
        kept_files,
    });
    let shared = Shared { state, files_changed: Notify::new(), kept_changed: Notify::new(), overflows };

    let external = PodReporter::new(args.add_on);
    let mut namespaces = Mirror::new(monitor, args.cache_dir.clone().map(|path| DiskCache::new(path, connection)));
    let all = Watch::new(Api::<Namespace>::all(client.clone()))
        .fields(&[&["metadata.annotations"], external.fields()].concat());
    namespaces.add(all, Churn::Low, |event| {
        external.on_namespace(&event);
        shared.on_namespace(event)
    });
    let pods = Watch::new(Api::<Pod>::all(client.clone()))
        .fields(&[POD_FIELDS, usage::POD_FIELDS, external.fields()].concat())
        .monitored(monitor);
    let pods = pods.field_selector(&format!("spec.nodeName={}", args.place.node));
    let config_maps = Api::<ConfigMap>::namespaced(client.clone(), &args.place.namespace);
    let ledger = Watch::new(config_maps.clone()).fields(keeper::FIELDS).object(KEPT_ADDRESSES).monitored(monitor);
    let on_pod = |event: WatchEvent<Value>| {
        usage.send_modify(|usage| usage.apply(&event, &args.place.namespace));
        external.on_pod(&event);
        shared.on_pod(event)
    };
    let on_ledger = |event: WatchEvent<Value>| {
        feed.update(&event);
        shared.on_ledger(event)
    };
    tokio::select! {
        () = namespaces.run() => {}
        () = pods.run(on_pod) => {}
        () = ledger.run(on_ledger) => {}
        () = external.run(daemon.clone()) => {}
        () = write_files(&shared, fault) => {}
        () = kept::assign(&shared, &config_maps, ledger_fault) => {}
        () = kept::reserve(&shared, daemon.clone()) => {}
        () = kept::release(&shared, &config_maps, daemon) => {}
    }
}

async fn write_files(shared: &Shared, fault: watch::Sender<Option<String>>) {
    let flush = || {
        let State { owner_files, namespace_files, pod_files, name_files, kept_files, .. } =
            &mut *shared.state.borrow_mut();
        [owner_files, namespace_files, pod_files, name_files, kept_files]
            .map(Directory::flush)
            .into_iter()
            .find_map(Result::err)
    };
    loop {
        let mut error = flush();
        if error.is_some() {
            sleep(RETRY_INTERVAL).await;
            error = flush();
        }
        let message = error.map(|error| {
            format!("cannot pass annotations to the CNI plugin: {error}; make the directory writable or free space")
        });
        if fault.send_replace(message.clone()) != message
            && let Some(message) = &message
        {
            tracing::error!("{message}");
        }
        let wait = if message.is_some() { RETRY_INTERVAL } else { Duration::MAX };
        let _ = timeout(wait, shared.files_changed.notified()).await;
    }
}

impl Shared {
    fn on_namespace(&self, event: WatchEvent<Value>) -> ControlFlow<()> {
        let State { namespace_files: files, owner_files, reserved, .. } = &mut *self.state.borrow_mut();
        let has_changed = match event {
            WatchEvent::Put(namespace) => {
                let name = ObjectKey::of_json(&namespace).name;
                files.put(&name, file_of(&namespace));
                reserved.set(&name, namespace["metadata"]["annotations"][RESERVED_IPS].as_str().unwrap_or_default())
            }
            WatchEvent::Gone(key) => {
                files.remove(&key.name);
                reserved.set(&key.name, "")
            }
            WatchEvent::Listed => {
                files.remove_unknown();
                reserved.mark_listed();
                true
            }
        };
        if let Some(owners) = reserved.owners().filter(|_| has_changed) {
            owner_files.put(RESERVED, serde_json::json!(owners).to_string().into_bytes());
        }
        self.files_changed.notify_one();
        ControlFlow::Continue(())
    }

    fn on_pod(&self, event: WatchEvent<Value>) -> ControlFlow<()> {
        let State { pods, pod_files, name_files, kept_files, .. } = &mut *self.state.borrow_mut();
        let (before, now) = match event {
            WatchEvent::Put(object) => {
                let Some(pod) = LocalPod::read(&object) else { return ControlFlow::Continue(()) };
                pod_files.put(&pod.uid, file_of(&object));
                let key = ObjectKey::of_json(&object);
                let name = format!("{}/{}", key.namespace.as_deref().unwrap_or_default(), key.name);
                name_files.put(&pod.uid, Value::String(name).to_string().into_bytes());
                (pods.insert(key, pod.clone()), Some(pod))
            }
            WatchEvent::Gone(key) => (pods.remove(&key), None),
            WatchEvent::Listed => {
                pod_files.remove_unknown();
                name_files.remove_unknown();
                kept_files.remove_stale(|uid| pods.values().any(|pod| pod.uid == uid));
                (None, None)
            }
        };
        if before != now && [&before, &now].into_iter().flatten().any(|pod| pod.keeps_address) {
            self.kept_changed.notify_one();
        }
        if let Some(gone) = before.filter(|before| now.is_none_or(|now| now.uid != before.uid)) {
            pod_files.remove(&gone.uid);
            name_files.remove(&gone.uid);
            kept_files.remove(&gone.uid);
        }
        self.files_changed.notify_one();
        ControlFlow::Continue(())
    }

    fn on_ledger(&self, event: WatchEvent<Value>) -> ControlFlow<()> {
        let State { pods, ledger, restores_ledger, owner_files, .. } = &mut *self.state.borrow_mut();
        let local_entries = |ledger: &Ledger| -> Vec<KeptAddress> {
            let keeping = pods.iter().filter(|(_, pod)| pod.keeps_address);
            keeping.map(|(key, pod)| ledger.lookup(key, pod.owner.as_deref())).collect()
        };
        // A list may skip a version that was read from the server.
        let previous = ledger.clone();
        let (before, is_list) = (ledger.as_ref().map(local_entries), matches!(event, WatchEvent::Listed));
        match event {
            WatchEvent::Put(object) => *ledger = Some(Ledger::new(strings(&object["data"]))),
            WatchEvent::Gone(_) => *ledger = Some(Ledger::default()),
            WatchEvent::Listed => _ = ledger.get_or_insert_default(),
        }
        *restores_ledger |= ledger.as_ref().is_some_and(Ledger::is_in_use);
        // The addresses stay their namespaces' and stay reserved until then.
        if *restores_ledger && !ledger.as_ref().is_some_and(Ledger::is_in_use) {
            *ledger = previous;
        }
        owner_files.put(KEPT, serde_json::json!(ledger.get_or_insert_default().owners()).to_string().into_bytes());
        self.files_changed.notify_one();
        // Each signal costs a request for the whole ledger, and every node sees every change.
        if is_list || ledger.as_ref().map(local_entries) != before {
            self.kept_changed.notify_one();
        }
        ControlFlow::Continue(())
    }
}

impl LocalPod {
    fn read(pod: &Value) -> Option<Self> {
        let metadata = &pod["metadata"];
        // Anyone can write the annotation. A hash is a safe file name, and never equals the UUID of another Pod.
        let is_hash = |text: &&str| (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let uid = metadata["annotations"][MIRROR].as_str().filter(is_hash).or(metadata["uid"].as_str())?;
        let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        let owner = owners.find(|owner| owner["kind"] == "StatefulSet" && owner["apiVersion"] == "apps/v1");
        let owner = owner.and_then(|owner| {
            let (name, set, uid) = (metadata["name"].as_str()?, owner["name"].as_str()?, owner["uid"].as_str()?);
            is_replica(name, set, uid).then_some(uid)
        });
        let has_ended = matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let mut addresses = pod["status"]["podIPs"].as_array().into_iter().flatten();
        let address = addresses.find_map(|item| item["ip"].as_str()?.parse().ok());
        let is_marked = metadata["annotations"][KEEP_IP].as_str().and_then(annotations::parse_bool) == Some(true);
        Some(Self {
            uid: uid.to_owned(),
            keeps_address: is_marked && pod["spec"]["hostNetwork"] != true,
            owner: owner.map(str::to_owned),
            address: address.filter(|_| metadata["deletionTimestamp"].is_null() && !has_ended),
        })
    }
}

/// Most files are empty, and then take no page of memory.
fn file_of(object: &Value) -> Vec<u8> {
    let mut ours: Annotations = strings(&object["metadata"]["annotations"]);
    ours.retain(|key, _| key.starts_with(PREFIX));
    if ours.is_empty() { Vec::new() } else { serde_json::json!(ours).to_string().into_bytes() }
}

fn strings(map: &Value) -> BTreeMap<String, String> {
    let entries = map.as_object().into_iter().flatten();
    entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}
