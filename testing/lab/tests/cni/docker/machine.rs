//! A lab host's dockerd, podman and `mesh-docker`.
//!
//! They run in a mount namespace with a private `/run` and `/etc`, and in a PID namespace that ends everything they started.
//! Containers mount this machine's `/usr` instead of having an image.

use std::fs;
use std::process::Output;
use std::time::Duration;

use meshwork_api::model::{Lease, Leases};
use meshwork_lab::{Binaries, Host, Lab, Progress, Running, eventually};

use crate::tools;

const DEADLINE: Duration = Duration::from_secs(60);

/// `resolv.conf` is what `meshctl join` makes of a plain file.
const BOOT: &str = r#"set -e
mount --make-rprivate /
mount --bind "$LAB" /mnt && mount -t tmpfs tmpfs /run && mkdir -p "$LAB" /run/lock /run/etc/{upper,work} && mount --move /mnt "$LAB"
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work /etc
rm -f /etc/resolv.conf /etc/docker/daemon.json && echo nameserver 127.0.67.53 >/etc/resolv.conf
mkdir -p /var/lib/containers "$LAB/containers" && mount --bind "$LAB/containers" /var/lib/containers
printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n' >/etc/containers/storage.conf
printf '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "none"\n' >/etc/containers/containers.conf
mkdir -p "$LAB"/image/{usr,etc,tmp} && for link in bin sbin lib lib64; do ln -sfn usr/$link "$LAB/image/$link"; done
echo booted
sleep infinity & wait
"#;

/// Shell functions for the tests' commands.
const PRELUDE: &str = r#"set -eo pipefail
cd "$LAB"
start() { "$@" >>"$LAB/$1.log" 2>&1 </dev/null & echo $! >"/run/$1.started"; }
stop() { kill "-$2" "$(cat "/run/$1.started")"; while kill -0 "$(cat "/run/$1.started")" 2>/dev/null; do sleep 0.05; done; }
start_dockerd() { start dockerd --data-root "$LAB/docker" --storage-driver vfs --cgroup-parent "/$CGROUP" --shutdown-timeout 1; }
run() { docker run --volume /usr:/usr:ro --stop-timeout 0 "$@"; }
serve() { run --detach "$@" base socat TCP-LISTEN:80,fork,reuseaddr 'SYSTEM:echo hello $SOCAT_PEERADDR' >/dev/null; }
"#;

/// Debian 12 has Docker 20.10, and Debian 13 has 26.1.
pub(super) const RELEASES: [&str; 2] = ["bookworm", "trixie"];

/// Debian 14 has Docker 28.5 or later. Its version still changes, so only ignored tests use it.
pub(super) const NEWEST: &str = "forky";

/// Two hosts whose DNS servers also listen where `--dns-host` would make them. Other names fail at once, at a closed port.
pub(super) fn lab(name: &str) -> Lab {
    let flags =
        ["--dns-listen", "169.254.67.53:53", "--dns-listen", "127.0.67.53:53", "--dns-upstream", "127.0.0.1:5399"];
    Lab::build(name).unwrap().hosts(2).flags(1, &flags).flags(2, &flags).up().unwrap()
}

/// Boots both hosts, each with another Docker release.
pub(super) fn boot_both(lab: &Lab) -> [Machine<'_>; 2] {
    boot_releases(lab, RELEASES)
}

/// Boots the first hosts with the Docker of these Debian releases.
pub(super) fn boot_releases<'a, const N: usize>(lab: &'a Lab, releases: [&str; N]) -> [Machine<'a>; N] {
    let machines = std::array::from_fn(|index| Machine::boot_release(lab, index as u16 + 1, releases[index]));
    for machine in &machines {
        machine.sh("start mesh-docker; start_dockerd");
    }
    for machine in &machines {
        machine.wait_for("docker version");
        machine.sh("tar -c -C image . | docker import - base");
    }
    machines
}

pub(super) struct Machine<'a> {
    pub(super) host: &'a Host,
    environment: Vec<String>,
    cgroup: String,
    init: Option<Running>,
}

impl<'a> Machine<'a> {
    pub(super) fn boot(lab: &'a Lab, number: u16) -> Self {
        Self::boot_release(lab, number, RELEASES[usize::from(number) - 1])
    }

    fn boot_release(lab: &'a Lab, number: u16, release: &str) -> Self {
        let host = lab.host(number);
        let set = if release == NEWEST { "docker_newest" } else { "docker" };
        let docker = tools::share(set, release).display().to_string();
        let compose = tools::share("docker", "trixie/usr/libexec/docker/cli-plugins").display().to_string();
        let ours = Binaries::find().unwrap().meshctl.parent().unwrap().display().to_string();
        let (directory, socket) = (host.directory().display().to_string(), host.socket().display().to_string());
        let cgroup = format!("{}-{}", host.namespace().name(), std::process::id());
        let environment = vec![
            format!("PATH={ours}:{docker}/usr/sbin:{docker}/usr/bin:{compose}:/usr/sbin:/usr/bin"),
            format!("LAB={directory}"),
            format!("HOME={directory}"),
            format!("CGROUP={cgroup}"),
            format!("MESHD_SOCKET={socket}"),
            format!("MESH_DOCKER_SOCKET={socket}"),
            format!("MESH_DOCKER_STATE_DIR={directory}/state/docker"),
        ];
        let unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", BOOT];
        let line = ["env", "-i"].into_iter().chain(environment.iter().map(String::as_str)).chain(unshare);
        let log = host.directory().join("boot.log");
        let _ = fs::remove_file(&log);
        let mut init = host.namespace().spawn(line, &log).unwrap();
        init.wait_for("booted", DEADLINE).unwrap();
        Self { host, environment, cgroup, init: Some(init) }
    }

    /// Runs a script and returns its trimmed output.
    #[track_caller]
    pub(super) fn sh(&self, script: &str) -> String {
        self.try_sh(script).unwrap_or_else(|error| panic!("`{script}` failed: {error}"))
    }

    /// Returns the error of a script that must fail.
    #[track_caller]
    pub(super) fn fails(&self, script: &str) -> String {
        self.try_sh(script).expect_err(script)
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub(super) fn wait_for(&self, script: &str) -> String {
        eventually(DEADLINE, script, || Ok(self.try_sh(script).map_or_else(Progress::Missing, Progress::Done))).unwrap()
    }

    #[track_caller]
    pub(super) fn create_network(&self, arguments: &str) {
        self.sh(&format!("docker network create -d meshwork --ipam-driver meshwork {arguments}"));
    }

    /// Returns the output of `meshctl status` once it has this text.
    #[track_caller]
    pub(super) fn wait_for_status(&self, text: &str) -> String {
        self.wait_for(&format!("meshctl status >status || true; cat status; grep -qF -e '{text}' status"))
    }

    /// Waits until `meshctl status` exits with 1 and has this code and text.
    #[track_caller]
    pub(super) fn wait_for_fault(&self, code: &str, text: &str) {
        let fails = "meshctl status >status || exit=$?; cat status; [ \"$exit\" = 1 ]";
        self.wait_for(&format!("{fails}; grep -q {code} status; grep -qF -e '{text}' status"));
    }

    /// Waits until a container resolves `name` to exactly these addresses.
    #[track_caller]
    pub(super) fn wait_for_name(&self, container: &str, name: &str, addresses: &[&str]) {
        let mut sorted = addresses.to_vec();
        sorted.sort_unstable();
        let found = format!("docker exec {container} getent ahostsv4 {name} | cut -d' ' -f1 | sort -u | xargs");
        self.wait_for(&format!("found=$({found} || true); echo $found; [ \"$found\" = '{}' ]", sorted.join(" ")));
    }

    /// A container's address on a network, as Docker reports it.
    #[track_caller]
    pub(super) fn address(&self, container: &str, network: &str) -> String {
        self.sh(&format!(
            "docker inspect -f '{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}' {container}"
        ))
    }

    pub(super) fn leases(&self) -> Vec<Lease> {
        self.host.get::<Leases>("/v1/pods").unwrap().leases
    }

    /// Waits until the host has leases for exactly these pods.
    #[track_caller]
    pub(super) fn wait_for_leases(&self, names: &[&str]) {
        let poll = || {
            // A daemon that has just been started may not be listening yet.
            let Ok(Leases { leases, .. }) = self.host.get("/v1/pods") else {
                return Ok(Progress::Missing("meshd does not answer".to_owned()));
            };
            let mut leased: Vec<_> = leases.into_iter().map(|lease| lease.pod.name).collect();
            leased.sort();
            Ok(if leased == names { Progress::Done(()) } else { Progress::Missing(format!("{leased:?}")) })
        };
        eventually(DEADLINE, &format!("the leases {names:?}"), poll).unwrap();
    }

    fn try_sh(&self, script: &str) -> Result<String, String> {
        let init = self.init.as_ref().unwrap().id();
        let enter = [format!("--mount=/proc/{init}/ns/mnt"), format!("--pid=/proc/{init}/ns/pid_for_children")];
        let mut command = self.host.namespace().command("nsenter").unwrap();
        command.args(enter).args(["env", "-i"]).args(&self.environment);
        let Output { status, stdout, stderr } = command
            .args(["timeout", "--foreground", "120", "bash", "-c", &format!("{PRELUDE}{script}")])
            .output()
            .unwrap();
        let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
        if status.success() { Ok(stdout) } else { Err(format!("{stdout}\n{stderr}")) }
    }
}

impl Drop for Machine<'_> {
    /// Cuts the power.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let report = "meshctl ps; docker ps -a; tail -n 25 mesh-docker.log; grep -v level=info dockerd.log | tail; grep ^[a-z] docker/containers/*/resolv.conf";
            let (Ok(report) | Err(report)) = self.try_sh(&format!("set +e; {report}"));
            eprintln!("{}:\n{report}\n{}", self.host.number(), self.host.log_tail());
        }
        self.init = None;
        // cgroups outlive their processes, and can be removed once those have ended.
        let remove = format!(
            "for _ in $(seq 100); do find /sys/fs/cgroup/{0} /sys/fs/cgroup/*/{0} -type d -delete 2>&1 | grep -q busy || break; sleep 0.1; done",
            self.cgroup
        );
        let _ = std::process::Command::new("sh").args(["-c", &remove]).env("LC_ALL", "C").status();
    }
}
