//! BGP against BIRD and FRR in two racks.

mod access;
mod restart;
mod sessions;

use meshwork_api::model::Bgp;
use meshwork_lab::{Host, Lab, Pod};

use crate::racks::Racks;

/// Starts the routers and the daemons. Returns the daemons' flags too.
fn start(name: &str, placement: &[usize], more: &[&str]) -> (Racks, Vec<String>) {
    let mut racks = Racks::build(Lab::build(name).unwrap(), placement);
    racks.start_routers("", "");
    let mut flags = racks.bgp_flags(&racks.password_file());
    flags.extend(more.iter().map(ToString::to_string));
    racks.start_daemons(&flags);
    (racks, flags)
}

/// Creates a pod and waits until the permitted client reaches it in both families.
#[track_caller]
fn reachable_pod(racks: &Racks, host: u16) -> Pod {
    let pod = racks.lab.host(host).pod(&format!("pod{host}")).unwrap();
    for address in pod.addresses() {
        racks.wait_for_route(*address, host);
        racks.wait_for_client(*address, pod.namespace());
    }
    pod
}

fn report(host: &Host) -> Bgp {
    host.get("/v1/bgp").unwrap_or_default()
}

/// The standard output of `meshctl`, whatever its exit status.
fn meshctl(host: &Host, words: &[&str]) -> String {
    String::from_utf8_lossy(&host.namespace().output(host.meshctl_line(words)).unwrap().stdout).into_owned()
}
