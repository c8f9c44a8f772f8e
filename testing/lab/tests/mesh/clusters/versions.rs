//! A cluster with an incompatible version of the control protocol.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use meshwork_api::model::Peers;
use meshwork_lab::{Binaries, Lab, Ping};

use super::{healthy, reach, wait_for_reason};

/// The ALPN identifier.
const PROTOCOL: &[u8] = b"meshwork/1";
const LATER: &[u8] = b"meshwork/2";

/// A copy of the daemon, patched to use another identifier.
struct LaterDaemon(PathBuf);

impl LaterDaemon {
    fn make() -> Self {
        let mut program = fs::read(Binaries::find().unwrap().meshd).unwrap();
        let found = program.windows(PROTOCOL.len()).position(|bytes| bytes == PROTOCOL).expect("it names its protocol");
        program[found..found + LATER.len()].copy_from_slice(LATER);
        let path = std::env::temp_dir().join(format!("meshd-later-{}", std::process::id()));
        fs::write(&path, program).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        Self(path)
    }
}

impl Drop for LaterDaemon {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

#[test]
fn an_incompatible_protocol_is_reported_and_disturbs_no_traffic() {
    let later = LaterDaemon::make();
    let lab = Lab::build("otherversion").unwrap().hosts(4).daemon(3, &later.0);
    let lab = [3, 4].into_iter().fold(lab, |lab, host| lab.environment(host, "MESHD_CLUSTER", "b"));
    let lab = lab.without_daemons().unwrap();
    [1, 2].into_iter().for_each(|host| lab.host(host).start().unwrap());
    [1, 2].into_iter().for_each(|host| healthy(lab.host(host)));
    let pods = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    reach(&pods[0], &pods[1]);

    let traffic = Ping::to(pods[1].ipv4().unwrap()).count(100).every(Duration::from_millis(50));
    let received = std::thread::scope(|scope| {
        let traffic = scope.spawn(|| traffic.run(pods[0].namespace()).unwrap().received);
        lab.host(3).start().unwrap();
        wait_for_reason(lab.host(3), &["does not support control protocol", "install the same version"]);
        traffic.join().unwrap()
    });
    assert_eq!(received, 100, "other traffic is unaffected");
    assert_eq!(lab.host(1).get::<Peers>("/v1/peers").unwrap().peers.len(), 2, "it is no member");
    healthy(lab.host(1));

    // Positive control: a node of the same version joins.
    lab.host(4).start().unwrap();
    healthy(lab.host(4));
    reach(&lab.host(4).pod("pod").unwrap(), &pods[0]);
}
