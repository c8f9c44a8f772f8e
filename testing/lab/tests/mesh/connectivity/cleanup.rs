//! A test that ends early leaves no lease, link or service.

use meshwork_api::connectivity::{Action, TestResponse};
use meshwork_api::model::Leases;
use meshwork_api::service::Services;
use meshwork_lab::{Lab, Running};
use meshwork_sys::process::{Signal, signal};
use tempfile::TempDir;

use super::{assert_nothing_left, endpoints, links, mesh, start, start_held, step};
use crate::support::wait_until;

fn wait_for_services(lab: &Lab, count: usize) {
    wait_until("the test's services", || lab.host(1).get::<Services>("/v1/services").unwrap().services.len() == count);
}

/// The endpoints of h1 and h3 are complete, and those of h2 are still being created.
pub(super) fn a_signal_removes_everything(lab: &Lab, controller: &Running) {
    for interruption in [Signal::Interrupt, Signal::Term] {
        let test = start_held(lab, controller, &[]);
        wait_for_services(lab, 2);
        signal(test.id(), interruption).unwrap();
        let output = test.wait_with_output().unwrap();
        assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("interrupted"));
        assert_nothing_left(lab);
        signal(controller.id(), Signal::Continue).unwrap();
    }
    signal(controller.id(), Signal::Stop).unwrap();
    let output = start(lab.host(1), &["--timeout", "2"]).wait_with_output().unwrap();
    assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("raise --timeout"));
    assert_nothing_left(lab);
    signal(controller.id(), Signal::Continue).unwrap();
}

pub(super) fn endpoints_are_bounded_and_belong_to_their_creator(lab: &Lab) {
    let request = |number, action| step(lab.host(2), lab.host(1), number, action);
    (1..=4).for_each(|number| assert!(matches!(request(number, Action::Create), Ok(TestResponse::Created { .. }))));
    assert!(request(5, Action::Create).unwrap_err().to_string().contains("4 tests are running already"));
    assert!(step(lab.host(3), lab.host(1), 4, Action::Renew).is_err() && request(4, Action::Renew).is_ok());
    (1..=4).for_each(|number| drop(request(number, Action::Remove).unwrap()));
    assert_nothing_left(lab);
}

/// The endpoints of h1 expire. The daemon of h2 is replaced by a takeover, and that of h3 crashes.
#[test]
#[ignore = "takes minutes: make test-long"]
fn endpoints_outlive_neither_meshctl_nor_meshd() {
    let directory = TempDir::new().unwrap();
    let (lab, controllers) = mesh("testexpiry", directory.path());
    let _pods = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    let mut test = start_held(&lab, &controllers[1], &[]);
    test.kill().unwrap();
    test.wait().unwrap();
    signal(controllers[1].id(), Signal::Continue).unwrap();
    wait_for_services(&lab, 3);

    lab.host(2).take_over().unwrap();
    lab.host(3).kill().unwrap();
    lab.host(3).start().unwrap();
    wait_until("the restarted daemon", || lab.host(3).get::<Leases>("/v1/pods").is_ok());
    for host in lab.hosts() {
        wait_until("the endpoints to expire", || endpoints(host).is_empty() && links(host).is_empty());
        assert_eq!(host.get::<Leases>("/v1/pods").unwrap().leases.len(), 1, "other pods stay");
    }
    assert_nothing_left(&lab);
}
