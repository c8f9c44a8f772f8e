//! An encrypted path under traffic survives secret rotation, rekeying, roaming and a killed daemon. Checked with `ping`
//! and `iperf3`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use meshwork_api::model::Paths;
use meshwork_lab::{Host, Iperf, Lab, Ping, PingStats, Pod, Progress, Rate, eventually, figure, took_within};
use meshwork_sys::process::Signal;

use crate::support::wait_for_ping;

const DEADLINE: Duration = Duration::from_secs(20);
/// The ping interval, which converts lost requests into outage time.
const INTERVAL: Duration = Duration::from_millis(10);
const REQUESTS: u32 = 800;
/// Enough requests to outlast a session key.
const REKEY_REQUESTS: u32 = 14_000;
/// The target for the longest outage.
const OUTAGE_TARGET: Duration = Duration::from_secs(1);
/// Rate of the TCP stream in Mbit/s. Low enough that the queues outlast a stalled daemon, so no echo request is dropped.
const STREAM: u64 = 5;
/// The minimum that the TCP stream must carry, in a debug build on a busy machine.
const MIN_BYTES: f64 = 1e6;

/// A pod on each of two hosts that require encryption.
fn pods(lab: &Lab) -> [Pod; 2] {
    let pods = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    wait_for_ping(&pods[0], &pods[1]);
    pods
}

/// Runs an action during pings and a TCP stream, which must survive it. Returns the ping result.
fn under_traffic(lab: &Lab, pods: &[Pod; 2], requests: u32, action: impl FnOnce()) -> PingStats {
    let to = pods[1].ipv4().unwrap();
    let _server = Iperf::serve(pods[1].namespace(), &lab.host(2).directory().join("iperf3.log")).unwrap();
    let seconds = u32::try_from((INTERVAL * requests).as_secs()).unwrap();
    thread::scope(|scope| {
        let pings = scope.spawn(|| Ping::to(to).count(requests).every(INTERVAL).run(pods[0].namespace()).unwrap());
        let stream = scope.spawn(|| Iperf::send_at(pods[0].namespace(), to, Rate::megabits(STREAM), seconds).unwrap());
        eventually(DEADLINE, "iperf3's control and data connections", || {
            let sockets = pods[0].namespace().exec(["ss", "-Htn", "state", "established"])?;
            Ok(if sockets.lines().count() >= 2 { Progress::Done(()) } else { Progress::Missing(sockets) })
        })
        .unwrap();
        action();
        assert!(!pings.is_finished(), "the pings outlast the action");
        let bytes = stream.join().unwrap().bytes;
        assert!(bytes > MIN_BYTES, "{bytes} bytes of TCP");
        pings.join().unwrap()
    })
}

/// Follows the three documented steps. Each host accepts the secrets in both files and uses the first as primary.
#[test]
fn secret_rotation_loses_no_packets() {
    let accepted = |host: u16| PathBuf::from(format!("/run/meshlab/rotation/h{host}/accepted"));
    let flags = [1, 2].map(|host| accepted(host).to_str().unwrap().to_owned());
    let lab = Lab::build("rotation").unwrap().hosts(2);
    let lab = lab.flags(1, &["--secret-file", &flags[0]]).flags(2, &["--secret-file", &flags[1]]);
    let mut lab = lab.without_daemons().unwrap();
    let old = fs::read_to_string(lab.host(1).secret()).unwrap();
    let [new, unused, next] = [1_u8, 2, 3].map(|number| format!("{number:02x}").repeat(32));
    [1, 2].map(accepted).iter().for_each(|path| write_secret(path, &unused));
    lab.start().unwrap();

    let step = |first: &str, second: &str| {
        for host in lab.hosts() {
            let before = times_read(host);
            write_secret(&host.secret(), first);
            write_secret(&accepted(host.number().get()), second);
            host.signal(Signal::Hangup).unwrap();
            eventually(DEADLINE, "secrets read again", || {
                Ok(if times_read(host) > before {
                    Progress::Done(())
                } else {
                    Progress::Missing("a line in the log".into())
                })
            })
            .unwrap();
        }
    };
    let answers = under_traffic(&lab, &pods(&lab), REQUESTS, || {
        step(&old, &new);
        step(&new, &old);
        step(&new, &next);
        lab.wait_until_ready(DEADLINE).unwrap();
    });
    assert_eq!(answers.received, REQUESTS, "no request and no answer is lost");
    figure(format_args!("0 of {REQUESTS} echo requests lost during secret rotation"));
}

#[test]
#[ignore = "waits two minutes for a rekey: make test-long"]
fn rekeying_loses_no_packets() {
    let lab = Lab::build("rekey").unwrap().hosts(2).up().unwrap();
    let key_age = || -> Option<f64> {
        let paths = lab.host(1).get::<Paths>("/v1/paths").unwrap().paths;
        paths.into_iter().find(|path| path.nickname == "h2")?.handshake_age_s
    };
    let answers = under_traffic(&lab, &pods(&lab), REKEY_REQUESTS, || {
        let mut oldest = 0.0;
        eventually(INTERVAL * REKEY_REQUESTS, "new keys", || {
            let Some(age) = key_age() else { return Ok(Progress::Missing("no session".into())) };
            let before = std::mem::replace(&mut oldest, age);
            Ok(if age < before { Progress::Done(()) } else { Progress::Missing(format!("keys of {age:.0} s")) })
        })
        .unwrap();
    });
    assert_eq!(answers.received, REKEY_REQUESTS, "no request and no answer is lost");
    figure(format_args!("0 of {REKEY_REQUESTS} echo requests lost during rekeying"));
}

fn write_secret(path: &Path, secret: &str) {
    fs::write(path, secret).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

fn times_read(host: &Host) -> usize {
    fs::read_to_string(host.log()).unwrap().matches("reloaded the secret files").count()
}

#[test]
fn the_path_follows_a_roaming_host() {
    let lab = Lab::build("roaming").unwrap().hosts(2).up().unwrap();
    let (host, fabric) = (lab.host(2), lab.fabric().namespace());
    let answers = under_traffic(&lab, &pods(&lab), REQUESTS, || {
        fabric.exec("ip address add 198.19.255.1/30 dev h2".split(' ')).unwrap();
        host.exec("ip address add 198.19.255.2/30 dev eth0".split(' ')).unwrap();
        host.exec("ip route replace default via 198.19.255.1".split(' ')).unwrap();
        host.exec(["ip", "address", "delete", &format!("{}/30", host.number().address4()), "dev", "eth0"]).unwrap();
        eventually(DEADLINE, "path to another address", || {
            let path = lab.host(1).get::<Paths>("/v1/paths")?.paths.into_iter().find(|path| path.nickname == "h2");
            let endpoint = path.and_then(|path| path.endpoint).map(|endpoint| endpoint.ip().to_string());
            let moved = endpoint.as_deref().is_some_and(|address| address != host.number().address4().to_string());
            Ok(if moved { Progress::Done(()) } else { Progress::Missing(format!("{endpoint:?}")) })
        })
        .unwrap();
    });
    assert!(answers.received > REQUESTS / 2, "{answers:?}");
    took_within("traffic resumed after roaming", INTERVAL * (REQUESTS - answers.received), OUTAGE_TARGET);
}

#[test]
fn encrypted_traffic_resumes_after_a_kill() {
    let lab = Lab::build("stall").unwrap().hosts(2).up().unwrap();
    let answers = under_traffic(&lab, &pods(&lab), REQUESTS, || {
        lab.host(1).kill().unwrap();
        lab.host(1).start().unwrap();
        lab.wait_until_ready(DEADLINE).unwrap();
    });
    assert!(answers.received > REQUESTS / 2, "{answers:?}");
    took_within("encrypted traffic resumed after a kill", INTERVAL * (REQUESTS - answers.received), OUTAGE_TARGET);
}
