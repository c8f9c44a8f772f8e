//! Hosts that join with a token that limits them.

use std::fs;

use ipnet::IpNet;
use meshwork_lab::{Lab, Nat};
use serde_json::json;

use super::{lock, refuses, report, run, shows};
use crate::connected::reach_each_other;
use crate::support::{can_ping, new_namespace, wait_for_ping, wait_until, wait_until_healthy};

#[test]
fn a_host_behind_nat_gets_its_own_range_and_labels_that_no_other_can_claim() {
    let lab = Lab::build("lockedge").unwrap().hosts(4).nat(3, Nat::Symmetric).without_daemons().unwrap();
    let [admin, issuer, edge, plain] = [1, 2, 3, 4].map(|number| lab.host(number));
    [admin, issuer].iter().for_each(|host| host.start().unwrap());
    [admin, issuer].iter().for_each(|host| drop(wait_until_healthy(host)));
    let (old_token, db) = (run(admin, "token create"), issuer.pod("db").unwrap());
    lock(admin);
    let (store, other) = (edge.boot().unwrap(), plain.boot().unwrap());
    assert!(store.run(&format!("meshctl join {old_token}")).unwrap_err().to_string().contains("was locked"));

    let relay = issuer.underlay()[0];
    let token = run(
        admin,
        &format!("token create --uses 1 --address {relay} --prefix-length 24 --namespace lab --label site=store-7"),
    );
    assert!(store.run(&format!("meshctl join --name h2 {token}")).unwrap_err().to_string().contains("has the name h2"));
    store.run(&format!("meshctl join {token}")).unwrap();
    assert!(other.run(&format!("meshctl join {token}")).unwrap_err().to_string().contains("no uses left"));
    shows(admin, "token list", "site=store-7");
    let till = edge.pod("till").unwrap();
    assert!(IpNet::V4(report(admin).edge_range.unwrap()).contains(&till.ipv4().unwrap()));
    reach_each_other(&till, &db);
    let outside = new_namespace(edge, "outside");
    refuses(edge, &format!("attach /run/netns/{} --namespace bank", outside.name()), "namespace bank");
    refuses(edge, "service export pos.bank 80", "namespace bank");
    refuses(edge, "dns add pos.bank 192.0.2.9", "its namespaces");
    run(edge, "dns add pos.lab 192.0.2.9");
    run(admin, "check connectivity");

    run(admin, "trust certify h2 --role issue");
    shows(issuer, "trust status", "roles issue");
    refuses(issuer, "token create --role inspect", "does not cover");
    other.run(&format!("meshctl join {}", run(issuer, "token create"))).unwrap();
    let (honest, impostor) = (plain.pod("honest").unwrap(), new_namespace(plain, "impostor"));
    run(
        plain,
        &format!("attach /run/netns/{} --namespace lab --label certified.meshwork/site=store-7", impostor.name()),
    );
    let impostor_reaches =
        || impostor.output(["ping", "-c1", "-W1", &db.ipv4().unwrap().to_string()]).unwrap().status.success();
    wait_until("the impostor to reach db without a policy", impostor_reaches);
    wait_for_ping(&honest, &till);
    lab.hosts().iter().for_each(|host| drop(wait_until_healthy(host)));

    let (directory, from) = (
        issuer.directory().join("policies"),
        json!({ "podSelector": { "matchLabels": { "certified.meshwork/site": "store-7" } } }),
    );
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "one", "namespace": "lab" },
        "spec": { "podSelector": {}, "ingress": [{ "from": [from] }] },
    });
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("policy.json"), policy.to_string()).unwrap();
    // A manifest neither hides certified labels nor gives them.
    for (name, site) in [("till", "none"), ("honest", "store-7")] {
        let metadata = json!({ "name": name, "namespace": "lab", "labels": { "certified.meshwork/site": site } });
        fs::write(
            directory.join(format!("{name}.json")),
            json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata }).to_string(),
        )
        .unwrap();
    }
    let _controller = issuer.start_policy_controller(&["--policies", directory.to_str().unwrap()]).unwrap();
    wait_until("only the certified label to count", || {
        !impostor_reaches() && !can_ping(&honest, &db) && can_ping(&till, &db)
    });
    run(admin, "trust certify h3 --label site=store-8");
    wait_until("a new label to apply", || !can_ping(&till, &db));

    // Revoking an issuer voids its certificates.
    let central = admin.pod("central").unwrap();
    wait_for_ping(&honest, &central);
    refuses(admin, "trust certify h2 --role inspect", "would cut off h4");
    run(admin, "peer revoke h2");
    wait_until("its subject to be refused", || !can_ping(&honest, &central));
    wait_for_ping(&till, &central);
    till.detach().unwrap();
    store.run("meshctl leave").unwrap();
    let moved = store.run(&format!("meshctl join {}", run(admin, "token create")));
    assert!(moved.unwrap_err().to_string().contains("still holds addresses"));
    store.run(&format!("meshctl join {}", run(admin, "token create --prefix-length 24"))).unwrap();
    wait_for_ping(&edge.pod("again").unwrap(), &central);
    run(admin, "peer revoke h3");
    shows(edge, "status", "revoked");
    run(admin, "peer remove --force --wait h3");
}
