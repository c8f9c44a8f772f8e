//! `mesh-aws` behind its restricted socket.

use std::fs;
use std::os::unix::fs::symlink;

use meshwork_api::model::StatusReport;
use meshwork_api::sidecar::Sidecar;
use meshwork_api::vpc::VpcRoutes;
use meshwork_lab::Lab;

use super::cloud::{Cloud, spawn};
use super::{UNENCRYPTED, routes_of, stop, wait_for_routes, wait_for_status};
use crate::addresses::ManualPod;

#[test]
fn the_agent_works_through_its_socket_and_cannot_make_the_daemon_read_other_files() {
    let lab = Lab::build("vpcsocket").unwrap().hosts(2).flags(1, &UNENCRYPTED).flags(2, &UNENCRYPTED).up().unwrap();
    let (cloud, host) = (Cloud::start(&lab), lab.host(2));
    let (table, socket) = (cloud.create_table(&cloud.vpc), Sidecar::Aws.socket(&host.socket()));
    let foreign = cloud.routes(&table);
    let wait = || {
        wait_for_routes(&cloud, &table, || routes_of(&cloud, host).into_iter().chain(foreign.clone()).collect());
        wait_for_status(host, 0, &format!("Routes: {} installed", routes_of(&cloud, host).len()));
    };
    let agent = spawn(host, &format!("--route-table {table} --socket {}", socket.display()));
    wait();
    host.take_over().unwrap();
    let pod = ManualPod::new(host, "moved");
    pod.try_attach(&["--ip", "10.32.0.77"]).unwrap();
    wait();
    assert_eq!(cloud.routes(&table)["10.32.0.77/32"], cloud.interface(host));
    stop(agent);

    let (path, report) = (VpcRoutes::path(&socket), || host.get::<StatusReport>("/v1/status").unwrap().vpc_routes);
    symlink(host.secret(), &path).unwrap();
    assert_eq!(report(), None, "a link is not followed");
    fs::remove_file(&path).unwrap();
    host.exec(["mkfifo", path.to_str().unwrap()]).unwrap();
    assert_eq!(report(), None, "a FIFO does not block the daemon");
}
