//! Loads the eBPF programs, and attaches them to the lab's interfaces and to a cgroup that holds only this process.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use aya::maps::{HashMap, PerCpuArray};
use aya::programs::cgroup_sock_addr::CgroupSockAddrLink;
use aya::programs::tc::SchedClassifierLink;
use aya::programs::{CgroupAttachMode, CgroupSockAddr, Program, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader};
use meshwork_api::service::Services;
use meshwork_lab::{Host, complain};

use crate::testbed::Testbed;

/// As in `socket_lb.c`.
const MAX_BACKENDS: usize = 16;

/// Marks the packets whose flows `redirect.c` may cache. It runs after all filters and NAT of the routed path.
const MARK_TABLE: &str = "table inet ebpf-prototype { chain cacheable { type filter hook postrouting priority 310; \
    meta iif != 0 ct state established ct status & (snat | dnat) == 0 meta mark set meta mark | 0x2000; }; }";

/// Conntrack misses the redirected segments, and would take the later ones for invalid.
const LIBERAL_TRACKING: [&str; 2] =
    ["net.netfilter.nf_conntrack_tcp_be_liberal", "net.netfilter.nf_conntrack_tcp_ignore_invalid_rst"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    /// Meshwork as it is.
    Baseline,
    SocketLb,
    /// Redirects flows that nftables has just accepted.
    FlowCache,
    /// Redirects without any check.
    Unchecked,
}

impl Variant {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Baseline => "baseline",
            Self::SocketLb => "socket LB",
            Self::FlowCache => "flow cache",
            Self::Unchecked => "unchecked redirect",
        }
    }
}

/// Dropping it detaches everything.
pub(crate) struct Programs<'a> {
    hosts: &'a [Host],
    variant: Variant,
    tc_links: Vec<SchedClassifierLink>,
    cgroup_links: Vec<CgroupSockAddrLink>,
    socket_lb: Ebpf,
    /// One per host, because interface indexes are local to a namespace.
    flow_caches: Vec<Ebpf>,
    unchecked: Vec<Ebpf>,
    cgroup: Cgroup,
}

impl<'a> Programs<'a> {
    pub(crate) fn load(objects: &Path, testbed: &'a Testbed) -> Result<Self> {
        let hosts = testbed.lab.hosts();
        let mut loader = EbpfLoader::new();
        let mut socket_lb = load(&mut loader, &objects.join("socket_lb.o"))?;
        add_services(&mut socket_lb, testbed.lab.host(1))?;
        let mut redirect = |checked: &'static u32| -> Result<Vec<Ebpf>> {
            loader.override_global("checked", checked, true);
            hosts.iter().map(|_| load(&mut loader, &objects.join("redirect.o"))).collect()
        };
        Ok(Self {
            hosts,
            variant: Variant::Baseline,
            tc_links: Vec::new(),
            cgroup_links: Vec::new(),
            socket_lb,
            flow_caches: redirect(&1)?,
            unchecked: redirect(&0)?,
            cgroup: Cgroup::enter()?,
        })
    }

    /// Switches to a variant. It starts with empty conntrack tables, so that another's entries cause no port clashes.
    pub(crate) fn select(&mut self, variant: Variant) -> Result<()> {
        self.detach();
        self.variant = variant;
        let redirects = matches!(variant, Variant::FlowCache | Variant::Unchecked);
        for host in self.hosts {
            for name in LIBERAL_TRACKING {
                host.namespace().sysctl(name, if redirects { "1" } else { "0" })?;
            }
            let remove = "add table inet ebpf-prototype; delete table inet ebpf-prototype;";
            host.exec(["nft", remove, if redirects { MARK_TABLE } else { "" }])?;
            host.exec(["conntrack", "--flush"])?;
        }
        match variant {
            Variant::Baseline => {}
            Variant::SocketLb => {
                let cgroup = File::open(&self.cgroup.path)?;
                for (_, program) in self.socket_lb.programs_mut() {
                    let program: &mut CgroupSockAddr = program.try_into()?;
                    let link = program.attach(&cgroup, CgroupAttachMode::Single)?;
                    self.cgroup_links.push(program.take_link(link)?);
                }
            }
            Variant::FlowCache | Variant::Unchecked => {
                let is_checked = variant == Variant::FlowCache;
                let objects = if is_checked { &mut self.flow_caches } else { &mut self.unchecked };
                for (host, object) in self.hosts.iter().zip(objects) {
                    self.tc_links.extend(attach_redirect(host, object, is_checked)?);
                }
            }
        }
        Ok(())
    }

    /// Detaches the programs and leaves everything else, as the death of their owner would.
    pub(crate) fn detach(&mut self) {
        self.tc_links.clear();
        self.cgroup_links.clear();
    }

    /// CPU seconds of this process and the daemons. Forwarding runs in the sender's context, so it is included.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        let stat = fs::read_to_string(self.cgroup.path.join("cpu.stat"))?;
        let own = stat.lines().find_map(|line| line.strip_prefix("usage_usec ")).context("cpu.stat has no usage")?;
        let mut seconds = own.parse::<f64>()? / 1e6;
        for pid in self.hosts.iter().filter_map(Host::daemon_id) {
            for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                // A thread may have exited since the listing.
                let stat = fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
                seconds += stat.split(' ').next().and_then(|word| word.parse::<f64>().ok()).unwrap_or(0.0) / 1e9;
            }
        }
        Ok(seconds)
    }

    /// How many packets or system calls the selected variant has handled, and how many it has left to nftables.
    pub(crate) fn outcomes(&self) -> Result<[u64; 2]> {
        let objects = match self.variant {
            Variant::Baseline => &[],
            Variant::SocketLb => std::slice::from_ref(&self.socket_lb),
            Variant::FlowCache => &self.flow_caches[..],
            Variant::Unchecked => &self.unchecked[..],
        };
        let mut totals = [0; 2];
        for object in objects {
            let counters = PerCpuArray::<_, u64>::try_from(object.map("outcomes").context("no map `outcomes`")?)?;
            for (index, total) in (0..).zip(&mut totals) {
                *total += counters.get(&index, 0)?.iter().sum::<u64>();
            }
        }
        Ok(totals)
    }
}

fn load(loader: &mut EbpfLoader<'_>, path: &Path) -> Result<Ebpf> {
    let failed = || format!("failed to load {}; `make bench-ebpf` compiles it and runs as root", path.display());
    let mut object = loader.load_file(path).with_context(failed)?;
    for (name, program) in object.programs_mut() {
        let loaded = match program {
            Program::CgroupSockAddr(program) => program.load(),
            Program::SchedClassifier(program) => program.load(),
            _ => bail!("the program {name} has an unexpected type"),
        };
        loaded.with_context(|| format!("the kernel rejected the program {name}; the prototypes need Linux 6.6"))?;
    }
    Ok(object)
}

/// Copies a node's view of the exported services into the map.
fn add_services(object: &mut Ebpf, host: &Host) -> Result<()> {
    let map = object.map_mut("services").context("no map `services`")?;
    let mut map = HashMap::<_, [u32; 3], [u32; 1 + 2 * MAX_BACKENDS]>::try_from(map)?;
    let endpoint = |addresses: &[IpAddr], port: u16| {
        addresses.iter().find_map(|address| match address {
            IpAddr::V4(address) => Some([address.to_bits().to_be(), port.to_be().into()]),
            IpAddr::V6(_) => None,
        })
    };
    for service in host.get::<Services>("/v1/services")?.services {
        for (index, port) in service.ports.iter().enumerate() {
            let [address, number] = endpoint(&service.addresses, port.port).context("a service has no IPv4 address")?;
            let used = service.endpoints.iter().filter(|backend| backend.used);
            let backends = used.filter_map(|backend| endpoint(&backend.addresses, *backend.ports.get(index)?));
            let mut value = [0; 1 + 2 * MAX_BACKENDS];
            for (slot, backend) in backends.take(MAX_BACKENDS).enumerate() {
                value[0] += 1;
                value[1 + 2 * slot..][..2].copy_from_slice(&backend);
            }
            map.insert([address, number, if port.protocol == "udp" { 17 } else { 6 }], value, 0)?;
        }
    }
    Ok(())
}

fn attach_redirect(host: &Host, object: &mut Ebpf, is_checked: bool) -> Result<Vec<SchedClassifierLink>> {
    let qdiscs = host.exec(["tc", "qdisc", "show"])?;
    let mut links = Vec::new();
    for line in host.exec(["ip", "-brief", "link"])?.lines() {
        let interface = line.split(['@', ' ']).next().unwrap_or_default();
        // A redirect would skip the qdiscs that enforce bandwidth limits.
        let mut own_qdiscs = qdiscs.lines().filter(|line| line.contains(&format!(" dev {interface} ")));
        let is_shaped = own_qdiscs.any(|line| !line.starts_with("qdisc noqueue"));
        let [ingress, egress] = match interface {
            "meshwork0" => ["from_tun", "to_tun"],
            "meshwork-vx" => ["from_ethernet", "to_vxlan"],
            pod if pod.starts_with("mw") && pod != "mwprobe0" && !(is_checked && is_shaped) => {
                ["from_ethernet", "to_pod"]
            }
            _ => continue,
        };
        for (name, hook) in [(ingress, TcAttachType::Ingress), (egress, TcAttachType::Egress)] {
            let program: &mut SchedClassifier = object.program_mut(name).context("a program is missing")?.try_into()?;
            let link = host.namespace().run(|| program.attach(interface, hook))?;
            links.push(program.take_link(link.with_context(|| format!("failed to attach {name} to {interface}"))?)?);
        }
    }
    Ok(links)
}

/// A new child of this process's cgroup. The daemons started earlier, and so stay outside.
struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    fn enter() -> Result<Self> {
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
        let root = mount.and_then(|line| line.split(' ').nth(1)).context("cgroup v2 is not mounted; mount it first")?;
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = groups.lines().find_map(|line| line.strip_prefix("0::/")).context("this process has no v2 cgroup")?;
        let path = Path::new(root).join(own).join(format!("meshwork-ebpf-{}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("failed to create the cgroup {}", path.display()))?;
        let cgroup = Self { path };
        fs::write(cgroup.path.join("cgroup.procs"), "0").context("failed to enter the new cgroup")?;
        Ok(cgroup)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let left = fs::write(self.path.with_file_name("cgroup.procs"), "0");
        if let Err(error) = left.and_then(|()| fs::remove_dir(&self.path)) {
            complain!("failed to remove the cgroup {}: {error}; remove it with rmdir", self.path.display());
        }
    }
}
