//! A cluster with its own secret can neither send as another cluster's pods nor read its rules.

use std::fs;

use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceVerdict};
use meshwork_lab::Lab;

use super::{NFT_UNDO, finds, finds_nothing, listen, nft_rule, shell, step, trace_until};

const RANGE_A: &str = "10.32.0.0/12,fd4d:6573:6877::/48";
const RANGE_B: &str = "10.64.0.0/12,fd4d:6573:6878::/48";

#[test]
fn a_cluster_secret_gives_only_the_source_side() {
    let (secret, file) = ("2b".repeat(32), "/run/meshlab/traceclusters/of-b");
    let lab = Lab::build("traceclusters").unwrap().hosts(2).secret(2, &secret);
    let lab =
        lab.environment(1, "MESHD_CLUSTER_SECRET", &format!("b={file}")).environment(1, "MESHD_OTHER_RANGE", RANGE_B);
    let lab = lab.environment(2, "MESHD_IPAM_RANGE", RANGE_B).environment(2, "MESHD_OTHER_RANGE", RANGE_A);
    let lab = lab.without_daemons().unwrap();
    fs::write(file, &secret).unwrap();
    let (trusted, limited) = (lab.host(1), lab.host(2));
    trusted.start_with(&["--cluster", "a", "--remote-diagnostics", "mesh"]).unwrap();
    limited.start_with(&["--cluster", "b", "--ipam-init", "seed", "--remote-diagnostics", "mesh"]).unwrap();
    lab.hosts().iter().for_each(|host| drop(crate::support::wait_until_healthy(host)));
    let [db, web] = [trusted.pod("db").unwrap(), limited.pod("web").unwrap()];
    let _listeners = [db.namespace(), web.namespace()].map(listen);

    // Positive control: the holder of the mesh secret traces in both directions.
    finds_nothing(trusted, "b/lab/web a/lab/db:80");
    finds_nothing(trusted, "db web:80");

    let (report, _) = trace_until(limited, "web db:80", |report| report.verdict == TraceVerdict::Reachable);
    assert_eq!(step(&report, Stage::Delivery).cause, Some(Cause::Forbidden));
    assert!(report.steps.iter().all(|step| step.stage != Stage::IngressPolicy), "{report:#?}");

    let counter = "nft 'add table inet seen; add chain inet seen c { type filter hook input priority 0; }; \
                   add rule inet seen c tcp dport 80 counter'";
    shell(web.namespace(), counter);
    let has_received = || !web.exec(["nft", "list", "table", "inet", "seen"]).unwrap().contains("packets 0 ");
    let (report, _) = trace_until(limited, "db web:80", |report| report.steps[0].cause == Some(Cause::Forbidden));
    assert_eq!((report.verdict, report.steps.len(), has_received()), (TraceVerdict::Inconclusive, 1, false));
    finds_nothing(trusted, "db web:80");
    assert!(has_received());

    shell(trusted.namespace(), &nft_rule("forward", "tcp dport 80 drop comment \"private\""));
    let own =
        finds("another cluster's firewall", trusted, "web db:80", (Stage::Firewall, "h1", Cause::Firewall, "private"));
    assert!(own.remedy.unwrap().contains("nft insert"));
    let (report, _) =
        trace_until(limited, "web db:80", |report| report.steps.last().unwrap().cause == Some(Cause::NoReply));
    assert_eq!(step(&report, Stage::Route).node, "h2");
    assert!(
        !format!("{report:?}").contains("private") && report.steps.iter().all(|step| step.rule.is_none()),
        "{report:#?}"
    );

    // A command from the limited cluster is shown only there.
    shell(trusted.namespace(), NFT_UNDO);
    shell(limited.namespace(), &nft_rule("forward", "tcp dport 80 drop"));
    let expected = (Stage::Firewall, "h2", Cause::Firewall, "tcp dport 80 drop");
    for (host, arguments, is_shown) in
        [(trusted, "db web:80", false), (trusted, "web db:80", false), (limited, "web db:80", true)]
    {
        let remedy = finds("a firewall in the limited cluster", host, arguments, expected).remedy.unwrap();
        assert_eq!(remedy.contains("nft insert"), is_shown, "{remedy}");
    }
}
