//! The pods of another CNI, with a masquerade rule like its own.

use meshwork_lab::Ping;

use super::*;
use crate::support::finish_capture;

const FLAGS: &[&str] = &["--add-on", "--external-pod-range", "10.200.0.0/16"];
const MASQUERADE: &str = r#"table inet cni { chain nat { type nat hook postrouting priority 100; iifname "ext*" oifname "ext*" accept; meta iif != 0 masquerade; }; }"#;

fn pods_join_the_mesh(name: &str, remote_range: &str, is_translated: bool) {
    let builder = Lab::build(name).unwrap().hosts(2).flags(1, FLAGS).flags(2, &["--ipam-range", remote_range]);
    let lab = meshes(builder, &[("east", &[1]), ("west", &[2])]);
    let (east, west) = (lab.host(1), lab.host(2));
    east.exec(["nft", MASQUERADE]).unwrap();
    east.exec(["sysctl", "net.ipv4.conf.all.rp_filter=1"]).unwrap();
    let ([web, other], far) = (
        [("web", 2), ("other", 3)].map(|(name, index)| east.external_pod(name, index).unwrap()),
        west.pod("far").unwrap(),
    );
    // Cloud CNIs route by source, through the interface that has the pod's address.
    let by_source = "ip route add default dev eth0 table 2; ip rule add from 10.200.0.0/16 lookup 2 priority 1536
        ip rule add to 10.200.0.0/16 lookup main priority 512";
    east.exec(["sh", "-ec", by_source]).unwrap();
    east.report_external([&web]).unwrap();
    west.connect_mesh(east).unwrap();
    reach_each_other(&web, &far);
    let (address, remote) = (addresses_of(&web, &far)[0], addresses_of(&far, &web)[0]);
    assert_eq!(address != web.ipv4().unwrap(), is_translated);

    let remote_service = wait_for_name(&web, &export(west, &far))[0];
    wait_until("the remote service", || source_at(&web, &far, remote_service) == Some(address));
    assert_eq!(
        [remote, remote_service].map(|to| source_at(&other, &far, to)),
        [None; 2],
        "an unreported pod has no identity"
    );
    east.report_external([&web, &other]).unwrap();
    reach_each_other(&other, &far);
    reach_each_other(&other, &web);
    let service = export(east, &web);
    for client in [&far, &other, &web] {
        let address = wait_for_name(client, &service)[0];
        wait_until(&format!("the service to answer {}", client.name()), || source_at(client, &web, address).is_some());
    }
    west.meshctl(&["trace", "lab/far", "east/lab/web"]).unwrap();
    println!("{}", east.meshctl(&["trace", "lab/web", "west/lab/far"]).unwrap());
    let leased = east.alias_of(east.leased_to(&web).unwrap()[0]).unwrap();
    assert_eq!(source_at(&far, &web, leased).is_some(), is_translated, "a pod has one address per observer");
    assert_eq!(east.exec(["cat", "/proc/sys/net/ipv4/conf/all/rp_filter"]).unwrap().trim(), "1");

    let _controller = admit_only(west, "east", "web");
    wait_until("the policy", || source_at(&other, &far, remote).is_none() && source_at(&web, &far, remote).is_some());

    // The pod ends before that is reported, and later the daemon dies.
    let capture = lab.capture(name, "").unwrap();
    let ping = |from: &Pod, to| Ping::to(to).marked(b"ADD-ON!!").run(from.namespace()).unwrap().received;
    assert_eq!(ping(&far, address), 1);
    east.exec(["ip", "link", "delete", "ext2"]).unwrap();
    assert_eq!(ping(&far, address), 0);
    east.kill().unwrap();
    east.exec(["nft", "flush", "ruleset"]).unwrap();
    assert_eq!(ping(&other, remote), 0);
    assert!(!finish_capture(&lab, capture).iter().any(|packet| packet.contains(b"ADD-ON!!")));
}

#[test]
fn without_a_collision_they_keep_their_addresses() {
    pods_join_the_mesh("addonkept", "10.32.0.0/12", false);
}

#[test]
fn with_a_collision_each_has_its_own_mesh_address() {
    pods_join_the_mesh("addonalias", "10.200.0.0/16", true);
}
