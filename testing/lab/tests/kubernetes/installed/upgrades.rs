//! Rolling updates of every daemon, while numbered packets flow between two pods that the lab attaches.
//!
//! If `MESHWORK_EARLIER` names a directory with earlier binaries, the upgrade starts from them and passes through a
//! mixed mesh.

use std::time::Instant;

use meshwork_api::model::{Status, VersionInfo};
use meshwork_lab::sequenced::flow_while;
use meshwork_lab::{Error, Host, Lab, figure};

use super::cluster::Cluster;
use super::{images, readme};

/// Datagrams per second.
const RATE: u64 = 500;

/// Changes the image, then rotates the secret by the documented steps.
pub(crate) fn lose_nothing(cluster: &Cluster<'_>, lab: &Lab) {
    lab.hosts().iter().for_each(images::import_next);
    let image = format!("*={}", images::NEXT);
    let upgrade = ["-n", "kube-system", "set", "image", "daemonset/meshwork", &image];
    let status = ["-n", "kube-system", "rollout", "status", "daemonset/meshwork", "--timeout=170s"];
    let version = |host: &Host| host.get::<VersionInfo>("/v1/version").unwrap().version;
    let before = version(lab.host(1));
    under_traffic(cluster, lab, "another image", &|| {
        [&upgrade[..], &status].iter().try_for_each(|words| cluster.try_kubectl(words).map(drop))
    });
    figure(format_args!("version {before} became {}", version(lab.host(1))));

    let [_, _, rotate, _] = readme();
    let secret =
        || cluster.kubectl(&["-n", "kube-system", "get", "secret", "meshwork", "-o", "jsonpath={.data.secret}"]);
    let failed_hooks = || {
        cluster.kubectl(&[
            "-n",
            "kube-system",
            "get",
            "events",
            "--field-selector=reason=FailedPreStopHook",
            "-o",
            "name",
        ])
    };
    let (before, failed) = (secret(), failed_hooks());
    under_traffic(cluster, lab, "another secret", &|| cluster.try_shell(&rotate.join("\n")).map(drop));
    assert_ne!(secret(), before);
    assert_eq!(failed_hooks(), failed, "no preStop hook failed");
}

/// `change` must replace every daemon.
pub(super) fn under_traffic(cluster: &Cluster<'_>, lab: &Lab, what: &str, change: &dyn Fn() -> Result<(), String>) {
    let pods = [1, 2].map(|number| lab.host(number).pod("witness").unwrap());
    let uptime = |host: &Host| host.get::<Status>("/v1/status").unwrap().uptime_s;
    let (before, started_at) = (lab.hosts()[..3].iter().map(uptime).collect::<Vec<_>>(), Instant::now());
    // A panic in the closure would leave the traffic running.
    let (datagrams, bytes, ()) = flow_while((&pods[0], &pods[1]), RATE, || change().map_err(Error::Unproven)).unwrap();
    let took = started_at.elapsed();
    for (host, before) in lab.hosts().iter().zip(before) {
        assert!(uptime(host) < before + took.as_secs_f64() - 1.0, "{} has another daemon", host.number());
    }
    figure(format_args!(
        "{what} on all nodes in {took:.0?}: of {} datagrams {} were lost and {} doubled; TCP lost {} bytes and paused {:.2?}",
        datagrams.sent, datagrams.lost, datagrams.doubled, bytes.lost, bytes.pause
    ));
    assert_eq!((datagrams.lost, datagrams.doubled, bytes.lost), (0, 0, 0));
    pods.into_iter().for_each(|pod| pod.detach().unwrap());
    cluster.wait_for_nodes();
}
