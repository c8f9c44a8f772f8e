//! What the daemon reports when a file that it reads is slow or missing.

use std::fs::{self, File};

use meshwork_api::model::{Status, StatusReport};
use meshwork_api::vpc::VpcRoutes;
use meshwork_lab::Lab;

use crate::support::wait_until;

#[test]
fn a_report_whose_read_hangs_does_not_stall_the_daemon() {
    let lab = Lab::build("slowreport").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let path = VpcRoutes::path(&host.socket());
    let new = path.with_extension("new");
    let publish = |count: u64| {
        fs::write(&new, format!(r#"{{"installed":{count}}}"#)).unwrap();
        fs::rename(&new, &path).unwrap();
    };
    let installed = || host.get::<StatusReport>("/v1/status").unwrap().vpc_routes.map(|routes| routes.installed);
    publish(1);
    wait_until("the report", || installed() == Some(1));

    host.exec(["mkfifo", new.to_str().unwrap()]).unwrap();
    fs::rename(&new, &path).unwrap();
    // This returns once the daemon has opened the pipe. Its read then hangs until the pipe is closed.
    let pipe = File::options().write(true).open(&path).unwrap();
    assert_eq!(installed(), Some(1));
    host.pod("pod").unwrap();

    publish(2);
    drop(pipe);
    wait_until("the next report", || installed() == Some(2));
}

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
