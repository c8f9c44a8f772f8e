//! What the daemon reports when a file that it reads is missing.

use std::fs;

use meshwork_api::model::Status;
use meshwork_lab::Lab;

use crate::support::wait_until;

#[test]
fn a_missing_kubeconfig_is_logged_once_with_a_remedy() {
    let lab = Lab::build("nokubeconf").unwrap().hosts(1).without_daemons().unwrap();
    let host = lab.host(1);
    let missing = host.directory().join("missing");
    host.start_with(&["--service-proxy", "--kubeconfig", missing.to_str().unwrap()]).unwrap();
    let fault = format!("cannot read --kubeconfig {}: No such file or directory", missing.display());
    wait_until("the fault from both components that use the file", || {
        let reasons = host.get::<Status>("/v1/status").map(|status| status.reasons.concat()).unwrap_or_default();
        ["cluster DNS", "service proxy"].iter().all(|component| reasons.contains(&format!("{component}: {fault}")))
    });
    let log = fs::read_to_string(host.log()).unwrap();
    let errors = Vec::from_iter(log.lines().filter(|line| line.contains("ERROR") && line.contains("kubeconfig")));
    assert!(matches!(errors[..], [line] if line.contains(&fault) && line.contains("create the file")), "{log}");
}
