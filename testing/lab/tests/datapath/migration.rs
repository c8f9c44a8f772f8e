//! Running beside another pod network, and removing it. These networks are built with `ip` and `iptables` after the layouts
//! of flannel and Weave Net; `kubernetes/installed/migration.rs` uses the real flanneld.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use meshwork_lab::{Binaries, Host, Lab, Namespace};
use meshwork_sys::netns;

use crate::support::{wait_until, wait_until_healthy};

const OLD_RANGE: &str = "10.244.0.0/16";
const PORT: u16 = 8080;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Layout {
    /// A subnet per node, as in flannel.
    Routed,
    /// One Ethernet segment, as in Weave Net.
    Bridged,
}

/// A pod on either network that accepts connections.
struct Endpoint {
    namespace: Namespace,
    address: IpAddr,
    listener: TcpListener,
}

impl Endpoint {
    fn new(namespace: Namespace, address: IpAddr) -> Self {
        let listener = namespace.run(|| TcpListener::bind((address, PORT))).unwrap().unwrap();
        listener.set_nonblocking(true).unwrap();
        Self { namespace, address, listener }
    }

    /// Exchanges data with `server` at `address`, and returns the source that the server sees.
    fn connect(&self, server: &Self, address: IpAddr) -> Option<IpAddr> {
        while server.listener.accept().is_ok() {}
        let connect = || TcpStream::connect_timeout(&SocketAddr::new(address, PORT), CONNECT_TIMEOUT);
        let mut client = self.namespace.run(connect).unwrap().ok()?;
        let mut accepted = None;
        wait_until("the server's end of the connection", || {
            accepted = server.listener.accept().ok();
            accepted.is_some()
        });
        let (mut stream, source) = accepted.unwrap();
        // Full-size packets, since the networks' MTUs differ.
        let mut data = [7; 8000];
        client.set_read_timeout(Some(30 * CONNECT_TIMEOUT)).unwrap();
        stream.write_all(&data).unwrap();
        client.read_exact(&mut data).unwrap();
        Some(source.ip())
    }
}

#[track_caller]
fn sh(namespace: &Namespace, script: &str) -> String {
    namespace.exec(["sh", "-ec", script]).unwrap()
}

/// Installs the old network on one of two hosts, with strict reverse path filters, and starts a pod on it.
fn old_pod(lab: &Lab, number: u16, layout: Layout) -> Endpoint {
    let (host, other) = (lab.host(number), 3 - number);
    netns::create(host.sandbox("old").netns.file_name().unwrap().to_str().unwrap()).unwrap();
    let namespace = host.pod_namespace("old").unwrap();
    let (length, join) = match layout {
        Layout::Bridged => (16, "ip link set old.1 master old0".to_owned()),
        Layout::Routed => (
            24,
            format!(
                "ip address add 10.244.{number}.0/32 dev old.1
                ip route add 10.244.{other}.0/24 via 10.244.{other}.0 dev old.1 onlink"
            ),
        ),
    };
    let on_host = format!(
        "echo 1 > /proc/sys/net/ipv4/conf/default/rp_filter
        ip link add old0 address 02:00:00:00:00:0{number} mtu 1376 up type bridge
        ip address add 10.244.{number}.1/{length} dev old0
        ip link add old.1 mtu 1376 up type vxlan id 1 dstport 8472 remote {remote}
        {join}
        ip link add oldpod mtu 1376 up master old0 type veth peer eth0 mtu 1376 netns {pod}
        iptables -t nat -A POSTROUTING -s {OLD_RANGE} ! -d {OLD_RANGE} -j MASQUERADE
        iptables -t nat -A POSTROUTING ! -s {OLD_RANGE} -d {OLD_RANGE} -j MASQUERADE",
        remote = lab.host(other).underlay()[0],
        pod = namespace.name(),
    );
    sh(host.namespace(), &on_host);
    let inside = format!(
        "ip link set eth0 up; ip address add 10.244.{number}.2/{length} dev eth0; ip route add default via 10.244.{number}.1"
    );
    sh(&namespace, &inside);
    Endpoint::new(namespace, format!("10.244.{number}.2").parse().unwrap())
}

fn restart(lab: &Lab, flags: &[&str]) {
    for host in lab.hosts() {
        host.stop().unwrap();
        host.start_with(flags).unwrap();
    }
    lab.hosts().iter().for_each(|host| drop(wait_until_healthy(host)));
}

fn pods_of_both_networks_see_each_others_addresses(name: &str, layout: Layout, flags: &[&str]) {
    let lab = Lab::build(name).unwrap().hosts(2).up().unwrap();
    let old = [1, 2].map(|number| old_pod(&lab, number, layout));
    let pods = [1, 2].map(|number| lab.host(number).pod("new").unwrap());
    let new = pods.each_ref().map(|pod| Endpoint::new(pod.namespace().clone(), pod.ipv4().unwrap()));
    assert_eq!(old[0].connect(&new[1], new[1].address), None, "old pods are outsiders by default");

    restart(&lab, &[&["--migrate-from", OLD_RANGE], flags].concat());
    wait_until("the old network", || old[0].connect(&old[1], old[1].address).is_some());
    let all: Vec<&Endpoint> = old.iter().chain(&new).collect();
    let service = |index: usize| IpAddr::from([192, 0, 2, index as u8 + 1]);
    for (host, (index, server)) in
        lab.hosts().iter().flat_map(|host| all.iter().enumerate().map(move |one| (host, one)))
    {
        // What kube-proxy does, with the old range as its clusterCIDR.
        let rules = format!(
            "iptables -t nat -A PREROUTING -d {0} -j DNAT --to {1}
            iptables -t nat -A POSTROUTING ! -s {OLD_RANGE} -m conntrack --ctorigdst {0} -j MASQUERADE",
            service(index),
            server.address
        );
        sh(host.namespace(), &rules);
    }
    let is_old = |endpoint: &Endpoint| old.iter().any(|old| old.address == endpoint.address);
    for (index, server) in all.iter().enumerate() {
        for client in all.iter().filter(|client| is_old(client) != is_old(server)) {
            for address in [server.address, service(index)] {
                let (what, mut seen) = (format!("{} to reach {} at {address}", client.address, server.address), None);
                wait_until(&what, || {
                    seen = client.connect(server, address);
                    seen.is_some()
                });
                assert_eq!(seen, Some(client.address), "{what}");
            }
        }
    }

    // A new pod still cannot use another address, not even towards the old network.
    let forged = new[1].address.to_string();
    sh(&new[0].namespace, &format!("ip address add {forged}/32 dev eth0"));
    let dropped = || {
        let counters = lab.host(1).namespace().run(|| meshwork_sys::netlink::firewall_counters("meshwork"));
        counters.unwrap().unwrap()["pod_wrong_source"]
    };
    let before = dropped();
    assert!(new[0].namespace.exec(["ping", "-c1", "-W1", "-I", &forged, "10.244.1.2"]).is_err());
    assert!(dropped() > before);
}

#[test]
fn pods_reach_a_routed_network() {
    pods_of_both_networks_see_each_others_addresses("oldrouted", Layout::Routed, &[]);
}

#[test]
fn pods_reach_a_bridged_network() {
    pods_of_both_networks_see_each_others_addresses("oldbridged", Layout::Bridged, &["--encryption", "off"]);
}

#[test]
fn names_resolve_under_both_domains() {
    let lab = Lab::build("dnsalias").unwrap().hosts(1).flags(1, &["--dns-alias", "Weave.local."]).up().unwrap();
    let host = lab.host(1);
    let dig = |name: &str, detail: &str| host.exec(["dig", "@169.254.67.53", "+noall", detail, name]).unwrap();
    assert_eq!(host.meshctl(&["dns", "add", "db.weave.local", "192.0.2.7"]).unwrap().trim(), "db.mesh.local");
    for name in ["db.weave.local", "db.mesh.local"] {
        wait_until(name, || dig(name, "+answer").starts_with(name) && dig(name, "+answer").contains("192.0.2.7"));
    }
    host.meshctl(&["dns", "remove", "db.weave.local"]).unwrap();
    wait_until("a negative answer from the alias", || dig("db.weave.local", "+authority").starts_with("weave.local."));
}

/// Everything that `remove-cni` could change.
fn inventory(host: &Host) -> String {
    let script = format!(
        "ip -o link | cut -d: -f2 | sort; ip route; ipset list -n; nft list tables | grep flannel || true
        for tool in iptables-nft iptables-legacy; do for table in filter nat; do $tool -t $table -S; done; done
        cd {}/root; find . | sort",
        host.directory().display()
    );
    sh(host.namespace(), &script)
}

/// Objects of other software, with names like those that are removed.
const BYSTANDERS: &str = r#"mkdir -p bin net.d run lib/cni/networks/podman lib/cni/results
    touch bin/portmap; echo '{"plugins":[{"type":"bridge"}]}' > net.d/87-podman.conflist
    echo '{"networkName":"weave-2"}' > lib/cni/results/weave-2-c-eth0
    ip link add podman0 up type bridge; ip address add 10.88.0.1/16 dev podman0; ipset create weaver hash:ip
    ip route add 10.244.200.0/24 via 10.88.0.3; ip route add 10.244.201.0/24 dev podman0
    for tool in iptables-nft iptables-legacy; do
        $tool -N WEAVER; $tool -A FORWARD ! -i weave -j WEAVER
        $tool -t nat -N CNI-DN-0
        $tool -t nat -A PREROUTING -m comment --comment 'dnat name: "meshwork" id: "a"' -j CNI-DN-0
    done"#;

const WEAVE: &str = r#"mkdir lib/weave; touch lib/weave/weave-netdata.db bin/weave-plugin-2.8.1
    ln -s weave-plugin-2.8.1 bin/weave-net; ln -s weave-plugin-2.8.1 bin/weave-ipam
    echo '{"name":"weave","plugins":[{"type":"weave-net"}]}' > net.d/10-weave.conflist
    echo '{"networkName":"weave"}' > lib/cni/results/weave-c-eth0
    ip link add weave up type bridge; ip address add 10.244.0.1/16 dev weave
    ip link add vethwe-bridge master weave type veth peer vethwe-datapath
    ipset create 'weave-;rG$3]6!N' hash:ip; ipset create weave-all list:set; ipset add weave-all 'weave-;rG$3]6!N'
    ipset create weaver-no-masq-local hash:net
    alias ipt=iptables-legacy
    ipt -N WEAVE-NPC; ipt -N WEAVE-NPC-DEFAULT; ipt -A WEAVE-NPC -j WEAVE-NPC-DEFAULT
    ipt -A WEAVE-NPC-DEFAULT -m set --match-set 'weave-;rG$3]6!N' dst -j ACCEPT
    ipt -I FORWARD -o weave -m comment --comment "NOTE: this must go before '-j KUBE-FORWARD'" -j WEAVE-NPC
    ipt -A FORWARD -o weave -j DROP; ipt -A FORWARD -i weave ! -o weave -j ACCEPT
    ipt -A INPUT -i docker0 -p udp --dport 6783 -j DROP
    ipt -t nat -N WEAVE; ipt -t nat -A POSTROUTING -j WEAVE
    ipt -t nat -N CNI-DN-1; ipt -t nat -A PREROUTING -m comment --comment 'dnat name: "weave" id: "b"' -j CNI-DN-1"#;

const FLANNEL: &str = r#"mkdir -p run/flannel lib/cni/flannel lib/cni/networks/cbr0; touch bin/flannel run/flannel/subnet.env
    echo '{"name":"cbr0","plugins":[{"type":"flannel"}]}' > net.d/10-flannel.conflist
    ip link add cni0 up type bridge; ip address add 10.244.0.1/24 dev cni0
    ip link add flannel.1 type vxlan id 1 dstport 8472
    ip route add 10.244.1.0/24 via 10.88.0.2; ip route add blackhole 10.244.0.0/24 metric 5
    nft add table ip flannel-ipv4
    iptables-nft -N FLANNEL-FWD; iptables-nft -A FORWARD -m comment --comment 'flanneld forward' -j FLANNEL-FWD"#;

#[test]
fn only_the_old_networks_leftovers_are_removed() {
    let lab = Lab::build("oldremove").unwrap().hosts(1).without_daemons().unwrap();
    let (host, program) = (lab.host(1), Binaries::find().unwrap().mesh_cluster);
    let root = host.directory().join("root");
    fs::create_dir(&root).unwrap();
    let in_root = |script: &str| sh(host.namespace(), &format!("cd {}\n{script}", root.display()));
    in_root(BYSTANDERS);
    let before = inventory(host);
    for (cni, network, objects) in [("weave", "weave", WEAVE), ("flannel", "cbr0", FLANNEL)] {
        in_root(objects);
        assert_ne!(inventory(host), before);
        let remove = format!(
            "{} remove-cni --cni {cni} --network {network} --range {OLD_RANGE} \
             --node-subnet 10.244.0.0/24,10.244.1.0/24 \
             --plugins bin --networks net.d --lib-dir lib --run-dir run",
            program.display()
        );
        let report = in_root(&remove);
        assert_eq!(inventory(host), before, "{report}");
        assert_eq!(in_root(&remove), "", "nothing remains for a second run");
    }
}
