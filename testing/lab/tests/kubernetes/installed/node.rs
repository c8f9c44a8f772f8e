//! A node: kubelet, container runtime and kube-proxy on a lab host.
//!
//! Each node has its own PID and mount namespaces, so that its processes end with it and fixed paths are private.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Host, Progress, Running, eventually};
use serde_json::{Value, json};

use super::images;
use super::kubeadm::Networks;
use crate::server::ApiServer;
use crate::{groups, tools};

/// Keeps the lab's directory visible under the new `/run`. `-n` stops `mount` from writing its own table there.
const RUN: &str = r#"set -e
for folder in var/lib var/log etc opt; do mount -n --bind "$LAB/root/$folder" "/$folder"; done
mkdir -p "$LAB/root/run/${LAB#/run/}"
mount -n --bind "$LAB" "$LAB/root/run/${LAB#/run/}"
mount -n --rbind "$LAB/root/run" /run
mount -n --make-rshared /
hostname "$NODE"
containerd --config "$LAB/containerd.toml" &
until ctr version >/dev/null 2>&1; do sleep 0.1; done
[ -e /var/lib/imported ] || for image in $IMAGES; do ctr --namespace k8s.io images import "$image"; done
touch /var/lib/imported
$HAS_KUBE_PROXY && kube-proxy --config "$LAB/kube-proxy.json" &
kubelet --config "$LAB/kubelet.json" --kubeconfig "$LAB/$NODE.config" --hostname-override "$NODE" --node-ip "$ADDRESSES" &
wait
"#;

/// The first start imports the images.
const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Node<'a> {
    host: &'a Host,
    running: Running,
    // Dropped after the processes.
    _containers: Containers,
}

/// Removes the cgroups of killed containers, which the next kubelet would otherwise adopt.
struct Containers {
    /// Has a subdirectory for each container.
    folder: PathBuf,
}

impl Drop for Containers {
    fn drop(&mut self) {
        let groups = entries(&self.folder).into_iter().map(|container| Path::new("k8s.io").join(container));
        if let Err(error) = groups::sweep(&groups.collect::<Vec<_>>()) {
            eprintln!("{error}");
        }
    }
}

impl<'a> Node<'a> {
    /// Starts a node of the lab's cluster; `programs` are Kubernetes' own.
    pub(crate) fn start(host: &'a Host, api: &ApiServer, networks: Networks, programs: &Path) -> Self {
        let (folder, runtime, name) = (host.directory(), tools::bin("containerd"), host.number().to_string());
        if !folder.join("root").exists() {
            prepare(&folder, &runtime);
            // The copy may be a link to the machine's own file.
            let resolv_conf = folder.join("root/etc/resolv.conf");
            let _ = fs::remove_file(&resolv_conf);
            fs::write(resolv_conf, format!("nameserver {}\n", host.number().gateway4())).unwrap();
        }
        // Lets `Host` reach the node's daemon.
        let _ = fs::remove_file(host.socket());
        symlink(folder.join("root/run/meshwork/meshd.sock"), host.socket()).unwrap();
        let config = api.kubeconfig_in(&folder, &name);
        fs::write(folder.join("containerd.toml"), RUNTIME.replace("PAUSE", images::PAUSE)).unwrap();
        fs::write(folder.join("kubelet.json"), kubelet(networks).to_string()).unwrap();
        fs::write(
            folder.join("kube-proxy.json"),
            proxy(&api.kubeconfig_in(&folder, "lab"), &name, networks).to_string(),
        )
        .unwrap();
        let images = images::all().each_ref().map(|image| {
            let copy = folder.join(image.file_name().unwrap());
            let _ = fs::remove_file(&copy);
            fs::hard_link(image, &copy).or_else(|_| fs::copy(image, &copy).map(drop)).unwrap();
            copy.display().to_string()
        });
        let path = [&runtime, programs].map(|folder| folder.display().to_string()).join(":");
        let environment = [
            format!("LAB={}", folder.display()),
            format!("NODE={name}"),
            format!("ADDRESSES={}", host.underlay().map(|address| address.to_string()).join(",")),
            format!("HAS_KUBE_PROXY={}", networks.has_kube_proxy),
            format!("IMAGES={}", images.join(" ")),
            format!("PATH={path}:/usr/sbin:/usr/bin:/sbin:/bin"),
        ];
        let environment = environment.iter().map(String::as_str);
        let inside =
            ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", RUN];
        let line = ["env"].into_iter().chain(environment).chain(inside);
        let running = host.namespace().spawn(line, &folder.join("node.log")).unwrap();
        assert!(config.exists());
        let tasks = folder.join("root/run/containerd/io.containerd.runtime.v2.task/k8s.io");
        Self { host, running, _containers: Containers { folder: tasks } }
    }

    pub(crate) fn wait_for_kubelet(&self) {
        eventually(START_TIMEOUT, "a kubelet", || {
            let printed = self.running.printed();
            Ok(if printed.contains("Started kubelet") {
                Progress::Done(())
            } else {
                Progress::Missing(self.log_tail())
            })
        })
        .unwrap();
    }

    /// Which host it is.
    pub(crate) fn number(&self) -> HostNumber {
        self.host.number()
    }

    /// Links, rules and routes, and files where runtimes and daemons keep them.
    pub(crate) fn left(&self) -> String {
        let see = |line: &str| self.host.exec(line.split(' ')).unwrap();
        let links = see("ip -o link show");
        let names: Vec<_> = links.lines().filter_map(|line| line.split(": ").nth(1)).collect();
        let routes = see("ip route show table all proto 83") + &see("ip -6 route show table all proto 83");
        let tables = see("nft list tables");
        let tables: Vec<_> = tables.lines().filter(|table| table.contains("meshwork")).collect();
        let root = self.host.directory().join("root");
        // Runtimes cache CNI results under `cni`. The xtables lock is shared with the host.
        let files = ["etc/cni/net.d", "opt/cni/bin", "var/lib", "var/lib/cni/results", "run"];
        let files = files.map(|folder| {
            entries(&root.join(folder))
                .into_iter()
                .filter(|name| name != "cni" && name != "xtables.lock")
                .collect::<Vec<_>>()
        });
        format!("{names:?} {routes} {tables:?} {files:?}")
    }

    pub(crate) fn log_tail(&self) -> String {
        let log = self.running.printed();
        let lines: Vec<_> = log.lines().collect();
        lines.get(lines.len().saturating_sub(15)..).unwrap_or_default().join("\n")
    }
}

/// Runs `ctr images` against a node's runtime.
pub(crate) fn ctr_images(host: &Host, arguments: &[&str]) {
    let (ctr, socket) =
        (tools::bin("containerd").join("ctr"), host.directory().join("root/run/containerd/containerd.sock"));
    let line = [ctr.to_str().unwrap(), "--address", socket.to_str().unwrap(), "--namespace=k8s.io", "images"];
    host.exec(line.iter().chain(arguments)).unwrap();
}

/// Deletes what a reboot loses, or everything for a replacement machine.
pub(crate) fn forget(host: &Host, everything: bool) {
    let root = host.directory().join("root");
    if everything {
        fs::remove_dir_all(root).unwrap();
    } else {
        fs::remove_dir_all(root.join("run")).unwrap();
        fs::create_dir_all(root.join("run/netns")).unwrap();
    }
}

fn entries(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

/// Creates the node's private directories.
fn prepare(folder: &Path, runtime: &Path) {
    for part in ["etc", "opt/cni/bin", "run/netns", "var/lib", "var/log"] {
        fs::create_dir_all(folder.join("root").join(part)).unwrap();
    }
    let copied = std::process::Command::new("cp").args(["-a", "/etc/."]).arg(folder.join("root/etc")).status().unwrap();
    assert!(copied.success());
    let _ = fs::remove_dir_all(folder.join("root/etc/cni"));
    for plugin in ["bandwidth", "loopback", "portmap"] {
        fs::copy(runtime.join(plugin), folder.join("root/opt/cni/bin").join(plugin)).unwrap();
    }
}

/// Default paths. AppArmor and lowering the OOM score are disabled, because not every machine supports them.
const RUNTIME: &str = r#"version = 3
[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "PAUSE"
[plugins."io.containerd.cri.v1.runtime"]
disable_apparmor = true
restrict_oom_score_adj = true
"#;

fn kubelet(networks: Networks) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": { "anonymous": { "enabled": true }, "webhook": { "enabled": false } },
        "authorization": { "mode": "AlwaysAllow" },
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "clusterDNS": [networks.dns],
        "clusterDomain": "cluster.local",
        "cgroupDriver": "cgroupfs",
        "cgroupsPerQOS": false,
        "enforceNodeAllocatable": [],
        "failSwapOn": false,
        "oomScoreAdj": 0,
        // The disk is shared with the rest of the machine.
        "evictionHard": { "nodefs.available": "0%", "imagefs.available": "0%", "memory.available": "0%" },
        "imageGCHighThresholdPercent": 100,
        "nodeStatusUpdateFrequency": "5s",
    })
}

fn proxy(config: &PathBuf, name: &str, networks: Networks) -> Value {
    json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        // Both modes are common.
        "mode": if name == "h2" { "iptables" } else { "nftables" },
        "clientConnection": { "kubeconfig": config },
        "hostnameOverride": name,
        "clusterCIDR": networks.pods,
        // These limits are global to the machine.
        "conntrack": { "maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s" },
    })
}
