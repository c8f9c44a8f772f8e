//! Networks with `--ipv6`.

use super::machine::{NEWEST, RELEASES, boot_releases, lab};

#[test]
#[ignore = "starts two dozen containers"]
fn containers_have_ipv6_addresses_and_names() {
    for release in RELEASES {
        let lab = lab("dockersix");
        let [one, two] = boot_releases(&lab, [release, NEWEST]);
        let server = "base socat TCP6-LISTEN:80,fork,reuseaddr 'SYSTEM:echo hello'";
        for machine in [&one, &two] {
            machine.create_network("--ipv6 six");
            machine.create_network("--ipv6 --internal other");
            machine.create_network("four");
            // Together, so that Docker's requests for their addresses interleave.
            let name = format!("{{}}{}", machine.host.number());
            let run = format!("docker run --detach --volume /usr:/usr:ro --name {name} --network six {server}");
            machine.sh(&format!("printf 'a\nb\nc\n' | xargs -P3 -I{{}} {run}"));
            machine.sh(&format!("run --detach --name apart{} --network other {server}", machine.host.number()));
        }
        for (near, far) in [(&one, &two), (&two, &one)] {
            let (here, there) = (near.host.number(), far.host.number());
            let get =
                |from: &str, to: &str| format!("docker exec {from}{here} socat -u TCP6:{to}:80,connect-timeout=2 -");
            near.sh(&format!("docker network connect four a{here}"));
            for name in ["a", "b", "c", "apart"] {
                assert_eq!(near.wait_for(&get(name, &format!("{name}{there}"))), "hello");
            }
            near.wait_for(&get("a", &format!("b{here}")));
            let address =
                far.sh(&format!("docker inspect -f {{{{.NetworkSettings.Networks.six.GlobalIPv6Address}}}} b{there}"));
            near.wait_for(&get("b", &format!("[{address}]")));
            assert!(near.fails(&get("apart", &format!("[{address}]"))).contains("timed out"));
            near.sh(&format!("docker exec b{here} ip -6 route | grep ^default"));
            let refused = near.fails(&format!("docker network connect other c{here}"));
            assert!(refused.contains("without --ipv6"), "{refused}");
        }
        two.sh("docker network create -d meshwork --ipv6 replaced");
        two.wait_for("run --rm --network replaced base ip -6 address show scope global | grep inet6");
    }
}
