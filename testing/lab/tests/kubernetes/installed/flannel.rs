//! Installs flannel from its own manifest, with the real flanneld.
//!
//! The CNI plugin `flannel` is a separate Go module that not every proxy serves. A script does its job here, which is to
//! call the real `bridge` and `host-local` plugins with the node's subnet.

use std::fs;
use std::path::Path;

use meshwork_image::Layer;
use meshwork_lab::Host;

use super::cluster::Cluster;
use super::images;
use super::node::ctr;
use crate::tools;

const IMAGE: &str = "meshwork.invalid/flannel:1";

const PLUGIN: &str = r#"#!/bin/sh
. /run/flannel/subnet.env
exec /opt/cni/bin/bridge <<END
{"cniVersion": "0.3.1", "name": "cbr0", "type": "bridge", "hairpinMode": true, "isDefaultGateway": true, "mtu": $FLANNEL_MTU,
 "ipam": {"type": "host-local", "ranges": [[{"subnet": "${FLANNEL_SUBNET%.*}.0/24"}]], "routes": [{"dst": "$FLANNEL_NETWORK"}]}}
END
"#;

pub(crate) fn install(cluster: &Cluster<'_>, nodes: &[Host]) {
    let (archive, programs) = (images::archive("flannel.tar"), tools::bin("flannel"));
    images::write(IMAGE, layer(&programs), &["/opt/bin/flanneld"], &archive);
    for host in nodes {
        ctr(host, "images", &["import", archive.to_str().unwrap()]);
        super::node::install_standard_plugins(host);
        for plugin in ["bridge", "host-local"] {
            fs::copy(programs.join(plugin), host.directory().join("root/opt/cni/bin").join(plugin)).unwrap();
        }
    }
    let manifest = tools::share("flannel", "source").join("Documentation/kube-flannel.yml");
    cluster.shell(&[
        format!("sed 's#image: .*#image: {IMAGE}#' {} | kubectl apply -f -", manifest.display()),
        "kubectl -n kube-flannel rollout status daemonset/kube-flannel-ds --timeout=170s".to_owned(),
    ]);
    cluster.wait_for_nodes();
}

fn layer(programs: &Path) -> Layer {
    let add = |layer: Layer, from: &Path, to: &Path| layer.program(Path::new("/"), from, to).unwrap();
    let mut layer = Layer::default().with("/flannel", PLUGIN, 0o755);
    layer = add(layer, &programs.join("flanneld"), Path::new("/opt/bin/flanneld"));
    layer = add(layer, Path::new("/bin/cp"), Path::new("/bin/cp"));
    layer = add(layer, Path::new("/usr/sbin/xtables-nft-multi"), Path::new("/bin/xtables-nft-multi"));
    for name in ["iptables", "iptables-save", "iptables-restore", "ip6tables", "ip6tables-save", "ip6tables-restore"] {
        layer = layer.with_link(format!("/bin/{name}"), "xtables-nft-multi");
    }
    let extensions = format!("/usr/lib/{}-linux-gnu/xtables", std::env::consts::ARCH);
    fs::read_dir(extensions)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .fold(layer, |layer, path| add(layer, &path, &path))
}
