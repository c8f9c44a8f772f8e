//! What a migration reads: the old network's DaemonSet and ConfigMap, and the output of iptables-save.

use meshwork_migration::iptables::Selection;
use meshwork_migration::{Kind, detect};
use serde_json::{Value, json};

/// The value of `WEAVE_PASSWORD`. No input contains it, because inputs are split at NUL.
const PASSWORD: &str = "\0";

/// The input's fields are separated by NUL: `net-conf.json`, `cni-conf.json`, and then variables (`NAME=value`, beginning with a
/// capital) and arguments. Both networks are read with them, so that mutations need not keep a DaemonSet's JSON valid.
pub(super) fn options(bytes: &[u8]) {
    let input = String::from_utf8_lossy(bytes);
    let mut fields = input.split('\0');
    let config_map = json!({ "data": { "net-conf.json": fields.next(), "cni-conf.json": fields.next() } });
    let (mut env, mut args) = (vec![json!({ "name": "WEAVE_PASSWORD", "value": PASSWORD })], Vec::new());
    for field in fields {
        match field.split_once('=').filter(|_| field.starts_with(char::is_uppercase)) {
            Some((name, value)) => env.push(json!({ "name": name, "value": value })),
            None => args.push(field),
        }
    }
    let mounts = json!([{ "name": "config", "mountPath": "/etc/kube-flannel" }]);
    let container =
        |name: &str| json!({ "name": name, "image": name, "env": env, "args": args, "volumeMounts": mounts });
    for (kind, main) in [(Kind::Weave, "weave-kube"), (Kind::Flannel, "kube-flannel")] {
        let volumes = json!([{ "name": "config", "configMap": { "name": "config" } }]);
        let containers = [main, "weave-npc"].map(container);
        let pod = json!({ "hostNetwork": true, "containers": containers, "volumes": volumes });
        let daemon_set = json!({ "spec": { "template": { "spec": pod } } });
        let shown = match detect(&[daemon_set], &|_, _| Ok(config_map.clone())) {
            Ok(old) => {
                assert_eq!(old.kind, kind);
                assert!(!old.ranges.is_empty() && old.ranges.iter().all(|range| *range == range.trunc()));
                let values = old.settings.iter().flat_map(|setting| setting.values.values()).flat_map(Value::as_str);
                old.settings.iter().map(|setting| setting.old.as_str()).chain(values).collect()
            }
            Err(error) => error.to_string(),
        };
        // flannel's JSON can spell a NUL with an escape.
        assert!(kind == Kind::Flannel || !shown.contains(PASSWORD), "the password is shown: {shown:?}");
    }
}

pub(super) fn option_seeds() -> Vec<Vec<u8>> {
    let weave = [
        "",
        "",
        "IPALLOC_RANGE=10.32.0.1/12",
        "NETS=192.0.2.0/24,198.51.100.0/24",
        "EXTRA_ARGS=--trusted-subnets $(NETS) -log-level=warning --port 6785 $$(NETS)",
        "--mtu=8912",
        "--conn-limit=$(WEAVE_PASSWORD)",
        "--allow-mcast=false",
    ];
    let flannel = [
        r#"{"Network":"10.244.0.0/16","EnableIPv6":true,"IPv6Network":"fd00::/56","Backend":{"Type":"vxlan","MTU":9000}}"#,
        r#"{"name":"cbr0","plugins":[{"delegate":{"bridge":"cni0"}},{"type":"tuning"}]}"#,
        "FLANNELD_IP_MASQ=true",
        "/bin/sh",
        "-ec",
        "# start\nexec flanneld --iface 'eth 1' \\\n  --kube-subnet-mgr;",
    ];
    vec![weave.join("\0").into(), flannel.join("\0").into()]
}

/// A removal is a series of transactions that only delete rules and chains of the input.
pub(super) fn rules(bytes: &[u8]) {
    let saved = String::from_utf8_lossy(bytes);
    for (network, cni) in [("weave", Some(Kind::Weave)), ("cbr0", Some(Kind::Flannel)), ("cbr0", None)] {
        let (script, mut is_open) = (Selection { network, cni }.removal(&saved), false);
        for line in script.lines() {
            match line.split_once(' ') {
                Some(("-D", rule)) => assert!(is_open && saved.contains(rule), "{line}"),
                Some(("-F" | "-X", chain)) => {
                    let is_owned = ["WEAVE", "FLANNEL-", "CNI-"].iter().any(|prefix| chain.starts_with(prefix));
                    assert!(is_open && is_owned && saved.contains(&format!(":{chain}")), "{line}");
                }
                _ => {
                    assert!(if is_open { line == "COMMIT" } else { line.starts_with('*') }, "{line}");
                    is_open = !is_open;
                }
            }
        }
        assert!(!is_open);
    }
}

pub(super) fn rule_seeds() -> Vec<Vec<u8>> {
    let weave = r#"# Generated
*filter
:FORWARD DROP [0:0]
:WEAVE-NPC - [0:0]
-A INPUT -i docker0 -p udp -m udp --dport 6783 -j DROP
-A FORWARD -o weave -m comment --comment "before \'-j KUBE-FORWARD\'" -j WEAVE-NPC
-A FORWARD ! -i weave -m comment --comment "two
lines" -j ACCEPT
COMMIT
"#;
    let flannel = r#"*nat
:CNI-DN-1 - [0:0]
:FLANNEL-POSTRTG - [0:0]
-A POSTROUTING -m comment --comment "flanneld masq" -g FLANNEL-POSTRTG
-A PREROUTING -m comment --comment "dnat name: \"cbr0\" id: \"a\"" -j CNI-DN-1
COMMIT
"#;
    vec![weave.into(), flannel.into()]
}
