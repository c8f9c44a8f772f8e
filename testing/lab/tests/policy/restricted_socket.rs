//! The sidecars' restricted sockets, and the controller behind its own.

use std::fs;

use meshwork_api::client::Client;
use meshwork_api::sidecar::Sidecar;
use meshwork_lab::{Binaries, Host, Lab, Running};
use serde_json::Value;

use super::manifests::{DB_FROM_WEB, Manifests};
use super::{enforces, listen, reaches};
use crate::support::{wait_until, wait_until_healthy};

const OPENAPI: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json");

#[test]
fn a_sidecars_socket_serves_only_its_routes() {
    let lab = Lab::build("sidecars").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let secret = fs::read_to_string(host.secret()).unwrap();
    let (status, exported) = host.api().raw_request("POST", "/v1/secret/export", b"{}").unwrap();
    assert!(status == 200 && String::from_utf8_lossy(&exported).contains(secret.trim()), "the full socket exports");

    let reference: Value = serde_json::from_str(&fs::read_to_string(OPENAPI).unwrap()).unwrap();
    let paths = reference["paths"].as_object().unwrap();
    assert!(paths.contains_key("/v1/secret/export"));
    let others = ["/v1/takeover", "/v1/status/../secret/export", "//v1/secret/export", "/v1/secret/export?/v1/status"];
    for sidecar in Sidecar::ALL {
        let client = Client::new(sidecar.socket(&host.socket()));
        for path in paths.keys().map(String::as_str).chain(others) {
            for method in ["GET", "POST"] {
                // The body is invalid, so an allowed request changes nothing.
                let (status, body) = client.raw_request(method, path, b"").unwrap();
                assert_eq!(status != 403, sidecar.routes().contains(&(method, path)), "{sidecar:?}: {method} {path}");
                assert!(!String::from_utf8_lossy(&body).contains(secret.trim()), "{sidecar:?}: {method} {path}");
            }
        }
    }
}

/// Starts the controller as the chart does: its directory covers the one with the full socket and the state.
fn start_confined(host: &Host, manifests: &Manifests) -> Running {
    let script = r#"cd "$3" && mount -n --bind "$1" "$2" && exec "$0" --socket "$2/meshd.sock" --policies ."#;
    let own = Sidecar::Policy.socket(&host.socket()).with_file_name("");
    let paths = [Binaries::find().unwrap().mesh_npc, own, host.directory(), manifests.flags()[1].into()];
    let line = ["unshare", "--mount", "sh", "-c", script].map(Into::into).into_iter().chain(paths);
    host.namespace().spawn(line, &host.directory().join("confined.log")).unwrap()
}

#[test]
fn the_controller_works_through_its_socket_across_a_takeover_a_rollback_and_a_rollout() {
    // The daemon warns only under a service manager or in a pod.
    let lab = Lab::build("npcsocket").unwrap().hosts(1).environment(1, "NOTIFY_SOCKET", "").up().unwrap();
    let host = lab.host(1);
    let directory = tempfile::tempdir().unwrap();
    let manifests = Manifests::new(directory.path());
    manifests.put("db", DB_FROM_WEB);
    let controller = start_confined(host, &manifests);
    enforces(host, &["lab/db"]);
    let [db, web] = ["db", "web"].map(|name| host.pod(name).unwrap());
    let _listener = listen(db.namespace());
    // A pod attaches only once the controller has seen it and reported its rules.
    let assert_enforced = |name: &str| {
        enforces(host, &["lab/db"]);
        let new = host.pod(name).unwrap();
        assert!(reaches(web.namespace(), &db) && !reaches(new.namespace(), &db), "{name}");
        wait_until_healthy(host);
        assert_eq!(host.meshctl(&["status"]).unwrap().contains("mesh-npc uses the full"), name == "rollback", "{name}");
    };
    assert_enforced("confined");
    assert!(host.purge_policies().is_err(), "the purge sees the running controller");

    host.take_over().unwrap();
    assert_enforced("takeover");

    drop(controller);
    let controller = host.start_policy_controller(&manifests.flags()).unwrap();
    assert_enforced("rollback");

    drop(controller);
    let _controller = start_confined(host, &manifests);
    assert_enforced("rollout");
    manifests.remove("db");
    let other = host.pod("other").unwrap();
    wait_until("the policy to be lifted", || super::connect(other.namespace(), db.ipv4().unwrap()).is_some());
}
