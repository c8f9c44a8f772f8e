//! What the daemon reports when a file that it reads is slow or missing.

use std::fs::{self, File};

use meshwork_api::model::StatusReport;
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
