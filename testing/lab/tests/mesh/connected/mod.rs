//! Meshes that were created separately and are connected while they run.

mod add_on;
mod lifecycle;
mod traffic;

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use meshwork_lab::{Builder, Host, Lab, Pod, Running};

use crate::support::{wait_until, wait_until_healthy};

const PORT: u16 = 7000;

/// Gives each group of hosts its own cluster name, secret and ring, and starts them. All have the default ranges.
pub(crate) fn meshes(mut builder: Builder, groups: &[(&str, &[u16])]) -> Lab {
    for (name, hosts) in groups {
        let first = meshwork_lab::topology::HostNumber::new(hosts[0]).unwrap().address4().to_string();
        for &host in *hosts {
            let start = if host == hosts[0] { ["--ipam-init", "seed"] } else { ["--peer", &first] };
            builder = builder
                .begins(host, &start)
                .environment(host, "MESHD_CLUSTER", name)
                .secret(host, &hosts[0].to_string().repeat(64));
        }
    }
    let lab = builder.without_daemons().unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    lab.hosts().iter().for_each(|host| drop(wait_until_healthy(host)));
    lab
}

/// The addresses that a pod gets for a name, IPv4 first.
pub(crate) fn resolve(from: &Pod, name: &str) -> Vec<IpAddr> {
    let answer = from.exec(["dig", "+short", "+time=1", "+tries=1", "@169.254.67.53", name, "A", name, "AAAA"]);
    answer.unwrap_or_default().lines().flat_map(str::parse).collect()
}

fn wait_for_name(from: &Pod, name: &str) -> Vec<IpAddr> {
    wait_until(name, || resolve(from, name).len() == 2);
    resolve(from, name)
}

fn addresses_of(to: &Pod, seen_by: &Pod) -> Vec<IpAddr> {
    wait_for_name(seen_by, &format!("{}.lab.mesh.local", to.name()))
}

/// Sends several full packets over TCP, and returns the source that `to` sees.
fn source_at(from: &Pod, to: &Pod, address: IpAddr) -> Option<IpAddr> {
    let listener = to.namespace().run(|| TcpListener::bind(("::", PORT))).unwrap().unwrap();
    let connect = || TcpStream::connect_timeout(&(address, PORT).into(), Duration::from_secs(1));
    let mut client = from.namespace().run(connect).unwrap().ok()?;
    client.write_all(&[7; 10_000]).unwrap();
    let (mut server, source) = listener.accept().unwrap();
    server.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    server.read_exact(&mut [0; 10_000]).unwrap();
    Some(source.ip().to_canonical())
}

/// Each reaches the other by name in both families, and arrives from the address that its own name has there.
pub(crate) fn reach_each_other(one: &Pod, other: &Pod) {
    for (from, to) in [(one, other), (other, one)] {
        for (address, source) in addresses_of(to, from).into_iter().zip(addresses_of(from, to)) {
            wait_until(&format!("{} to reach {address} as {source}", from.name()), || {
                source_at(from, to, address) == Some(source)
            });
        }
    }
}

/// Lets only one cluster's pods with this label reach the host's pods.
fn admit_only(host: &Host, cluster: &str, app: &str) -> Running {
    let directory = host.directory().join("policies");
    let peer = serde_json::json!({
        "namespaceSelector": { "matchLabels": { "meshwork/cluster": cluster } }, "podSelector": { "matchLabels": { "app": app } },
    });
    let policy = serde_json::json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "one", "namespace": "lab" },
        "spec": { "podSelector": {}, "ingress": [{ "from": [peer] }] },
    });
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("policy.json"), policy.to_string()).unwrap();
    host.start_policy_controller(&["--policies", directory.to_str().unwrap()]).unwrap()
}

/// Exports a pod under its name.
fn export(host: &Host, pod: &Pod) -> String {
    let [v4, v6] = [pod.ipv4(), pod.ipv6()].map(|address| address.unwrap().to_string());
    host.meshctl(&[
        "service",
        "export",
        &format!("{}.lab", pod.name()),
        &PORT.to_string(),
        "--address",
        &v4,
        "--address",
        &v6,
    ])
    .unwrap();
    format!("{}.lab.svc.clusterset.local", pod.name())
}
