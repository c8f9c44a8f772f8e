//! The same settings and rules, written in the different ways that their own programs accept.

use meshwork_migration::iptables::Selection;
use meshwork_migration::{Error, Kind, OldNetwork, detect};
use serde_json::{Value, json};

const FLANNEL: &str = r#"{"Network":"10.244.0.0/16"}"#;

fn read(name: &str, variables: &[(&str, &str)], command: &[&str], data: &Value) -> Result<OldNetwork, Error> {
    let env: Value = variables.iter().map(|(name, value)| json!({ "name": name, "value": value })).collect();
    let mounts = json!([{ "name": "config", "mountPath": "/etc/kube-flannel" }]);
    let container = json!({ "name": name, "image": name, "env": env, "command": command, "volumeMounts": mounts });
    let volumes = json!([{ "name": "config", "configMap": { "name": "config" } }]);
    let pod = json!({ "hostNetwork": true, "containers": [container], "volumes": volumes });
    detect(&[json!({ "spec": { "template": { "spec": pod } } })], &|_, _| Ok(json!({ "data": data })))
}

fn weave(variables: &[(&str, &str)], command: &[&str]) -> Result<OldNetwork, Error> {
    read("weave-kube", variables, command, &Value::Null)
}

fn shows(old: &OldNetwork, text: &str) -> bool {
    old.settings.iter().any(|setting| setting.old.contains(text))
}

#[test]
fn a_script_is_split_as_a_shell_does() {
    let plain = json!(weave(&[], &["launch.sh", "--mtu=1300"]).unwrap());
    for command in [
        &["/bin/sh", "-c", "launch.sh --mtu=\"1300\""][..],
        &["/bin/bash", "-exc", "exec launch.sh --mtu \\\n  '1300'\n"],
        &["sh", "-e", "-c", "# --mtu=9000\nlaunch.sh --mtu 1300; # --no-fastdp"],
        &["bash", "-o", "pipefail", "-ec", "launch.sh --mtu=1300"],
        &["bash", "-ceo", "pipefail", "launch.sh --mtu=1300"],
        &["sh", "launch.sh", "--mtu", "1300", "--"],
    ] {
        assert_eq!(json!(weave(&[], command).unwrap()), plain, "{command:?}");
    }
}

#[test]
fn a_password_is_hidden_and_an_empty_one_does_not_encrypt() {
    for command in [&["sh", "-c", "launch.sh --password 'a -hunter2'"][..], &["--password hunter2"]] {
        let old = weave(&[], command).unwrap();
        assert!(old.encrypted && !shows(&old, "hunter2"), "{old:?}");
    }
    assert!(!weave(&[("EXTRA_ARGS", "--password=")], &[]).unwrap().encrypted);
    assert!(!weave(&[("WEAVE_PASSWORD", "")], &["--password=$(WEAVE_PASSWORD)"]).unwrap().encrypted);
    assert!(weave(&[("WEAVE_PASSWORD", "a")], &["--password="]).unwrap().encrypted);
}

#[test]
fn references_are_expanded_once_and_within_a_limit() {
    let variables = [("A", "$(B)"), ("B", "1300")];
    for (written, read) in [("$(B)", "1300"), ("$(A)", "$(B)"), ("$$(B)", "$(B)"), ("$$$(B)", "$1300"), ("$(B", "$(B")]
    {
        let old = weave(&variables, &[&format!("--mtu={written}")]).unwrap();
        assert!(shows(&old, &format!("--mtu={read}")), "{written}: {old:?}");
    }
    let doubling: Vec<_> = [("A", "a")].into_iter().chain([("A", "$(A)$(A)"); 64]).collect();
    assert!(weave(&doubling[..10], &[]).is_ok());
    assert!(weave(&doubling, &[]).unwrap_err().to_string().contains("exceed 64 KiB"));
}

#[test]
fn flannel_is_read_in_any_letter_case_and_not_from_a_damaged_file() {
    let flannel = |option: &str, data: Value| read("kube-flannel", &[], &["--kube-subnet-mgr", option], &data);
    let config = r#"{"Network":"10.244.0.0/16","Backend":{"Type":"WireGuard"}}"#;
    let old = flannel("--ip-masq=False", json!({ "net-conf.json": config })).unwrap();
    assert!(old.encrypted && shows(&old, "no --ip-masq"));
    let damaged = flannel("", json!({ "net-conf.json": FLANNEL, "cni-conf.json": r#"{"name":"pods",}"# }));
    assert!(damaged.unwrap_err().to_string().contains("cni-conf.json of ConfigMap config is missing or not JSON"));
}

#[test]
fn similar_rules_of_other_software_are_kept() {
    let removal = |rules: &str| {
        let saved = format!("*filter\n:INPUT ACCEPT [0:0]\n-A {rules}\nCOMMIT\n");
        [saved.clone(), saved.replace('\n', "\r\n")]
            .map(|saved| Selection { network: "weave", cni: Some(Kind::Weave) }.removal(&saved))
    };
    for kept in [
        "INPUT ! -i docker0 -p udp -m udp --dport 6783 -j DROP",
        "INPUT -i docker0 -p udp -m udp ! --dport 6783 -j DROP",
        "INPUT -m comment --comment \"was:\n-A INPUT -i weave -j DROP\nCOMMIT\" -j ACCEPT",
        "INPUT -m comment --comment \"Weave Net\n-F INPUT\" -j ACCEPT",
    ] {
        assert_eq!(removal(kept), ["", ""], "{kept}");
    }
    for removed in ["INPUT -i docker0 -p udp -m udp --dport 6783 -j DROP", "bob's -i weave -j ACCEPT"] {
        assert_eq!(removal(removed), [0, 1].map(|_| format!("*filter\n-D {removed}\nCOMMIT\n")));
    }
}
