//! Service exports from a real API server, by annotation and by the Multi-Cluster Services API. The upstream CRDs
//! validate the objects that we write.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use meshwork_api::service::{Services, SharedService};
use meshwork_api::service_proxy::ServicesReport;
use meshwork_lab::{Binaries, Host, Lab, Progress, Running, eventually, took_within};
use serde_json::{Value, json};

use crate::server::{ApiServer, WITHOUT_ACCOUNTS};
use crate::tools;

const VERSION: &str = "multicluster.x-k8s.io/v1beta1";

const TIMEOUT: Duration = Duration::from_secs(60);
/// The target for an endpoint change to reach another node.
const PROPAGATION_TARGET: Duration = Duration::from_secs(2);

#[test]
fn each_node_publishes_its_endpoints_and_the_leader_writes_status() {
    let lab = Lab::build("exports").unwrap().hosts(2).without_daemons().unwrap();
    let mut api = api_server(lab.host(1));
    let _programs: Vec<Running> = lab.hosts().iter().map(|host| start_node(host, &api)).collect();
    lab.wait_until_ready(TIMEOUT).unwrap();
    let [one, other] = [1, 2].map(|number| lab.host(number));

    api.apply(&service("web", "true")).unwrap();
    let pods = [(one, "a"), (other, "b"), (other, "c")].map(|(host, name)| host.pod(name).unwrap());
    let [a, b, c] = pods.each_ref().map(|pod| pod.ipv4().unwrap().to_string());
    api.apply(&slice(&[(&a, "h1"), (&b, "h2")])).unwrap();
    [one, other].iter().for_each(|host| wait_for(host, "web", &[(&a, "h1"), (&b, "h2")]));
    let started_at = Instant::now();
    api.apply(&slice(&[(&c, "h2")])).unwrap();
    wait_for(one, "web", &[(&c, "h2")]);
    took_within("another node knew of a change of endpoints", started_at.elapsed(), PROPAGATION_TARGET);

    exports_get_conditions(&api, one);
    imports_follow(&api, one, &c);
    an_annotation_spreads_the_service(&api, other);

    let flags = flags(one, &api);
    api.stop();
    one.kill().unwrap();
    one.start_with(&flags.each_ref().map(String::as_str)).unwrap();
    lab.wait_until_ready(TIMEOUT).unwrap();
    [one, other].iter().for_each(|host| wait_for(host, "web", &[(&c, "h2")]));
    api.resume();
    api.apply(&service("web", "false")).unwrap();
    [one, other].iter().for_each(|host| wait_until_gone(host, "web"));
}

/// ServiceExport objects work once their CRD is installed.
fn exports_get_conditions(api: &ApiServer, host: &Host) {
    define(api);
    let export = |name: &str| json!({ "apiVersion": VERSION, "kind": "ServiceExport", "metadata": { "name": name, "namespace": "default" } });
    api.wait_for_kind(&export("db"));
    ["db", "absent"].iter().for_each(|name| api.apply(&export(name)).unwrap());
    api.apply(&service("db", "false")).unwrap();
    wait_for(host, "db", &[]);
    for (name, reasons) in [("db", &["Valid", "Exported", "NoConflicts"][..]), ("absent", &["NoService"])] {
        eventually(TIMEOUT, "conditions of an export", || {
            let exports = api.all_like(&export(name));
            let found = exports.iter().find(|export| export["metadata"]["name"] == name).unwrap();
            let conditions = found["status"]["conditions"].as_array().cloned().unwrap_or_default();
            let message: Vec<_> = conditions.iter().map(|one| one["reason"].as_str().unwrap_or_default()).collect();
            Ok(if message == reasons { Progress::Done(()) } else { Progress::Missing(format!("{name}: {message:?}")) })
        })
        .unwrap();
    }
    api.delete(&export("db"));
    wait_until_gone(host, "db");
}

/// ServiceImports and EndpointSlices mirror the exports, in namespaces that exist.
fn imports_follow(api: &ApiServer, host: &Host, address: &str) {
    let like = json!({ "apiVersion": VERSION, "kind": "ServiceImport" });
    eventually(TIMEOUT, "an import with its endpoints", || {
        let imports = api.all_like(&like);
        let slices = api.all_like(&json!({ "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice" }));
        let of_web = |slice: &&Value| slice["metadata"]["labels"]["multicluster.kubernetes.io/service-name"] == "web";
        let addresses: Vec<_> =
            slices.iter().filter(of_web).map(|slice| slice["endpoints"][0]["addresses"][0].clone()).collect();
        let is_there = matches!(&imports[..], [import] if import["metadata"]["name"] == "web")
            && imports[0]["status"]["clusters"][0]["cluster"] == "east"
            && addresses == [address];
        Ok(if is_there {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{imports:?} {addresses:?} {}", host.log_tail()))
        })
    })
    .unwrap();
}

fn an_annotation_spreads_the_service(api: &ApiServer, host: &Host) {
    let metadata = json!({ "name": "web", "namespace": "default", "annotations": { "meshwork/spread": "true" } });
    let export = json!({ "apiVersion": VERSION, "kind": "ServiceExport", "metadata": metadata });
    api.apply(&export).unwrap();
    eventually(TIMEOUT, "a spread service", || {
        let properties = host.get::<ServicesReport>("/v1/services")?.properties;
        let is_spread = properties.iter().any(|(key, properties)| key.name == "web" && properties.spread);
        Ok(if is_spread { Progress::Done(()) } else { Progress::Missing(format!("{properties:?}")) })
    })
    .unwrap();
    api.delete(&export);
}

/// Starts an API server with a Node for each host.
fn api_server(host: &Host) -> ApiServer {
    host.exec(["ip", "link", "set", "lo", "up"]).unwrap();
    let address = host.underlay()[0].to_string();
    let api = ApiServer::start_at(host.namespace(), &host.directory(), &address, &[WITHOUT_ACCOUNTS.to_owned()], "");
    ["h1", "h2"].iter().for_each(|name| api.apply(&node(name)).unwrap());
    api
}

fn node(name: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name } })
}

/// The daemon's flags for a Node.
fn flags(host: &Host, api: &ApiServer) -> [String; 2] {
    let name = host.number().to_string();
    let node = api.all_like(&node(&name)).into_iter().find(|node| node["metadata"]["name"] == *name).unwrap();
    [format!("--node-uid={}", node["metadata"]["uid"].as_str().unwrap()), "--cluster=east".to_owned()]
}

/// Starts a Node's daemon and `mesh-cluster`.
fn start_node(host: &Host, api: &ApiServer) -> Running {
    let name = host.number().to_string();
    host.start_with(&flags(host, api).each_ref().map(String::as_str)).unwrap();
    let folder = host.directory();
    let config = api.kubeconfig_in(&folder, "lab");
    let program = Binaries::find().unwrap().mesh_cluster;
    let words = [("--node", name), ("--socket", host.socket().display().to_string())];
    let folders = ["--plugins", "--networks"].map(|flag| (flag, folder.join("cni").display().to_string()));
    let words = words.into_iter().chain(folders).flat_map(|(flag, value)| [flag.to_owned(), value]);
    let line = [program.display().to_string(), format!("--kubeconfig={}", config.display()), "follow".to_owned()];
    let line = line.into_iter().chain(["--imports".to_owned()]).chain(words);
    host.namespace().spawn(line, &folder.join("mesh-cluster.log")).unwrap()
}

fn service(name: &str, exported: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name, "namespace": "default", "annotations": { "meshwork/export": exported } },
        "spec": { "ports": [{ "port": 80, "protocol": "TCP" }] },
    })
}

/// Endpoints of `web`, with their nodes.
fn slice(endpoints: &[(&str, &str)]) -> Value {
    let endpoints = endpoints.iter().map(|(address, node)| json!({ "addresses": [address], "nodeName": node }));
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": { "name": "web-1", "namespace": "default", "labels": { "kubernetes.io/service-name": "web" } },
        "addressType": "IPv4",
        "ports": [{ "name": "", "port": 8080, "protocol": "TCP" }],
        "endpoints": endpoints.collect::<Vec<_>>(),
    })
}

/// Installs the upstream CRDs without two fields that their earlier releases lack. `make conformance` uses them unchanged.
fn define(api: &ApiServer) {
    let definitions = tools::share("kubernetes", "mcs-api");
    for plural in ["serviceexports", "serviceimports"] {
        let file = format!("multicluster.x-k8s.io_{plural}.yaml");
        let text = fs::read_to_string(definitions.join(file)).unwrap();
        let text = text.replace(" ipFamilies:", " unusedList:").replace(" endpointSliceObjects:", " unusedText:");
        api.apply_definition(&format!("{plural}.multicluster.x-k8s.io"), &text).unwrap();
    }
}

fn shared(host: &Host, name: &str) -> Option<SharedService> {
    host.get::<Services>("/v1/services").unwrap().services.into_iter().find(|service| service.name == name)
}

/// Waits until a host knows these endpoints, with their nodes.
fn wait_for(host: &Host, name: &str, wanted: &[(&str, &str)]) {
    let wanted: BTreeSet<_> =
        wanted.iter().map(|(address, node)| ((*address).to_owned(), (*node).to_owned())).collect();
    eventually(TIMEOUT, "endpoints of a shared Service", || {
        let known = shared(host, name).map(|service| {
            service
                .endpoints
                .iter()
                .map(|one| (one.addresses[0].to_string(), one.node.clone()))
                .collect::<BTreeSet<_>>()
        });
        Ok(if known.as_ref() == Some(&wanted) {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{name} on {}: {known:?} instead of {wanted:?}", host.number()))
        })
    })
    .unwrap();
}

fn wait_until_gone(host: &Host, name: &str) {
    eventually(TIMEOUT, "a Service to be shared no more", || {
        Ok(shared(host, name).map_or(Progress::Done(()), |service| Progress::Missing(format!("{service:?}"))))
    })
    .unwrap();
}
