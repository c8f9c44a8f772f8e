//! `meshctl report` without a working daemon, and through a stub of kubectl. The lab tests it with a real daemon.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::net::UnixListener;
use std::process::Output;
use std::thread;

use crate::plugin::Workstation;
use flate2::read::GzDecoder;
use serde_json::Value;

/// Runs a command against mock metrics endpoints: that of meshd works, and that of mesh-npc is unavailable.
fn run(workstation: &Workstation, line: &str) -> Output {
    let mut command = workstation.command(line);
    for (variable, status) in [("MESHD_METRICS_LISTEN", 200), ("MESH_NPC_METRICS_LISTEN", 503)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        command.env(variable, listener.local_addr().unwrap().to_string());
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty);
            write!(stream, "HTTP/1.0 {status} X\r\n\r\nup 1\n").unwrap();
        });
    }
    command.output().unwrap()
}

struct Report(BTreeMap<String, Vec<u8>>);

impl Report {
    /// Also checks that the manifest lists exactly the other files.
    fn read(archive: &[u8]) -> Self {
        let mut files = BTreeMap::new();
        for mut entry in tar::Archive::new(GzDecoder::new(archive)).entries().unwrap().map(Result::unwrap) {
            let path = entry.path().unwrap().display().to_string();
            entry.read_to_end(files.entry(path.split_once('/').unwrap().1.to_owned()).or_default()).unwrap();
        }
        let report = Self(files);
        let others: Vec<_> = report.0.keys().filter(|name| *name != "manifest.json").map(String::as_str).collect();
        assert_eq!(report.listed("files").iter().map(|file| &file["name"]).collect::<Vec<_>>(), others);
        report
    }

    fn text(&self, name: &str) -> &str {
        std::str::from_utf8(&self.0[name]).unwrap()
    }

    fn listed(&self, key: &str) -> Vec<Value> {
        serde_json::from_str::<Value>(self.text("manifest.json")).unwrap()[key].as_array().unwrap().clone()
    }

    #[track_caller]
    fn assert_missing(&self, name: &str, reason: &str) {
        let missing = self.listed("missing");
        let found = missing.iter().any(|one| one["name"] == name && one["reason"].as_str().unwrap().contains(reason));
        assert!(found, "{missing:#?}");
    }
}

#[test]
fn without_a_daemon_the_report_has_the_host_and_explains_the_rest() {
    let workstation = Workstation::new();
    workstation.stub("journalctl", &format!("echo invalid peer {}", "ab".repeat(32)));
    workstation.stub("nft", "echo not permitted >&2; exit 1");
    let output = run(&workstation, "meshctl report -o json");
    assert!(output.status.success(), "{output:?}");
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    let path = workstation.path(summary["file"].as_str().unwrap());
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    let report = Report::read(&fs::read(path).unwrap());
    assert_eq!(summary["missing"].as_array().unwrap(), &report.listed("missing"));
    assert!(report.text("network/links.txt").contains("1: lo "));
    assert!(report.text("host/sysctls.txt").contains("net/ipv4/conf/lo/rp_filter = "));
    assert_eq!(report.text("logs/meshd.log"), "invalid peer [redacted]\n");
    assert_eq!(report.text("logs/mesh-docker.log"), report.text("logs/meshd.log"));
    assert_eq!(report.text("metrics/meshd.txt"), "up 1\n");
    report.assert_missing("api/status.json", "start meshd");
    report.assert_missing("firewall/nftables.txt", "not permitted");
    report.assert_missing("firewall/iptables-nft.txt", "not installed");
    report.assert_missing("metrics/mesh-npc.txt", "not 200");
}

#[test]
fn a_hung_daemon_and_a_hung_tool_time_out() {
    let workstation = Workstation::new();
    let _hung = UnixListener::bind(workstation.path("socket")).unwrap();
    workstation.stub("nft", "exec /bin/sleep 600");
    let output = run(&workstation, "meshctl report - --timeout 1");
    assert!(output.status.success() && output.stderr.windows(8).any(|word| word == b"missing "), "{output:?}");
    let report = Report::read(&output.stdout);
    report.assert_missing("api/status.json", "time");
    report.assert_missing("firewall/nftables.txt", "--timeout");
    assert!(report.text("host/kernel.txt").starts_with("Linux"));
}

#[test]
fn existing_files_and_links_are_not_overwritten() {
    let workstation = Workstation::new();
    fs::write(workstation.path("file"), "kept").unwrap();
    symlink("target", workstation.path("link")).unwrap();
    for (name, code) in [("file", 1), ("link", 1), ("new", 0)] {
        assert_eq!(run(&workstation, &format!("meshctl report {name}")).status.code(), Some(code), "{name}");
    }
    assert_eq!(fs::read_to_string(workstation.path("file")).unwrap(), "kept");
    assert!(!workstation.path("target").exists());
}

#[test]
fn the_plugin_collects_every_node_into_one_local_archive() {
    let workstation = Workstation::new();
    workstation.stub_kubectl();
    let output = run(&workstation, "kubectl-meshwork report all.tar.gz");
    assert!(output.status.success(), "{output:?}");
    let report = Report::read(&fs::read(workstation.path("all.tar.gz")).unwrap());
    assert_eq!(Report::read(&report.0["nodes/n1/report.tar.gz"]).text("metrics/meshd.txt"), "up 1\n");
    report.assert_missing("nodes/n2/report.tar.gz", "no meshd pod is running");
    report.assert_missing("nodes/n3/report.tar.gz", "container not found");
    assert!(report.text("nodes/n3/crashing/meshd.previous.log").ends_with("--previous with [redacted]\n"));
    assert!(report.0.contains_key("nodes/n1/policy/npc.log") && report.0.contains_key("kubernetes/pods.txt"));

    let one = Report::read(&run(&workstation, "kubectl-meshwork --node n3 report -").stdout);
    let nodes: Vec<_> = one.0.keys().filter(|name| name.starts_with("nodes/")).collect();
    assert_eq!(nodes, ["nodes/n3/crashing/meshd.log", "nodes/n3/crashing/meshd.previous.log"]);
}
