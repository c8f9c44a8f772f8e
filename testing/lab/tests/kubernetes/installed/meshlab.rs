//! `meshlab cluster up`, used as its output says.

use std::process::Command;

use meshwork_lab::Binaries;

#[test]
#[ignore = "takes minutes: make test-long"]
fn one_command_leaves_a_cluster_that_runs_pods() {
    let script = r#"
        trap '"$0" down --name trial' EXIT
        printed=$("$0" cluster up --name trial)
        eval "$(echo "$printed" | grep '^  ')"
        kubectl wait --for=condition=Ready pod/shell --timeout=90s
        kubectl exec shell -- dig +short kubernetes.default.svc.cluster.local
        kubectl meshwork status
        ! kubectl --token=lab get nodes"#;
    let output = Command::new("sh")
        .args(["-ec", script])
        .arg(Binaries::find().unwrap().meshd.with_file_name("meshlab"))
        .output()
        .unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(
        output.status.success() && printed.contains("10.96.0.1\n") && printed.contains("=== h2"),
        "{printed}{errors}"
    );
}
