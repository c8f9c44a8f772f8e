//! After each random change on a real API server, the kernel's rules converge to a ruleset compiled from scratch. The
//! objects come from the policy conformance tests.

#[allow(dead_code, unused_imports, unreachable_pub, reason = "only the objects and random policies are used")]
#[path = "../../../../npc/tests/truth/specification/cases/mod.rs"]
mod cases;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use meshwork_api::model::Leases;
use meshwork_api::policy::{MeshPods, NodePods};
use meshwork_lab::faults::seed;
use meshwork_lab::random::Random;
use meshwork_lab::{Host, Lab, Namespace, Progress, eventually, figure};
use meshwork_npc::ruleset::Ruleset;
use meshwork_npc::script::whole;
use meshwork_npc::{MeshNode, PodName, Source, Sources, compile, manifest};
use meshwork_sys::netns;
use meshwork_sys::nft;
use serde_json::{Value, json};

use crate::server::ApiServer;
use cases::{random_policies, world};

/// Changes in a full run, and by default.
const CHANGES: u64 = 1000;
const DEFAULT_CHANGES: u64 = 50;

/// Both kinds of policies.
const POLICY: [&str; 2] = ["networking.k8s.io/v1", "NetworkPolicy"];
const CLUSTER_POLICY: [&str; 2] = ["policy.networking.k8s.io/v1alpha2", "ClusterNetworkPolicy"];

/// The maximum number of policies.
const POLICIES: u64 = 12;

/// Includes the backoff of the controller's watches after the API server restarts.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn incremental_updates_match_a_ruleset_compiled_from_scratch() {
    let lab = Lab::build("policyapi").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let mut api = ApiServer::start(host.namespace(), &host.directory());
    api.apply(&kind_of_cluster_policies()).unwrap();
    api.wait_for_kind(&like(CLUSTER_POLICY));
    let objects: Vec<Value> = world().into_iter().map(complete).collect();
    objects.iter().for_each(|object| api.apply(object).unwrap());
    let pods: Vec<&Value> = objects.iter().filter(|object| object["kind"] == "Pod").collect();
    pods.iter().for_each(|pod| attach(host, &pod["metadata"]));

    let config = api.kubeconfig();
    let _controller = host.start_policy_controller(&["--kubeconfig", config.to_str().unwrap()]).unwrap();
    let scratch = namespace(host, "scratch");
    let seed = seed().unwrap();
    println!("MESHWORK_SEED={seed}");
    let (mut random, mut applied, mut seen) = (Random::new(seed), BTreeMap::new(), BTreeSet::new());
    let (changes, mut refused, mut slowest) = (changes(), 0, Duration::ZERO);
    for number in 0..changes {
        let accepted = change(&api, &objects, &mut random, &mut applied);
        refused += u64::from(!accepted);
        let (started_at, wanted) = (Instant::now(), from_scratch(&scratch, host, &api, &objects));
        eventually(TIMEOUT, "rules as from scratch", || {
            let matches = host.namespace().policy_rules().is_ok_and(|rules| rules == wanted);
            Ok(if matches { Progress::Done(()) } else { Progress::Missing(format!("change {number}, of {applied:?}")) })
        })
        .unwrap();
        slowest = slowest.max(started_at.elapsed());
        if number == changes / 2 {
            api.stop();
            assert_eq!(host.namespace().policy_rules().unwrap(), wanted, "the rules stay while no API server answers");
            api.resume();
        }
        seen.insert(wanted);
    }
    assert!(seen.len() as u64 > changes / 4, "{} different rulesets", seen.len());
    figure(format_args!(
        "{changes} changes ({refused} refused by the API server), {} different rulesets, each as from scratch; the slowest \
         comparison took {slowest:.2?}",
        seen.len()
    ));
}

fn like([version, kind]: [&str; 2]) -> Value {
    json!({ "apiVersion": version, "kind": kind })
}

/// Scaled by `MESHWORK_SCHEDULES`, where 2000 is a full run.
fn changes() -> u64 {
    let share = std::env::var("MESHWORK_SCHEDULES").ok().and_then(|share| share.parse::<u64>().ok());
    share.map_or(DEFAULT_CHANGES, |share| (CHANGES * share / 2000).max(10))
}

/// Makes one random change to policies or labels. Returns false if the server rejects it.
fn change(api: &ApiServer, objects: &[Value], random: &mut Random, applied: &mut BTreeMap<u64, Value>) -> bool {
    let slot = random.below(POLICIES);
    let before = applied.remove(&slot);
    match random.below(10) {
        0..=5 => {
            let mut next = |below: u32| u32::try_from(random.below(below.into())).unwrap();
            let mut policy = random_policies(&mut next).remove(0);
            policy["metadata"]["name"] = format!("p{slot}").into();
            before.iter().for_each(|before| api.delete(before));
            let accepted = api.apply(&policy).is_ok();
            if accepted {
                applied.insert(slot, policy);
            }
            accepted
        }
        6 | 7 => {
            before.iter().for_each(|before| api.delete(before));
            true
        }
        kind => {
            applied.extend(before.map(|before| (slot, before)));
            let (kind, label) = if kind == 8 { ("Pod", "pod") } else { ("Namespace", "ns") };
            let alike: Vec<&Value> = objects.iter().filter(|object| object["kind"] == kind).collect();
            let mut object = (*random.one_of(&alike).unwrap()).clone();
            object["metadata"]["labels"][label] = (*random.one_of(&["a", "b", "c", "x", "y", "z"]).unwrap()).into();
            api.apply(&object).is_ok()
        }
    }
}

/// Installs a freshly compiled ruleset in a separate namespace and lists it.
fn from_scratch(place: &Namespace, host: &Host, api: &ApiServer, objects: &[Value]) -> Vec<String> {
    let ruleset = ruleset(host, api, objects);
    place.run(|| nft::apply(&whole(&ruleset))).unwrap().unwrap();
    place.policy_rules().unwrap()
}

/// Compiles the current state of the API server and the mesh.
fn ruleset(host: &Host, api: &ApiServer, objects: &[Value]) -> Ruleset {
    let mut sources = Sources::default();
    let policies = [POLICY, CLUSTER_POLICY].map(like);
    let kinds: BTreeMap<String, &Value> =
        objects.iter().chain(&policies).map(|object| (object["kind"].to_string(), object)).collect();
    for object in kinds.values().flat_map(|like| api.all_like(like)).flat_map(manifest::read).flatten() {
        sources.put(Source::Cluster, object);
    }
    let mesh: MeshPods = host.get("/v1/pods/mesh").unwrap();
    let node = |reported: &NodePods| (reported.node.id.to_string(), MeshNode::told(reported, &reported.node.nickname));
    sources.put_mesh_nodes(mesh.nodes.iter().map(node));
    let leases: Leases = host.get("/v1/pods").unwrap();
    let links =
        leases.leases.iter().map(|lease| (lease.host_interface.clone(), PodName::told(&lease.pod, &lease.sandbox)));
    compile(sources.world(), &links.collect())
}

/// Creates a namespace that is removed with the lab.
fn namespace(host: &Host, name: &str) -> Namespace {
    netns::create(host.sandbox(name).netns.file_name().unwrap().to_str().unwrap()).unwrap();
    host.pod_namespace(name).unwrap()
}

fn attach(host: &Host, pod: &Value) {
    let (namespace, name) = (pod["namespace"].as_str().unwrap(), pod["name"].as_str().unwrap());
    let path = self::namespace(host, &format!("{namespace}{name}")).path();
    host.meshctl(&["attach", path.to_str().unwrap(), "--namespace", namespace, "--pod", name]).unwrap();
}

/// Adds the image names that the API requires.
fn complete(mut object: Value) -> Value {
    for list in ["/spec/containers", "/spec/initContainers"] {
        for container in object.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            container["image"] = "none".into();
        }
    }
    object
}

/// A CRD without a schema, so that validation is left to the controller.
fn kind_of_cluster_policies() -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": "clusternetworkpolicies.policy.networking.k8s.io",
            "annotations": { "api-approved.kubernetes.io": "unapproved, for tests" },
        },
        "spec": {
            "group": "policy.networking.k8s.io",
            "scope": "Cluster",
            "names": { "plural": "clusternetworkpolicies", "singular": "clusternetworkpolicy", "kind": "ClusterNetworkPolicy" },
            "versions": [{
                "name": "v1alpha2",
                "served": true,
                "storage": true,
                "schema": { "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } },
            }],
        },
    })
}
