//! A cluster joins with a token from the Helm chart and follows a rotation, against a real API server and under the role that we ship.

use std::time::Duration;
use std::{fs, thread};

use data_encoding::BASE64;
use meshwork_api::credentials::Tokens;
use meshwork_api::rotation::Rotation;
use meshwork_lab::{Binaries, Host, Lab, Progress, eventually};
use serde_json::{Value, json};

use crate::pod_network::{config_map, install};
use crate::policy_input::kubectl;
use crate::proxy::start_proxy;
use crate::server::ApiServer;
use crate::support::wait_until;
use crate::tools;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");

#[test]
fn a_cluster_joins_with_a_token_and_its_secret_follows_the_mesh() {
    let lab = Lab::build("k8stoken").unwrap().hosts(3).flags(1, &["--tcp-listen", "443"]);
    let lab = lab.environment(1, "MESHD_OTHER_RANGE", "10.64.0.0/12");
    // The default range overlaps this API server's Service CIDR.
    let lab = lab.environment(1, "MESHD_IPAM_RANGE", "10.48.0.0/12").without_daemons().unwrap();
    let (member, node) = (lab.host(1), lab.host(2));
    member.start().unwrap();
    let api = install(node);
    api.apply(&json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "h2" } })).unwrap();
    member.meshctl(&["status", "--wait"]).unwrap();

    // The cluster reaches the member only through the proxy in its settings.
    let _proxy = start_proxy(lab.host(3), 3128, "");
    lab.cut(1, 2).unwrap();
    let token = member.meshctl(&["token", "create", "--uses", "1", "--cluster", "west"]).unwrap();
    install_chart_settings(node, &api, &token, &format!("http://{}:3128", lab.host(3).underlay()[0]));
    thread::scope(|scope| {
        for state in ["first", "second"] {
            scope.spawn(move || prepare(node, state));
        }
    });
    lab.heal().unwrap();
    let [issued] = &member.get::<Tokens>("/v1/tokens").unwrap().tokens[..] else { panic!("one token") };
    assert_eq!(issued.uses, 1, "the cluster is one use");
    assert_eq!(stored_secret(node, &api), secret_of(member));

    member.meshctl(&["token", "revoke", &issued.id]).unwrap();
    let settings = prepare(node, "late");
    let peer = format!(r#"peer = ["{}""#, member.underlay()[0]);
    for line in [r#"cluster = "west""#, r#"other-range = ["10.64.0.0/12"]"#, r#"ipam-init = "join""#, &peer] {
        assert!(settings.contains(line), "a later node needs no token: {line} in {settings}");
    }

    api.apply(&config_map("meshwork", &json!({ "MESHD_IPAM_RANGE": "10.64.0.0/12" }))).unwrap();
    let settings = prepare(node, "separate");
    assert!(settings.contains(r#"other-range = ["10.48.0.0/12"]"#) && !settings.contains("ipam-init"), "{settings}");
    api.delete(&config_map("meshwork", &json!({})));

    the_secret_follows_a_rotation(member, node, lab.host(3), &api);
}

fn the_secret_follows_a_rotation(member: &Host, node: &Host, stolen: &Host, api: &ApiServer) {
    let (state, socket) = (node.directory().join("first"), format!("--socket={}", node.socket().display()));
    let daemon = [
        Binaries::find().unwrap().meshd.display().to_string(),
        format!("--config={}/node.toml", state.display()),
        format!("--state-dir={}", state.display()),
        socket.clone(),
    ];
    let _daemon = node.namespace().spawn(daemon, &node.log()).unwrap();
    node.meshctl(&["status", "--wait"]).unwrap();
    let original = secret_of(member);
    member.meshctl(&["secret", "rotate"]).unwrap();
    assert_ne!(secret_of(member), original);
    assert_eq!(stored_secret(node, api), original, "the sidecar is not running yet");
    prepare(node, "first");

    let [plugins, networks] = ["plugins", "networks"].map(|flag| format!("--{flag}={}", state.display()));
    let sidecar = mesh_cluster(node, &["follow", &socket, &plugins, &networks]);
    let _sidecar = node.namespace().spawn(sidecar, &node.directory().join("sidecar.log")).unwrap();
    eventually(Duration::from_secs(60), "the new secret in the Secret", || {
        let is_stored = stored_secret(node, api) == secret_of(member);
        Ok(if is_stored { Progress::Done(()) } else { Progress::Missing("the old secret".into()) })
    })
    .unwrap();
    for state in ["first", "second", "new"] {
        prepare(node, state);
        let written = fs::read_to_string(node.directory().join(state).join("secret")).unwrap();
        assert_eq!(written.trim(), secret_of(member), "a node that is up to date, one that was offline, and a new one");
    }
    a_revocation_removes_planted_secrets(member, node, stolen, api);
}

/// The stolen node makes a secret of its own the primary, and adds a cluster.
fn a_revocation_removes_planted_secrets(member: &Host, node: &Host, stolen: &Host, api: &ApiServer) {
    fs::write(stolen.secret(), secret_of(member)).unwrap();
    stolen.start_with(&["--ipam-range", "10.48.0.0/12", "--ipam-init", "join"]).unwrap();
    wait_until("the stolen node to join", || member.get::<Rotation>("/v1/secret").unwrap().members == 3);
    let plant = |data: Value| {
        let patch = json!({ "stringData": data }).to_string();
        assert!(
            kubectl(node, api, &["-n", "kube-system", "patch", "secret", "meshwork", "-p", &patch]).status.success()
        );
    };
    let installed = |state: &str| {
        let settings = prepare(node, state);
        ["/secret", "/cluster-secret"].map(|file| settings.matches(file).count())
    };
    let clusters = json!([{ "cluster": "planted", "secret": "c7".repeat(32) }]).to_string();
    plant(json!({ "secret": "b6".repeat(32), "accepted": secret_of(member), "cluster-secrets": clusters }));
    assert_eq!(installed("before"), [2, 1]);

    member.meshctl(&["peer", "revoke", "h3", "--timeout", "90"]).unwrap();
    wait_until("the planted secret to be replaced", || stored_secret(node, api) == secret_of(member));
    assert_eq!(installed("after"), [1, 0]);

    // The first step of a manual rotation is reported, but not undone.
    plant(json!({ "accepted": "d8".repeat(32) }));
    wait_until("a warning", || node.meshctl(&["status"]).is_ok_and(|status| status.contains("in key `accepted`")));
    assert_eq!(installed("manual"), [2, 0]);
}

/// Applies the Secret and the ConfigMaps as the chart renders them.
fn install_chart_settings(host: &Host, api: &ApiServer, token: &str, proxy: &str) {
    let [file, manifest] = ["token", "settings.yaml"].map(|name| host.directory().join(name).display().to_string());
    fs::write(&file, token).unwrap();
    let (helm, value) =
        (tools::bin("kubernetes").join("helm").display().to_string(), format!("--set-file=join={file}"));
    let proxy = format!("--set=settings.HTTPS_PROXY={proxy}");
    let template =
        [&helm, "template", "meshwork", CHART, "--namespace=kube-system", "--kube-version=1.34", &value, &proxy];
    fs::write(&manifest, host.exec(template.into_iter().chain(["--show-only=templates/settings.yaml"])).unwrap())
        .unwrap();
    let output = kubectl(host, api, &["apply", "--validate=false", "-f", &manifest]);
    assert!(output.status.success(), "{output:?}");
}

fn stored_secret(host: &Host, api: &ApiServer) -> String {
    let output = kubectl(host, api, &["-n", "kube-system", "get", "secret", "meshwork", "-o=jsonpath={.data.secret}"]);
    String::from_utf8(BASE64.decode(&output.stdout).unwrap()).unwrap()
}

fn secret_of(host: &Host) -> String {
    fs::read_to_string(host.secret()).unwrap().trim().to_owned()
}

fn mesh_cluster(host: &Host, arguments: &[&str]) -> Vec<String> {
    let program = Binaries::find().unwrap().mesh_cluster.display().to_string();
    let kubeconfig = format!("--kubeconfig={}/node.config", host.directory().display());
    [program, kubeconfig].into_iter().chain(arguments.iter().chain(&["--node=h2"]).map(ToString::to_string)).collect()
}

/// Runs the init container with this state directory, and returns the daemon's settings.
fn prepare(host: &Host, state: &str) -> String {
    let state = host.directory().join(state).display().to_string();
    let paths = ["--plugins", &state, "--state-dir", &state, "--settings", &format!("{state}/node.toml")];
    host.exec(mesh_cluster(host, &[&["prepare", "--plugin=/dev/null"], &paths[..]].concat())).unwrap();
    fs::read_to_string(format!("{state}/node.toml")).unwrap()
}
