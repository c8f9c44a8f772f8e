//! Network policies apply to multicast, although it bypasses nftables. Egress rules match the group, and ingress rules
//! match the sender.

use std::fs;
use std::path::Path;
use std::time::Duration;

use meshwork_api::policy::PolicyList;
use meshwork_lab::{Host, Lab, Progress, eventually, took};

use super::{DEADLINE, GROUPS, Listener, Sender};
use crate::support::wait_until;

const PODS: &str = "
{kind: Pod, apiVersion: v1, metadata: {name: radio, namespace: lab, labels: {app: radio}}}
---
{kind: Pod, apiVersion: v1, metadata: {name: noise, namespace: lab, labels: {app: noise}}}
---
{kind: Pod, apiVersion: v1, metadata: {name: ear, namespace: lab, labels: {app: ear}}}
";

/// `ear` accepts only `radio`, on one port.
const EAR: &str = "
kind: NetworkPolicy
apiVersion: networking.k8s.io/v1
metadata: {name: ear, namespace: lab}
spec:
  podSelector: {matchLabels: {app: ear}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: radio}}}]
    ports: [{port: 5000, protocol: UDP}]
";

/// `radio` may send only to the groups in this block.
const RADIO: &str = "
kind: NetworkPolicy
apiVersion: networking.k8s.io/v1
metadata: {name: radio, namespace: lab}
spec:
  podSelector: {matchLabels: {app: radio}}
  policyTypes: [Egress]
  egress:
  - to: [{ipBlock: {cidr: BLOCK}}]
";

fn wait_for(hosts: &[Host], policies: usize) {
    for host in hosts {
        eventually(DEADLINE, "the policies to be in force", || {
            let list = host.get::<PolicyList>("/v1/policy");
            let enforced = list.as_ref().is_ok_and(|list| list.enforced && list.policies.len() == policies);
            Ok(if enforced { Progress::Done(()) } else { Progress::Missing(format!("{list:?}")) })
        })
        .unwrap();
    }
}

/// Waits until the listener receives packets, or receives none.
fn wait_for_reception(subscribed: &Listener, receives: bool) {
    eventually(DEADLINE, &format!("a listener that hears: {receives}"), || {
        let count = subscribed.receive_for(Duration::from_millis(200)).len();
        Ok(if (count > 0) == receives { Progress::Done(()) } else { Progress::Missing(format!("{count} packets")) })
    })
    .unwrap();
}

fn write(directory: &Path, name: &str, text: &str) {
    let new = directory.join(".new");
    fs::write(&new, text).unwrap();
    fs::rename(new, directory.join(name)).unwrap();
}

#[test]
fn policies_restrict_senders_and_receivers() {
    let lab = Lab::build("spoken").unwrap().hosts(2).up().unwrap();
    let directory = lab.host(1).directory().join("manifests");
    fs::create_dir(&directory).unwrap();
    write(&directory, "pods.yaml", PODS);
    let flags = ["--policies", directory.to_str().unwrap()];
    let controllers: Vec<_> = lab.hosts().iter().map(|host| host.start_policy_controller(&flags).unwrap()).collect();
    wait_for(lab.hosts(), 0);
    let [radio, noise] = ["radio", "noise"].map(|name| lab.host(1).pod(name).unwrap());
    let ear = lab.host(2).pod("ear").unwrap();
    let subscribed = Listener::join(ear.namespace(), GROUPS[0]);
    let stream = Sender::begin(noise.namespace(), GROUPS[0]);
    wait_for_reception(&subscribed, true);

    write(&directory, "ear.yaml", EAR);
    wait_for(lab.hosts(), 1);
    let started_at = std::time::Instant::now();
    wait_for_reception(&subscribed, false);
    took("a policy ended a stream to a group", started_at.elapsed());
    let wanted = Sender::begin(radio.namespace(), GROUPS[0]);
    wait_for_reception(&subscribed, true);
    let radio4 = radio.ipv4().unwrap();
    let only_radio = |count| (0..count).all(|_| subscribed.receive(DEADLINE).unwrap().1.ip() == radio4);
    // The silence above may have been a stall, with packets from before the policy still queued.
    wait_until("a stream without noise", || only_radio(200));
    assert!(only_radio(50), "noise stays blocked");

    write(&directory, "radio.yaml", &RADIO.replace("BLOCK", "239.9.0.0/16"));
    wait_for(lab.hosts(), 2);
    wait_for_reception(&subscribed, false);
    let explained = |from: &str| {
        let line = ["policy", "explain", "--group", &GROUPS[0].to_string(), from, "lab/ear", "5000/udp"];
        let answer = lab.host(2).namespace().output(lab.host(2).meshctl_line(&line)).unwrap();
        (answer.status.code(), String::from_utf8(answer.stdout).unwrap())
    };
    let ((no, why), (_, why_noise)) = (explained("lab/radio"), explained("lab/noise"));
    assert!(no == Some(1) && why.starts_with("deny") && why.contains("lab/radio: isolated by lab/radio"), "{why}");
    assert!(why_noise.contains("lab/ear: isolated by lab/ear"), "{why_noise}");
    write(&directory, "radio.yaml", &RADIO.replace("BLOCK", "239.1.0.0/16"));
    wait_for_reception(&subscribed, true);
    // The stream shows only that h1 has read the file.
    wait_until("the new policy on h2", || explained("lab/radio").0 == Some(0));
    let (yes, why) = explained("lab/radio");
    assert!(yes == Some(0) && why.contains("ingress of lab/ear: pass"), "{why}");
    assert_eq!(explained("lab/nobody").0, Some(2), "an unknown pod has no verdict");
    drop((stream, wanted, controllers));
}
