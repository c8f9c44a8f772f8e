//! Unmodified Debian packages that depend on multicast: avahi (mDNS, RFC 6762) and corosync (cluster membership for
//! Pacemaker and Proxmox). Each has its own mount namespace, as in a container.

use std::path::Path;
use std::time::{Duration, Instant};

use meshwork_lab::{Lab, Pod, Progress, eventually, took};

use super::DEADLINE;

/// Runs a command with a private avahi daemon.
const WITH_AVAHI: &str = r#"set -e
mount --make-rprivate / && mount -t tmpfs none /run && mkdir -p /run/dbus /run/avahi-daemon
dbus-daemon --system --fork
trap 'kill $(cat /run/avahi-daemon/pid) $(cat /run/dbus/pid)' EXIT
avahi-daemon --no-drop-root --no-rlimits --no-chroot >/dev/null 2>&1 &
while ! avahi-daemon --check || ! [ -S /run/avahi-daemon/socket ]; do sleep 0.05; done
"$@"
"#;

/// Repeats until both addresses are found, because one run may resolve only one of them.
const BROWSE: &str = "for look in {1..20}; do
    found=$found$(avahi-browse -rpt _http._tcp)
    [[ $found != *$0* || $found != *$1* ]] || break
done
echo \"$found\"";

#[test]
fn avahi_discovers_a_service_on_another_host() {
    let lab = Lab::build("avahi").unwrap().hosts(3).up().unwrap();
    let [shop, one, two] = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    let with_avahi = |words: &[&str]| {
        let line = ["unshare", "-m", "bash", "-c", WITH_AVAHI, "avahi"].into_iter().chain(words.iter().copied());
        line.map(str::to_owned).collect::<Vec<_>>()
    };
    let log = lab.host(1).directory().join("avahi.log");
    let announce = with_avahi(&["avahi-publish", "-s", "shop", "_http._tcp", "8080"]);
    let mut announced = shop.namespace().spawn(announce, &log).unwrap();
    announced.wait_for("Established", DEADLINE).unwrap();
    for pod in [&one, &two] {
        let started_at = Instant::now();
        let [first, second] = [0, 1].map(|place| format!(";{};8080;", shop.addresses()[place]));
        let found = pod.exec(with_avahi(&["bash", "-c", BROWSE, &first, &second])).unwrap();
        assert!(found.contains(&first) && found.contains(&second), "{found}");
        took("a service on another host was found in both families", started_at.elapsed());
    }
}

/// Runs corosync. The arguments are the addresses of all members.
const COROSYNC: &str = r#"set -e
mount --make-rprivate /
for place in /run /dev/shm /var/lib/corosync /etc/corosync; do mount -t tmpfs none $place; done
mount --bind /dev/null /etc/resolv.conf
number=0
{
    echo "totem { version: 2
        cluster_name: demo
        transport: udp
        interface { ringnumber: 0
            mcastaddr: 239.255.1.1
            mcastport: 5405 } }
        quorum { provider: corosync_votequorum
            expected_votes: $# }
        logging { to_stderr: yes
            to_syslog: no }
        nodelist {"
    for address; do
        number=$((number + 1))
        echo "node { ring0_addr: $address
            name: n$number
            nodeid: $number }"
    done
    echo "}"
} | sed 's/{ /{\n/; s/ } }/\n}\n}/; s/ }$/\n}/' >/etc/corosync/corosync.conf
exec corosync -f
"#;

fn members(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap();
    text.lines().rfind(|line| line.contains("[QUORUM] Members[")).unwrap_or_default().to_owned()
}

#[test]
fn corosync_forms_a_cluster_and_survives_the_loss_of_a_member() {
    let lab = Lab::build("corosync").unwrap().hosts(3).up().unwrap();
    let pods: Vec<Pod> = lab.hosts().iter().map(|host| host.pod("pod").unwrap()).collect();
    let addresses: Vec<String> = pods.iter().map(|pod| pod.ipv4().unwrap().to_string()).collect();
    let logs: Vec<_> = lab.hosts().iter().map(|host| host.directory().join("corosync.log")).collect();
    let begin = |(pod, log): (&Pod, &std::path::PathBuf)| {
        let line = ["unshare", "-m", "bash", "-c", COROSYNC, "corosync"].map(str::to_owned).into_iter();
        pod.namespace().spawn(line.chain(addresses.iter().cloned()), log).unwrap()
    };
    let wait_for = |members_of: &[usize], count: usize| {
        eventually(Duration::from_secs(60), &format!("a cluster of {count}"), || {
            let seen: Vec<String> = members_of.iter().map(|place| members(&logs[*place])).collect();
            let is_whole = seen.iter().all(|seen| seen.contains(&format!("Members[{count}]")));
            Ok(if is_whole { Progress::Done(()) } else { Progress::Missing(format!("{seen:?}")) })
        })
        .unwrap();
    };
    let started_at = Instant::now();
    let mut running: Vec<_> = pods.iter().zip(&logs).map(begin).collect();
    wait_for(&[0, 1, 2], 3);
    took("three pods on three hosts were one cluster", started_at.elapsed());
    drop(running.pop());
    wait_for(&[0, 1], 2);
}
