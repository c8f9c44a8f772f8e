//! Sources about the host: versions, logs, sysctls and protocol counters.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use meshwork_sys::sysctl;

use super::source::{MAX_FILE_BYTES, run, stdout};
use super::{Content, LOG_LINES, Source};

const FILES: [(&str, &str); 9] = [
    ("kernel.txt", "/proc/version"),
    ("os-release.txt", "/etc/os-release"),
    ("uptime.txt", "/proc/uptime"),
    ("loadavg.txt", "/proc/loadavg"),
    ("resolv.conf", "/etc/resolv.conf"),
    ("net-dev.txt", "/proc/net/dev"),
    ("net-snmp.txt", "/proc/net/snmp"),
    ("net-snmp6.txt", "/proc/net/snmp6"),
    ("net-softnet.txt", "/proc/net/softnet_stat"),
];

/// Sysctls are listed by name, because others hold keys: `tcp_fastopen_key` and `stable_secret`.
const SYSCTLS: [&str; 14] = [
    "net/bridge/bridge-nf-call-iptables",
    "net/core/netdev_max_backlog",
    "net/core/rmem_default",
    "net/core/rmem_max",
    "net/core/wmem_default",
    "net/core/wmem_max",
    "net/ipv4/ip_forward",
    "net/ipv4/ip_no_pmtu_disc",
    "net/ipv4/nexthop_compat_mode",
    "net/ipv4/tcp_mtu_probing",
    "net/netfilter/nf_conntrack_count",
    "net/netfilter/nf_conntrack_max",
    "net/netfilter/nf_conntrack_udp_timeout",
    "net/netfilter/nf_conntrack_udp_timeout_stream",
];

const INTERFACE_SYSCTLS: [(&str, &[&str]); 2] = [
    ("net/ipv4/conf", &["accept_redirects", "forwarding", "proxy_arp", "rp_filter", "src_valid_mark"]),
    ("net/ipv6/conf", &["accept_ra", "accept_redirects", "disable_ipv6", "forwarding"]),
];

pub(super) fn name() -> String {
    sysctl::read("kernel.hostname").unwrap_or_else(|_| "host".to_owned())
}

pub(super) fn sources() -> Vec<Source> {
    let mut sources = Vec::from(FILES.map(|(name, path)| Source::new(format!("host/{name}"), path, |_| read(path))));
    sources.push(Source::new("host/sysctls.txt", "/proc/sys/net", |_| Ok(sysctls().into_bytes())));
    for program in ["meshd", "mesh-npc", "mesh-docker", "dockerd", "nft"] {
        let mut version = Command::new(program);
        version.arg("--version");
        sources.push(Source::command(format!("versions/{program}.txt"), Content::Text, version));
    }
    for (program, unit) in
        [("meshd", "meshwork.service"), ("mesh-npc", "mesh-npc.service"), ("mesh-docker", "mesh-docker.service")]
    {
        let mut journal = Command::new("journalctl");
        journal.args(["--no-pager", "--quiet", "--output", "short-iso-precise", "--lines", LOG_LINES, "--unit", unit]);
        sources.push(Source::new(format!("logs/{program}.log"), format!("journalctl --unit {unit}"), move |timeout| {
            let log = stdout(run(&mut journal, timeout)?)?;
            ensure!(
                !log.is_empty(),
                "the journal has no entries for {unit}; if {program} runs otherwise, send its log too"
            );
            Ok(log)
        }));
    }
    sources
}

fn read(path: &str) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    read.map(|_| bytes).with_context(|| format!("cannot read {path}"))
}

fn sysctls() -> String {
    let mut keys = Vec::from(SYSCTLS.map(str::to_owned));
    for (directory, settings) in INTERFACE_SYSCTLS {
        for interface in fs::read_dir(Path::new("/proc/sys").join(directory)).into_iter().flatten().flatten() {
            keys.extend(settings.iter().map(|name| format!("{directory}/{}/{name}", interface.file_name().display())));
        }
    }
    keys.sort();
    let line = |key: &String| match sysctl::read(key) {
        Ok(value) => format!("{key} = {value}\n"),
        Err(error) if error.is_not_found() => format!("# {key} does not exist\n"),
        Err(error) => format!("# {error}\n"),
    };
    keys.iter().map(line).collect()
}
