//! Fixed addresses on any node.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use meshwork_lab::{Lab, Progress, eventually, took};

use crate::addresses::ManualPod;

const DEADLINE: Duration = Duration::from_secs(20);

#[test]
fn consecutive_fixed_addresses_work_on_any_node_and_follow_their_pods() {
    let lab = Lab::build("fixed").unwrap().hosts(3).up().unwrap();
    // These are in the minimum-size block that holds the first node's own address.
    let address = |number: usize| Ipv4Addr::new(10, 32, 0, 10 + u8::try_from(number).unwrap());
    let attach = |pod: &ManualPod<'_>, number: usize| {
        pod.try_attach(&["--ip", &address(number).to_string(), "--namespace", "shop", "--pod", &format!("db-{number}")])
    };
    let all_reach_each_other = |pods: &[&ManualPod<'_>]| {
        eventually(DEADLINE, "pods that reach each other", || {
            let failed = (0..9).find(|pair| !pods[pair / 3].reaches(address(pair % 3)));
            Ok(failed.map_or(Progress::Done(()), |pair| Progress::Missing(format!("pair {pair}"))))
        })
        .unwrap();
    };
    let pods = [0, 1, 2].map(|number| ManualPod::new(lab.host(number + 1), "db"));
    pods.iter().enumerate().for_each(|(number, pod)| assert_eq!(attach(pod, number), Ok(address(number))));
    all_reach_each_other(&pods.each_ref());

    let moved = ManualPod::new(lab.host(3), "moved");
    let refused = eventually(DEADLINE, "a refusal that names the holder", || {
        let message = attach(&moved, 1).unwrap_err();
        Ok(if message.contains("pod shop/db-1") { Progress::Done(message) } else { Progress::Missing(message) })
    })
    .unwrap();
    assert!(refused.contains("(h2)") && refused.contains("release it there"), "{refused}");
    pods[1].detach();
    let started_at = Instant::now();
    assert_eq!(attach(&moved, 1), Ok(address(1)));
    took("a fixed address moved away from its neighbours", started_at.elapsed());
    all_reach_each_other(&[&pods[0], &moved, &pods[2]]);
}
