//! Mistakes in manifests neither open pods nor stop the controller.

use meshwork_api::model::Status;
use meshwork_api::policy::PolicyList;
use meshwork_lab::{Host, Lab, Progress, eventually};

use super::manifests::{DB_FROM_WEB, Manifests};
use super::{DEADLINE, connect, enforces, listen, reaches};

const STRAY_DASH: &str = "
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: dash}
spec:
- tier: Admin
";

fn reports(host: &Host, cause: &str) {
    eventually(DEADLINE, cause, || {
        Ok(match host.get::<PolicyList>("/v1/policy") {
            Ok(list) if list.enforced && list.faults.iter().any(|fault| fault.contains(cause)) => Progress::Done(()),
            other => Progress::Missing(format!("{other:?}")),
        })
    })
    .unwrap();
}

/// Waits until the node is ready, and unhealthy for this cause or else healthy.
fn wait_for_status(host: &Host, cause: Option<&str>) {
    eventually(DEADLINE * 2, cause.unwrap_or("a healthy node"), || {
        let Status { ready, healthy, reasons, .. } = host.get("/v1/status")?;
        let matches = cause.map_or(healthy, |cause| !healthy && reasons.iter().any(|reason| reason.contains(cause)));
        Ok(if ready && matches { Progress::Done(()) } else { Progress::Missing(format!("{reasons:?}")) })
    })
    .unwrap();
}

#[test]
fn a_broken_policy_stays_enforced_and_later_changes_apply() {
    let lab = Lab::build("policybad").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let manifests = Manifests::new(&host.directory());
    manifests.put("db", DB_FROM_WEB);
    let controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &["lab/db"]);
    let [db, web, other] = ["db", "web", "other"].map(|name| host.pod(name).unwrap());
    let _listener = listen(db.namespace());
    let holds_despite = |cause: &str| {
        reports(host, cause);
        assert!(reaches(web.namespace(), &db) && connect(other.namespace(), db.ipv4().unwrap()).is_none(), "{cause}");
    };

    manifests.put("dash", STRAY_DASH);
    reports(host, "dash.yaml:5: ");
    manifests.put("db", &DB_FROM_WEB.replace("lab}", "lab, labels: {release: 7}}"));
    holds_despite("labels.release");
    manifests.put("db", "kind: [");
    holds_despite("syntax error");
    drop(controller);
    let _controller = host.start_policy_controller(&manifests.flags()).unwrap();
    holds_despite("previous version of policy lab/db");
    let explain = host.meshctl_line(&["policy", "explain", "lab/web", "lab/db", "5432"]);
    assert_eq!(host.namespace().output(explain).unwrap().status.code(), Some(2));
    wait_for_status(host, Some("dash.yaml:5: "));
    assert_eq!(host.exec(["curl", "-s", "http://127.0.0.1:6781/readyz"]).unwrap().trim(), "ready");

    manifests.remove("db");
    enforces(host, &[]);
    assert!(reaches(other.namespace(), &db));
    std::fs::rename(manifests.flags()[1], host.directory().join("moved")).unwrap();
    reports(host, "cannot read");
    wait_for_status(host, Some("cannot read"));

    std::fs::create_dir(manifests.flags()[1]).unwrap();
    manifests.put("warning", "apiVersion: v1\nkind: ConfigMap\ndata: {a: b}\ndata: {a: c}\n");
    reports(host, "warning: duplicate key");
    wait_for_status(host, None);
}
