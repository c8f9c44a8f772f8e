//! Service addresses in BGP, with the chart's settings, a real API server and kube-proxy.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use meshwork_api::model::{Bgp, BgpPrefixKind};
use meshwork_lab::{Host, Lab, Pod, Running};
use serde_json::{Value, json};

use crate::racks::{CLIENT, PORT, Racks, STRANGER, exchange, host_addresses, wait_for, wait_for_text, words};
use crate::server::{ApiServer, WITHOUT_ACCOUNTS};
use crate::support::wait_until;
use crate::tools;

const VALUES: &str = "
bgp:
  as: 64511
  passwordSecret: routers
  peers:
  - { address: 198.19.1.1, as: 4200000100, nodes: [198.19.1.0/24], passwordKey: bgp-password }
  - { address: 'fd19:2::1', as: 64602, localAs: 4200000002, nodes: [h2], passwordKey: bgp-password }
  allowUnencrypted: [192.0.2.0/26, '2001:db8::/122']
  allowUnencryptedServices: [0.0.0.0/0]
  clusterIPs: [10.96.1.0/24]
  externalIPs: [198.51.100.0/24]
  loadBalancerIPs: [203.0.113.0/24, '2001:db8:1::/64']
  restartTime: 3600
";

/// The BGP variables of the rendered DaemonSet as flags, with the Secret's files in `directory`.
fn chart_flags(host: &Host, directory: &Path) -> Vec<String> {
    let (values, helm) = (directory.join("values.yaml"), tools::bin("kubernetes").join("helm"));
    fs::write(&values, VALUES).unwrap();
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");
    let line = [helm.to_str().unwrap(), "template", chart, "--kube-version=1.34", "-f", values.to_str().unwrap()];
    let flag = |line: &str| {
        let (name, value) = line.split_once("name: MESHD_BGP_")?.1.strip_suffix("\" }")?.split_once(", value: \"")?;
        let value = value.replace("/etc/meshwork/bgp", directory.to_str()?);
        Some(format!("--bgp-{}={value}", name.to_lowercase().replace('_', "-")))
    };
    host.exec(line).unwrap().lines().filter_map(flag).collect()
}

pub(crate) fn kube_proxy(host: &Host, kubeconfig: &Path) -> Running {
    let line = format!(
        "{} --kubeconfig={} --hostname-override={} --proxy-mode=nftables --cluster-cidr=10.32.0.0/12,fd4d:6573:6877::/48 \
         --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0 --oom-score-adj=0",
        tools::bin("kubernetes").join("kube-proxy").display(),
        kubeconfig.display(),
        host.number()
    );
    host.namespace().spawn(line.split(' '), &host.directory().join("kube-proxy.log")).unwrap()
}

fn service(policy: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "namespace": "default", "name": "web" },
        "spec": {
            "type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "clusterIP": "10.96.1.5", "externalTrafficPolicy": policy,
            "externalIPs": ["198.51.100.5", "192.0.2.200"], "ports": [{ "protocol": "UDP", "port": PORT }],
        },
        "status": { "loadBalancer": { "ingress": [{ "ip": "203.0.113.5" }, { "ip": "2001:db8:1::5" }] } },
    })
}

/// The pod is on h2.
fn set_endpoint(api: &ApiServer, pod: &Pod, is_ready: bool) {
    for (family, address) in ["IPv4", "IPv6"].into_iter().zip(pod.addresses()) {
        let labels = json!({ "kubernetes.io/service-name": "web" });
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family,
            "metadata": { "namespace": "default", "name": family.to_lowercase(), "labels": labels },
            "endpoints": [{ "addresses": [address], "nodeName": "h2", "conditions": { "ready": is_ready } }],
            "ports": [{ "name": "", "protocol": "UDP", "port": PORT }],
        });
        api.apply(&slice).unwrap();
    }
}

#[track_caller]
fn wait_for_announced(host: &Host, expected: &str) {
    wait_for(&format!("the Service addresses {expected:?}"), || {
        let prefixes = host.get::<Bgp>("/v1/bgp").unwrap_or_default().prefixes.into_iter();
        let services = prefixes.filter(|it| it.kind != BgpPrefixKind::Pods).map(|it| it.prefix.addr().to_string());
        let found = services.collect::<Vec<_>>().join(" ");
        if found == expected { Ok(()) } else { Err(found) }
    });
}

#[test]
fn service_addresses_are_announced_within_their_ranges_and_traffic_policy() {
    const ALL: &str = "10.96.1.5 198.51.100.5 203.0.113.5 2001:db8:1::5";
    let mut racks = Racks::build(Lab::build("bgpservices").unwrap(), &[1, 2]);
    racks.start_routers("", "");
    let [h1, h2] = [1, 2].map(|number| racks.lab.host(number));
    let address = host_addresses(1, 1)[0].to_string();
    let mut api = ApiServer::start_at(h1.namespace(), &h1.directory(), &address, &[WITHOUT_ACCOUNTS.to_owned()], "");
    let node = |number: u16| {
        let addresses = host_addresses(number.into(), number).map(|it| json!({ "type": "InternalIP", "address": it }));
        let metadata = json!({ "name": format!("h{number}") });
        json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": { "addresses": addresses } })
    };
    [1, 2].into_iter().for_each(|number| api.apply(&node(number)).unwrap());
    let kubeconfig = api.kubeconfig();
    let mut flags = chart_flags(h1, &h1.directory());
    flags.push(format!("--kubeconfig={}", kubeconfig.display()));
    racks.start_daemons(&flags);
    let _second_proxy = kube_proxy(h2, &kubeconfig);
    let pod = h2.pod("web").unwrap();
    api.apply(&service("Local")).unwrap();
    set_endpoint(&api, &pod, true);

    wait_for_announced(h2, ALL);
    wait_for_announced(h1, "10.96.1.5");
    let [cluster_ip, external, balanced, balanced6] =
        ["10.96.1.5", "198.51.100.5", "203.0.113.5", "2001:db8:1::5"].map(|it| it.parse::<IpAddr>().unwrap());
    for address in [external, balanced, balanced6] {
        racks.wait_for_route(address, 2);
        racks.wait_for_client(address, pod.namespace());
    }
    // The routers would carry this to h2, unencrypted, as long as nothing on h1 translates it.
    let client = h1.pod("client").unwrap();
    let from_pod = |address| exchange((client.namespace(), client.ipv4().unwrap()), (pod.namespace(), address), b"pod");
    assert_eq!(from_pod(balanced), None);
    let _first_proxy = kube_proxy(h1, &kubeconfig);
    wait_until("the load balancer from a pod", || from_pod(balanced) == Some((client.ipv4().unwrap(), true)));
    let reaches =
        |number, address| racks.exchange(number, address, pod.namespace()).is_some_and(|(_, replied)| replied);
    wait_until("the cluster IP through the other node", || reaches(CLIENT, cluster_ip));
    wait_until("the public load balancer", || reaches(STRANGER, balanced));
    for closed in [cluster_ip, balanced6, pod.ipv4().unwrap()] {
        assert_eq!(racks.exchange(STRANGER, closed, pod.namespace()), None, "{closed}");
    }
    let line = h2.meshctl_line(&["trace", "192.0.2.10", &format!("{balanced}:{PORT}"), "--udp"]);
    let trace = || String::from_utf8_lossy(&h2.namespace().output(&line).unwrap().stdout).into_owned();
    wait_for_text(&["203.0.113.5/32 is announced", "is translated to", "handed to pod"], trace);

    set_endpoint(&api, &pod, false);
    wait_until("the withdrawal", || racks.route(1, balanced).is_none() && racks.route(1, balanced6).is_none());
    set_endpoint(&api, &pod, true);
    api.apply(&service("Cluster")).unwrap();
    [h1, h2].into_iter().for_each(|host| wait_for_announced(host, ALL));
    racks.wait_for_route(balanced, 1);
    wait_until("the load balancer through the other node", || reaches(CLIENT, balanced));

    for (labels, expected) in
        [(json!({ "node.kubernetes.io/exclude-from-external-load-balancers": "" }), ""), (json!({}), ALL)]
    {
        let mut node = node(1);
        node["metadata"]["labels"] = labels;
        api.apply(&node).unwrap();
        wait_for_announced(h1, expected);
        let warnings = h1.get::<meshwork_api::model::StatusReport>("/v1/status").unwrap().warnings.concat();
        assert_eq!(warnings.contains("exclude-from-external-load-balancers"), expected.is_empty(), "{warnings}");
        wait_for_announced(h2, ALL);
    }

    // The last step needs h2's cache, which is written up to 10 s after a change.
    let cache = h2.state().join("bgp-cache");
    wait_until("a current cache", || cache.join("snapshot.json").exists() && !cache.join("outdated").exists());

    // A daemon that knows its pods but not its Services must leave the router's routes in place.
    api.stop();
    h1.stop().unwrap();
    fs::remove_dir_all(h1.state().join("bgp-cache")).unwrap();
    h1.start_with(&words(&flags)).unwrap();
    wait_until("the pod prefixes", || {
        h1.get::<Bgp>("/v1/bgp").is_ok_and(|bgp| bgp.sessions.iter().any(|it| it.announced > 0))
    });
    wait_for_text(&["BGP: cannot watch"], || h1.get::<Bgp>("/v1/bgp").unwrap().problems.join("\n"));
    wait_for_announced(h1, "");
    assert!(racks.birdc("show route protocol h1").contains("203.0.113.5/32"));

    // With its cache, it announces them itself.
    h2.take_over_with(&words(&flags)).unwrap();
    wait_for_text(&["cached data"], || h2.get::<Bgp>("/v1/bgp").unwrap().problems.join("\n"));
    wait_for_text(&["10.96.1.5/32"], || h2.meshctl(&["bgp"]).unwrap());
}
