//! Native routing beside policy, isolated pools, floating addresses, subnet routes and node encryption.

use std::fs;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use meshwork_lab::native;

use super::{NATIVE, Pair, Seen, VXLAN, answers, attach, builder, expect, new_namespace, sh};
use crate::support::{can_ping, wait_until};

const DENY_INGRESS: &str = "
kind: NetworkPolicy
apiVersion: networking.k8s.io/v1
metadata: {name: nothing, namespace: lab}
spec: {podSelector: {}, policyTypes: [Ingress]}
";

#[test]
fn policy_and_pool_isolation_filter_native_traffic() {
    let pair = Pair::routed(builder("nativepolicy", 2));
    let [(h1, client), (h2, server)] = pair.ends();
    let manifests = h2.directory().join("manifests");
    fs::create_dir(&manifests).unwrap();
    let _controller = h2.start_policy_controller(&["--policies", manifests.to_str().unwrap()]).unwrap();
    wait_until("an allowed ping", || can_ping(client, server));
    fs::write(manifests.join("deny.yaml"), DENY_INGRESS).unwrap();
    wait_until("denied pings", || !server.addresses().iter().any(|address| answers(client.namespace(), *address)));
    pair.wait_for(NATIVE);
    // Egress is allowed.
    expect(&pair.lab, server.namespace(), client.addresses(), Seen::Native);
    fs::remove_file(manifests.join("deny.yaml")).unwrap();

    // All IPv6 addresses of a node are in the block that is already routed.
    h1.meshctl(&["pool", "create", "db", "--isolated"]).unwrap();
    wait_until("the pool", || h2.meshctl(&["pool", "list"]).unwrap().contains("db"));
    let [(member, _), (_other, addresses)] = [h1, h2].map(|host| attach(host, "db", &["--pool", "db"]));
    wait_until("a ping within the pool", || answers(&member, addresses[1]));
    expect(&pair.lab, &member, &addresses[1..], Seen::Native);
    assert!(addresses.iter().all(|address| !answers(client.namespace(), *address)));
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_floating_address_leaves_the_native_route_of_its_block() {
    let pair = Pair::routed(builder("nativefloat", 3).flags(3, native::FLAGS));
    let (lab, [(_, home), (h2, client)]) = (&pair.lab, pair.ends());
    let (floating, from): (IpAddr, _) = ([10, 32, 0, 100].into(), client.ipv4().unwrap());
    wait_until("the route of the block", || native::interface(h2, from, floating).unwrap() == NATIVE);
    let (holder, _) = attach(lab.host(3), "lb", &["--floating-ip", &floating.to_string()]);
    sh(&holder, &format!("ip address add {floating}/32 dev eth0"));
    wait_until("the floating address", || answers(client.namespace(), floating));
    wait_until("VXLAN", || native::interface(h2, from, floating).unwrap().starts_with(VXLAN));
    expect(lab, client.namespace(), &[floating], Seen::Vxlan);
    expect(lab, client.namespace(), home.addresses(), Seen::Native);
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn subnets_and_host_addresses_stay_in_the_overlay() {
    let builder = builder("nativesubnet", 2).flags(1, &["--node-encryption", "--accept-route", "172.30.1.0/24"]);
    let pair = Pair::routed(builder.flags(2, &["--node-encryption", "--advertise-route", "172.30.1.0/24"]));
    let (lab, [(_, client), (h2, server)]) = (&pair.lab, pair.ends());
    let (lan, machine): (_, IpAddr) = (new_namespace(h2, "lan"), [172, 30, 1, 9].into());
    let link = format!("ip link add lan up type veth peer lan netns {}", lan.name());
    sh(h2.namespace(), &format!("{link}; ip address add 172.30.1.2/24 dev lan"));
    sh(&lan, "ip link set lan up; ip address add 172.30.1.9/24 dev lan");
    wait_until("the subnet route", || answers(client.namespace(), machine));
    expect(lab, client.namespace(), &[machine], Seen::Encrypted);
    expect(lab, client.namespace(), &h2.underlay(), Seen::Vxlan);
    pair.expect(Seen::Native);

    // The replies of a NodePort are routed with the pod's address, but leave with the host's.
    let _listener = server.namespace().run(|| TcpListener::bind("0.0.0.0:80")).unwrap().unwrap();
    let chain = "add table ip proxy; add chain ip proxy p { type nat hook prerouting priority -100; }";
    h2.exec(["nft", &format!("{chain}; add rule ip proxy p tcp dport 30080 dnat to {}:80", server.ipv4().unwrap())])
        .unwrap();
    let connect = || TcpStream::connect_timeout(&(h2.underlay()[0], 30080).into(), Duration::from_secs(10));
    client.namespace().run(connect).unwrap().unwrap();
}
