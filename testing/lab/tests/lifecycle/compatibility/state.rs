//! The current binaries start from a state directory that `scripts/record-state` archived. The node has neither peers
//! nor an API server, so everything that it knows comes from those files.

use std::fs;

use meshwork_lab::{Binaries, Host, Lab, Running};

use super::{repository, wait_until};

const SIDECAR: &str = "--node h1 --plugins cni --networks cni";

/// A file, a command, and what the command prints only if the file was loaded.
const EVIDENCE: [(&str, &str, &str); 11] = [
    ("identity", "meshctl --socket meshd.sock status", "145dc457(h1)"),
    ("meshwork.redb", "meshctl --socket meshd.sock pool list", "10.36.0.0/24"),
    ("secret", "meshctl --socket meshd.sock secret status", "fde5bdbc"),
    ("tcp-listeners", "meshctl --socket meshd.sock connections", "tcp://198.18.0.12:443"),
    ("dns-cache", "meshctl --socket meshd.sock dns lookup cart.shop.svc.cluster.local", "10.96.1.5"),
    ("proxy-cache", "meshctl --socket meshd.sock services", "10.32.0.77:8080"),
    ("bgp-cache", "meshctl --socket meshd.sock bgp", "10.96.1.5/32"),
    ("policy-cache", "meshctl --socket meshd.sock policy list", "shop/deny-web"),
    ("namespace-cache", "cat annotations/namespaces/shop", "meshwork/allowed-pools"),
    // The first gateway belongs to the stored network.
    ("docker", "curl -s --unix-socket plugin.sock http://localhost/IpamDriver.RequestPool -d {}", "169.254.2.2/32"),
    // Without the ledger it would know no table to ask for. Nothing listens at the endpoint.
    (
        "aws",
        "AWS_EC2_METADATA_DISABLED=true AWS_REGION=us-east-1 AWS_ENDPOINT_URL=http://127.0.0.1:5000 \
         AWS_ACCESS_KEY_ID=dummy AWS_SECRET_ACCESS_KEY=dummy \
         mesh-aws --purge --dry-run --socket meshd.sock --state-dir state/aws",
        "DescribeRouteTables",
    ),
];

/// Runs a command in the host's directory, with the current binaries and an otherwise empty environment.
fn command_line(host: &Host, command: &str) -> Vec<String> {
    let (directory, meshd) = (host.directory().display().to_string(), Binaries::find().unwrap().meshd);
    let path = format!("PATH={}:/usr/sbin:/usr/bin", meshd.parent().unwrap().display());
    let home = format!("HOME={directory}");
    ["env", "-i", "-C", &directory, &path, &home].into_iter().chain(command.split(' ')).map(str::to_owned).collect()
}

fn spawn(host: &Host, program: &str, arguments: &str) -> Running {
    let line = command_line(host, &format!("{program} {arguments} --socket {}", host.socket().display()));
    host.namespace().spawn(line, &host.directory().join(format!("{program}.log"))).unwrap()
}

#[test]
fn the_state_directory_of_908e1de5_opens_whole() {
    // The settings cache has absolute paths, which contain the lab's name.
    let lab = Lab::build("released").unwrap().hosts(1).without_daemons().unwrap();
    let (host, archive) = (lab.host(1), repository().join("crates/state/tests/released/908e1de5.tar.gz"));
    let path = |name: &str| host.directory().join(name).display().to_string();
    let read = |name: &str| fs::read_to_string(path(name)).unwrap();
    host.exec(["tar", "-xf", archive.to_str().unwrap(), "-C", &path("")]).unwrap();
    fs::copy(path("state/secret"), host.secret()).unwrap();

    let (state, settings) = (path("state"), path("new.toml"));
    let prepare = format!("prepare {SIDECAR} --plugin flags --state-dir {state} --settings {settings}");
    host.exec(command_line(host, &format!("mesh-cluster --kubeconfig kubeconfig {prepare}"))).unwrap();
    assert_eq!(read("new.toml"), read("node.toml"), "the cached settings");

    let flags = format!("{}--config={settings}\n--kubeconfig={}", read("flags"), path("kubeconfig"));
    host.start_with(&Vec::from_iter(flags.lines())).unwrap();
    let follow = format!("--kubeconfig kubeconfig follow {SIDECAR} --cache-dir state/namespace-cache");
    let _running = [
        spawn(host, "mesh-npc", "--kubeconfig kubeconfig --state-dir state"),
        spawn(host, "mesh-cluster", &follow),
        spawn(host, "mesh-docker", "--state-dir state/docker --listen plugin.sock --docker-socket absent.sock"),
    ];
    for (file, command, expected) in EVIDENCE {
        let printed = || {
            let output = host.namespace().output(command_line(host, command))?;
            Ok(String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
        };
        wait_until(&format!("{expected} from {file}"), printed, |text| text.contains(expected));
    }
    assert!(read("state/docker/networks.json").contains("10.37.0.0/24"));

    // The other files show only in errors: the stored token expires, and the pods and peers are gone.
    host.meshctl(&["token", "create", "--address", "192.0.2.1"]).unwrap();
    let log = fs::read_to_string(host.log()).unwrap();
    for file in ["tokens", "keyrings", "holders", "floating"] {
        assert!(!log.contains(&format!("{state}/{file}")), "{file}: {log}");
    }
}
