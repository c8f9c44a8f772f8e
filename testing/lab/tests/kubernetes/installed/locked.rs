//! The chart's `trust.enabled`, with a host behind NAT.

use std::time::{Duration, Instant};

use meshwork_api::model::Status;
use meshwork_api::trust::{Claims, TrustMode, TrustReport};
use meshwork_lab::{Host, Lab, Nat, Progress, eventually, took, took_within};
use meshwork_sys::netns;
use meshwork_wire::PeerId;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::cross_cloud::{can_ping, stored_secret};
use super::resilience::{declare_lab_pods, owned};
use super::two_clusters::pod_on;
use super::upgrades::under_traffic;
use super::{TIMEOUT, service, web};
use crate::joiner::join_with_token;
use crate::tools;

const WORKER: u16 = 2;
/// Has the control plane's label. It is not the API server's host, so that the test can rebuild it.
const TRUSTED: u16 = 3;
/// Two hosts outside the cluster, of which the first is behind NAT.
const STORES: [u16; 2] = [4, 5];

const LABEL: &str = "node-role.kubernetes.io/control-plane";
const REQUEST: &str = "meshwork/certificate-request";

#[test]
#[ignore = "takes minutes: make test-long"]
fn one_value_locks_a_running_cluster_and_certificates_follow_its_nodes() {
    let lab = Lab::build("locked").unwrap().hosts(5).nat(STORES[0], Nat::PortRestricted).without_daemons().unwrap();
    let mut cluster = Cluster::start(&lab, 3);
    cluster.kubectl(&["apply", "-f", tools::share("kubernetes", "mcs-api").to_str().unwrap()]);
    install(&cluster, "imports=true").unwrap();
    cluster.kubectl(&["label", "node", "h3", &format!("{LABEL}=")]);
    cluster.apply(&web());
    cluster.wait_for_answers("app=web", 3);
    let token = workers_token(&cluster);
    for script in WITHDRAWN {
        run_with(&cluster, &token, script).unwrap();
    }

    declare_lab_pods(&cluster);
    under_traffic(&cluster, &lab, "certificates", &|| {
        install(&cluster, "imports=true,trust.enabled=true")?;
        try_wait(&cluster, "enforcement", || is_everywhere(&lab.hosts()[..3], TrustMode::Enforce))
    });
    a_worker_has_no_authority(&cluster, &lab);
    the_issuer_writes_for_the_nodes(&cluster);
    policy_selects_a_certified_site(&cluster, &lab);
    a_deleted_node_is_revoked_and_can_be_added_again(&mut cluster, &lab);
    the_issuers_host_is_rebuilt(&mut cluster, &lab);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_new_cluster_starts_locked_survives_a_lost_key_and_can_be_opened() {
    let lab = Lab::build("newlocked").unwrap().hosts(2).without_daemons().unwrap();
    let cluster = Cluster::start(&lab, 2);
    install(&cluster, "trust.enabled=true").unwrap();
    wait(&cluster, "a warning without a labelled Node", || shown(&cluster, "status").contains("trust.nodeLabel"));
    cluster.kubectl(&["label", "node", "h2", &format!("{LABEL}=")]);
    wait(&cluster, "enforcement", || is_everywhere(lab.hosts(), TrustMode::Enforce));
    wait(&cluster, "an administrator", || published(&cluster, "administrators") == "h2");
    cluster.apply(&web());
    cluster.wait_for_answers("app=web", 2);
    wait_for_traffic(&cluster, 2);

    let lost = published(&cluster, "issuer");
    cluster.kubectl(&["-n", "kube-system", "delete", "secret/meshwork-issuer"]);
    cluster.kubectl(&["-n", "kube-system", "rollout", "restart", "deployment/meshwork-issuer"]);
    wait(&cluster, "the remedy", || shown(&cluster, "status").contains("trust admin add"));
    let new = published(&cluster, "issuer");
    cluster.shell(&[
        format!("kubectl meshwork trust admin add {new}"),
        format!("kubectl meshwork trust admin remove {lost}"),
    ]);
    wait(&cluster, "certificates of the new key", || {
        report(lab.host(1)).nodes.iter().all(|it| it.signer == new.parse().ok())
    });

    cluster.shell(&["kubectl meshwork trust audit".to_owned()]);
    wait(&cluster, "audit mode", || is_everywhere(lab.hosts(), TrustMode::Audit));
    // Helm would delete it.
    cluster.kubectl(&["-n", "kube-system", "delete", "deployment/meshwork-issuer"]);
    install(&cluster, "trust.enabled=false").unwrap();
    cluster.shell(&["h1", "h2"].map(|node| format!("kubectl meshwork --node {node} trust reset")));
    wait_for_traffic(&cluster, 2);
    assert!(is_everywhere(lab.hosts(), TrustMode::Open));
}

/// What a node's ServiceAccount may do only in an open cluster. `node` runs kubectl with its token.
const WITHDRAWN: [&str; 3] = [
    r#"kubectl -n kube-system patch secret meshwork --dry-run=server -o json -p '{"data":{"secret":"AA=="}}' |
        node replace --raw '/api/v1/namespaces/kube-system/secrets/meshwork?dryRun=All' -f -"#,
    r#"node patch configmap meshwork-ring --dry-run=server -p '{"data":{"network":"{}"}}'"#,
    "node delete -n default endpointslice kubernetes --dry-run=server",
];

fn a_worker_has_no_authority(cluster: &Cluster<'_>, lab: &Lab) {
    let token = workers_token(cluster);
    let assert_refused = |credentials: &str, script: &str, reason: &str| {
        let refusal = run_with(cluster, credentials, script).expect_err(script);
        assert!(refusal.contains(reason), "{refusal}");
    };
    run_with(cluster, &token, "node get secret/meshwork configmap/meshwork-trust").unwrap();
    let (read_key, write_root) =
        ("node get secret meshwork-issuer", r#"node patch configmap meshwork-trust -p '{"data":{"x":""}}'"#);
    cluster.kubectl(&["-n", "kube-system", "get", "secret", "meshwork-issuer"]);
    WITHDRAWN.iter().chain(&[read_key, write_root]).for_each(|script| assert_refused(&token, script, "Forbidden"));
    let kubelet = format!("--kubeconfig={}", cluster.api.kubeconfig_in(&lab.host(1).directory(), "h2").display());
    run_with(cluster, &kubelet, "node get node h2").unwrap();
    assert_refused(&kubelet, read_key, "Forbidden");

    // kubectl reads what it patches.
    cluster.kubectl(&["create", "clusterrole", "kubectl", "--verb=get", "--resource=nodes/status"]);
    cluster.kubectl(&[
        "create",
        "clusterrolebinding",
        "kubectl",
        "--clusterrole=kubectl",
        "--serviceaccount=kube-system:meshwork",
    ]);
    let patch = |node: &str, metadata: &Value| {
        format!("node patch node {node} --subresource=status --dry-run=server -p '{}'", json!({ "metadata": metadata }))
    };
    let request = json!({ "annotations": { REQUEST: "{}" } });
    wait(cluster, "a request for its own name", || run_with(cluster, &token, &patch("h2", &request)).is_ok());
    assert_refused(&token, &patch("h3", &request), "the Node that its token names");
    assert_refused(&token, &patch("h2", &json!({ "labels": { LABEL: "" } })), "may not change labels");
    let unbound = cluster.kubectl(&["-n", "kube-system", "create", "token", "meshwork"]);
    assert_refused(&format!("--token={}", unbound.trim()), &patch("h2", &request), "the Node that its token names");

    let claims = claims_of(lab, id_of(lab.host(WORKER))).unwrap();
    assert!(claims.name == "h2" && claims.roles.is_empty(), "{claims}");
    wait(cluster, "an administrator", || published(cluster, "administrators") == "h3");
    // The next steps run both commands without `--node`.
    for command in ["token create", "secret rotate"] {
        let refusal = cluster.try_shell(&format!("kubectl meshwork --node h2 {command}")).unwrap_err();
        assert!(refusal.contains("administrator"), "{refusal}");
    }
}

fn the_issuer_writes_for_the_nodes(cluster: &Cluster<'_>) {
    let before = stored_secret(cluster);
    cluster.shell(&["kubectl meshwork secret rotate --timeout 2m".to_owned()]);
    wait(cluster, "the rotated secret", || stored_secret(cluster) != before);
    cluster.apply(&service());
    cluster.kubectl(&["annotate", "service", "web", "meshwork/export=true"]);
    wait(cluster, "a ServiceImport", || cluster.try_kubectl(&["get", "serviceimport", "web"]).is_ok());
    wait(cluster, "healthy nodes", || {
        cluster.try_shell("kubectl meshwork status").is_ok_and(|text| !text.contains("issuer"))
    });
    println!("{}", cluster.shell(&["kubectl meshwork trust status".to_owned()]));
}

/// The pods of both stores label themselves as store 7, but only one host is certified as that.
fn policy_selects_a_certified_site(cluster: &Cluster<'_>, lab: &Lab) {
    let [(_first, genuine), (_second, other)] =
        [(STORES[0], "store-7"), (STORES[1], "store-8")].map(|(number, site)| {
            let (host, limits) = (lab.host(number), format!("--prefix-length 24 --namespace shop --label site={site}"));
            let token = cluster.shell(&[format!("kubectl meshwork token create {limits}")]);
            // The daemon's mount namespace sees only the pod namespaces that exist when it starts.
            let path = host.sandbox("till").netns;
            netns::create(path.file_name().unwrap().to_str().unwrap()).unwrap();
            let daemon = join_with_token(host, token.trim(), "", &[]).unwrap();
            let label = "--label=certified.meshwork/site=store-7";
            host.meshctl(&["attach", path.to_str().unwrap(), "--namespace=shop", "--pod", site, label]).unwrap();
            (daemon, host.pod_namespace("till").unwrap())
        });
    let (name, addresses) = pod_on(cluster, 1);
    let target = format!("TCP:{}:8080,connect-timeout=2", addresses[0]);
    let reach = || {
        [&genuine, &other].map(|pod| pod.exec(["socat", "-T2", "-u", &target, "-"]).is_ok_and(|it| it.trim() == name))
    };
    wait(cluster, "both stores without a policy", || reach() == [true, true]);
    let from = json!({
        "namespaceSelector": { "matchExpressions": [{ "key": "meshwork/cluster", "operator": "Exists" }] },
        "podSelector": { "matchLabels": { "certified.meshwork/site": "store-7" } },
    });
    cluster.apply(&json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "name": "store" },
        "spec": { "podSelector": {}, "ingress": [{ "from": [from] }] },
    }));
    wait(cluster, "only the certified store, twice in a row", || [reach(), reach()] == [[true, false]; 2]);
    cluster.kubectl(&["delete", "networkpolicy", "store"]);
    wait(cluster, "both stores again", || reach() == [true, true]);
    cluster.shell(&["kubectl meshwork peer revoke h5".to_owned()]);
    wait(cluster, "the end of the revoked store", || reach() == [true, false]);
}

fn a_deleted_node_is_revoked_and_can_be_added_again(cluster: &mut Cluster<'_>, lab: &Lab) {
    let (worker, target) = (lab.host(WORKER), pod_on(cluster, 1).1.swap_remove(0));
    let (before, secret, all) =
        (id_of(worker), stored_secret(cluster), lab.hosts()[..3].iter().map(owned).sum::<u64>());
    wait(cluster, "a path from the worker", || can_ping(worker, &target));
    let started = Instant::now();
    cluster.kubectl(&["delete", "node", "h2"]);
    wait(cluster, "the revocation", || claims_of(lab, before).is_none() && !can_ping(worker, &target));
    took_within("a deleted Node was revoked", started.elapsed(), Duration::from_secs(10));
    assert_eq!(id_of(worker), before, "its daemon still runs");
    assert_eq!(stored_secret(cluster), secret);
    cluster.switch_off(WORKER);
    wait(cluster, "its addresses", || owned(lab.host(1)) + owned(lab.host(TRUSTED)) == all);

    let started = Instant::now();
    cluster.switch_on(WORKER, false);
    cluster.wait_for_answers("app=web", 3);
    wait_for_traffic(cluster, WORKER);
    took("the same disk was added again", started.elapsed());
    assert!(claims_of(lab, id_of(worker)).is_some() && claims_of(lab, before).is_none());
}

/// The Node stays. No other node admits the new daemon, through which the issuer has to spread its certificate.
fn the_issuers_host_is_rebuilt(cluster: &mut Cluster<'_>, lab: &Lab) {
    let (host, started) = (lab.host(TRUSTED), Instant::now());
    let before = id_of(host);
    cluster.switch_off(TRUSTED);
    cluster.switch_on(TRUSTED, true);
    wait(cluster, "the revocation of its predecessor", || claims_of(lab, before).is_none());
    wait(cluster, "its promotion", || report(lab.host(1)).administrators.iter().any(|it| it.id == id_of(host)));
    cluster.wait_for_answers("app=web", 3);
    wait_for_traffic(cluster, TRUSTED);
    took("the issuer's host was rebuilt", started.elapsed());
    assert!(is_everywhere(&lab.hosts()[..3], TrustMode::Enforce));
    assert!(
        report(lab.host(1)).nodes.iter().flat_map(|it| &it.claims).any(|it| it.name == "h4"),
        "the host that it admitted stays"
    );
}

/// With `helm template`, because an API server built with plain Go reports no version.
fn install(cluster: &Cluster<'_>, values: &str) -> Result<String, String> {
    cluster.try_shell(&format!(
        "helm template meshwork deploy/chart --kube-version 1.34 --namespace kube-system --set {values} | kubectl apply -f -
        kubectl -n kube-system rollout status daemonset/meshwork --timeout=170s"
    ))
}

/// kubectl's option for a token like the one that the kubelet gives the worker's Meshwork pod.
fn workers_token(cluster: &Cluster<'_>) -> String {
    let pod = "kubectl -n kube-system get pods -l app.kubernetes.io/component=node --field-selector spec.nodeName=h2 \
        --sort-by .metadata.creationTimestamp -o 'jsonpath={.items[-1].metadata.name}'";
    let create =
        format!("kubectl -n kube-system create token meshwork --bound-object-kind Pod --bound-object-name $({pod})");
    format!("--token={}", cluster.shell(&[create]).trim())
}

fn run_with(cluster: &Cluster<'_>, credentials: &str, script: &str) -> Result<String, String> {
    cluster.try_shell(&format!("node() {{ kubectl -n kube-system {credentials} \"$@\"; }}; {script}"))
}

fn published(cluster: &Cluster<'_>, key: &str) -> String {
    cluster.kubectl(&["-n", "kube-system", "get", "configmap/meshwork-trust", &format!("-o=jsonpath={{.data.{key}}}")])
}

fn shown(cluster: &Cluster<'_>, command: &str) -> String {
    cluster.try_shell(&format!("kubectl meshwork {command}")).unwrap_or_else(|error| error)
}

fn report(host: &Host) -> TrustReport {
    host.get("/v1/trust").unwrap()
}

fn is_everywhere(hosts: &[Host], mode: TrustMode) -> bool {
    hosts.iter().all(|host| host.get::<TrustReport>("/v1/trust").is_ok_and(|report| report.mode == mode))
}

fn id_of(host: &Host) -> PeerId {
    host.get::<Status>("/v1/status").unwrap().peer.id
}

/// As the first node sees them.
fn claims_of(lab: &Lab, id: PeerId) -> Option<Claims> {
    report(lab.host(1)).nodes.into_iter().find(|node| node.peer.id == id)?.claims
}

#[track_caller]
fn wait_for_traffic(cluster: &Cluster<'_>, from: u16) {
    wait(cluster, "traffic to the first node's pod", || {
        cluster.try_exec(&pod_on(cluster, from).0, &["ping", "-n", "-c1", "-w2", &pod_on(cluster, 1).1[0]]).is_ok()
    });
}

#[track_caller]
fn wait(cluster: &Cluster<'_>, what: &str, condition: impl FnMut() -> bool) {
    if let Err(error) = try_wait(cluster, what, condition) {
        panic!("{error}");
    }
}

/// The error has the views of the nodes and the issuer.
fn try_wait(cluster: &Cluster<'_>, what: &str, mut condition: impl FnMut() -> bool) -> Result<(), String> {
    println!("waiting for {what}");
    let poll = || Ok(if condition() { Progress::Done(()) } else { Progress::Missing(String::new()) });
    eventually(TIMEOUT, what, poll).map_err(|error| {
        let log = cluster
            .try_shell("kubectl -n kube-system logs deployment/meshwork-issuer --tail=20")
            .unwrap_or_else(|it| it);
        format!("{error}\n{}\n{}\n{log}", shown(cluster, "status"), shown(cluster, "trust status"))
    })
}
