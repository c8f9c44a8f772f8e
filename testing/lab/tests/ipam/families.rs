//! Single-stack pods, in an IPv6 range of the smallest size.

use meshwork_lab::Lab;

#[test]
fn single_stack_pods_reach_dual_stack_pods() {
    let mut lab = Lab::build("families").unwrap().hosts(3);
    for (host, family) in [(1, "dual"), (2, "IPv4"), (3, "ipv6")] {
        lab = lab.flags(host, &["--ipam-range", "10.244.0.0/16,fd00:10:244:1::/64", "--ip-family", family]);
    }
    let lab = lab.up().unwrap();
    let dual = lab.host(1).pod("dual").unwrap();
    for (host, prefix, resolver) in [(2, "10.244.", "@169.254.67.53"), (3, "fd00:10:244:1:", "@fd4d:6573:6877::53")] {
        let pod = lab.host(host).pod(&format!("single{host}")).unwrap();
        let listed = pod.exec(["ip", "-brief", "address", "show", "eth0", "scope", "global"]).unwrap();
        let addresses: Vec<_> = listed.split_whitespace().filter_map(|word| Some(word.split_once('/')?.0)).collect();
        assert!(addresses.len() == 1 && addresses[0].starts_with(prefix), "{listed}");
        dual.exec(["ping", "-n", "-c1", "-w20", addresses[0]]).unwrap();
        let name = format!("single{host}.lab.mesh.local");
        assert_eq!(pod.exec(["dig", resolver, "+short", &name, "A", &name, "AAAA"]).unwrap().trim(), addresses[0]);
        lab.host(host).meshctl(&["ipam", "check"]).unwrap();
        pod.detach().unwrap();
    }
}
