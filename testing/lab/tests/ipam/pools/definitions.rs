//! Replication, storage and conflicts of pool definitions.

use meshwork_api::model::{PoolSource, Status};
use meshwork_lab::Lab;

use super::{Pod, assert_separated, refusal, wait_for_pools};
use crate::support::{wait_until, wait_until_healthy};

#[test]
fn a_pool_outlives_its_creator_and_is_removed_only_when_unused() {
    let lab = Lab::build("pooldefs").unwrap().hosts(3).flags(1, &["--ipam-pool", "flag=10.41.0.0/24"]).up().unwrap();
    let [one, two, three] = [1, 2, 3].map(|number| lab.host(number));
    let (flag, web) = ("flag 10.41.0.0/24 Active", "web 10.40.0.0/24 Active");
    three.stop().unwrap();
    for _ in 0..2 {
        assert_eq!(two.meshctl(&["pool", "create", "web", "10.40.0.0/24"]).unwrap().trim(), "10.40.0.0/24");
    }
    // The other node may not have heard of the pool yet.
    let first = Pod::attach(one, "first", &["--pool", "web"]);
    assert!(first.addresses[0].to_string().starts_with("10.40.0."), "{:?}", first.addresses);
    let listed = wait_for_pools(one, &[flag, web]).pools;
    let usage: Vec<_> = listed.iter().map(|pool| (pool.source, pool.used, pool.size)).collect();
    assert_eq!(usage, [(PoolSource::Flag, 0, 256), (PoolSource::Mesh, 1, 256)]);
    for (words, code) in [
        (&["pool", "create", "web", "--isolated"][..], "pool_exists"),
        (&["pool", "create", "db", "10.41.0.0/16"], "pool_overlap"),
        (&["pool", "create", "db", "10.32.0.0/16"], "held by the node itself"),
        (&["pool", "create", "db", "192.0.2.0/24"], "not within the range"),
        (&["pool", "remove", "flag"], "pool_is_flag"),
        (&["pool", "remove", "db"], "unknown_pool"),
    ] {
        let message = refusal(one, words);
        assert!(message.contains(code), "{words:?}: {message}");
    }

    two.kill().unwrap();
    one.restart().unwrap();
    wait_for_pools(one, &[flag, web]);
    three.start().unwrap();
    wait_for_pools(three, &[web]);
    two.start().unwrap();
    wait_until_healthy(three);
    let fixed = Pod::attach(three, "fixed", &["--ip", "10.40.0.200"]);
    assert_eq!(fixed.addresses[0].to_string(), "10.40.0.200");
    fixed.detach();
    wait_until("a refusal that names the remote pod", || {
        three.api().pools().unwrap().pools[0].used == 1
            && refusal(three, &["pool", "remove", "web"]).contains("pod first")
    });

    first.detach();
    wait_for_pools(two, &[web]);
    two.stop().unwrap();
    wait_until("an unused pool", || three.api().pools().unwrap().pools[0].used == 0);
    three.meshctl(&["pool", "remove", "web"]).unwrap();
    wait_for_pools(one, &[flag]);
    two.start().unwrap();
    wait_for_pools(two, &[]);
}

#[test]
fn definitions_from_both_sides_of_a_partition_converge_and_keep_their_pods_apart() {
    let lab = Lab::build("poolsplit").unwrap().hosts(2).up().unwrap();
    let [one, two] = [1, 2].map(|number| lab.host(number));
    // Each node takes half of this prefix, so that both can lease from it while they are apart.
    one.meshctl(&["pool", "create", "spread", "10.40.0.0/25"]).unwrap();
    for host in [one, two] {
        Pod::attach(host, "spread", &["--pool", "spread"]).detach();
    }
    one.meshctl(&["pool", "remove", "spread", "--force"]).unwrap();
    wait_for_pools(two, &[]);

    lab.partition(&[&[1], &[2]]).unwrap();
    one.meshctl(&["pool", "create", "blue", "10.40.0.0/25", "--isolated"]).unwrap();
    two.meshctl(&["pool", "create", "red", "10.40.0.0/25", "--isolated"]).unwrap();
    let agreed = [one, two].map(|host| host.meshctl(&["pool", "create", "same"]).unwrap());
    assert_eq!(agreed[0], agreed[1]);
    let blue = Pod::attach(one, "blue", &["--pool", "blue"]);
    let [red, red2] = ["red", "red2"].map(|name| Pod::attach(two, name, &["--pool", "red"]));
    lab.heal().unwrap();

    let (winner, same) = ("blue 10.40.0.0/25 Active", format!("same {} Active", agreed[0].trim()));
    for host in [one, two] {
        wait_for_pools(host, &[winner, "red 10.40.0.0/25 Superseded", &same]);
        let reasons = host.get::<Status>("/v1/status").unwrap().reasons.join("\n");
        assert!(reasons.contains("overlaps blue") && reasons.contains("pool remove red --superseded"), "{reasons}");
    }
    let blue2 = Pod::attach(two, "blue2", &["--pool", "blue"]);
    assert_separated(&[&[&blue, &blue2], &[&red, &red2]]);

    one.meshctl(&["pool", "remove", "red", "--superseded"]).unwrap();
    wait_for_pools(two, &[winner, "red 10.40.0.0/25 Removed", &same]);
    two.restart().unwrap();
    wait_until_healthy(two);
    assert_separated(&[&[&blue, &blue2], &[&red, &red2]]);
}
