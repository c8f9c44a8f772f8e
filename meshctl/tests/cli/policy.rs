//! `meshctl policy check` and `explain` on files, without a daemon.

use std::process::Command;

use serde_json::{Value, json};

const PODS: &str = "
apiVersion: v1
kind: PodList
items:
- {metadata: {name: a}, status: {podIPs: [{ip: 10.0.0.1}, {ip: 'fd00::1'}]}}
- {metadata: {name: b}, status: {podIPs: [{ip: 10.0.0.2}, {ip: 'fd00::2'}]}}
";

const IPV4_ONLY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: v4}
spec:
  ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}]}]
";

const EXPLAIN: &str = "policy explain --policies . default/a default/b 80";

/// Runs in a directory with [`PODS`] and this manifest, and returns the exit code and standard output.
fn meshctl(manifest: &str, arguments: &str) -> (i32, String) {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("pods.yaml"), PODS).unwrap();
    std::fs::write(directory.path().join("p.yaml"), manifest).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_meshctl"));
    command.stdin(std::fs::File::open(directory.path().join("p.yaml")).unwrap());
    let output = command.current_dir(&directory).args(arguments.split(' ')).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn check_reports_file_line_and_cause() {
    assert_eq!(meshctl(IPV4_ONLY, "policy check ."), (0, "policies: 1, errors: 0, warnings: 0\n".to_owned()));
    let broken = IPV4_ONLY.replace("/8", "");
    for (path, file) in [(".", "./p.yaml"), ("p.yaml", "p.yaml"), ("-", "<stdin>")] {
        let (code, text) = meshctl(&broken, &format!("policy check {path}"));
        assert!(code == 1 && text.starts_with(&format!("{file}:5: ")) && text.contains("cidr: expected"), "{text}");
    }
    let report: Value = serde_json::from_str(&meshctl(&broken, "policy check . -o json").1).unwrap();
    assert_eq!(report["problems"][0]["line"], 5);
    assert_eq!(meshctl("", "policy check missing").0, 2);
}

#[test]
fn explain_gives_a_verdict_per_family() {
    let (code, text) = meshctl(IPV4_ONLY, EXPLAIN);
    assert!(code == 1 && text.contains("IPv4: allow") && text.contains("IPv6: deny"), "{text}");
    let answer: Value = serde_json::from_str(&meshctl(IPV4_ONLY, &format!("{EXPLAIN} -o json")).1).unwrap();
    let verdicts = [&answer, &answer["families"]["ipv4"], &answer["families"]["ipv6"]].map(|part| &part["verdict"]);
    assert_eq!(json!(verdicts), json!(["deny", "allow", "deny"]));
}

#[test]
fn explain_exits_with_2_if_an_unreadable_file_could_change_the_verdict() {
    assert_eq!(meshctl("", EXPLAIN).0, 0);
    assert_eq!(meshctl("kind: [", EXPLAIN).0, 2);
    assert_eq!(meshctl(&IPV4_ONLY.replace("v4", "v4, namespace: Default"), EXPLAIN).0, 2);
    for (namespace, code) in [("default", 2), ("unrelated", 0)] {
        let broken = IPV4_ONLY.replace("v4", &format!("v4, namespace: {namespace}, lables: {{}}"));
        assert_eq!(meshctl(&broken, EXPLAIN).0, code);
    }
}

#[test]
fn a_strict_check_fails_on_warnings() {
    let unseparated = IPV4_ONLY.replace("v4", "first") + IPV4_ONLY;
    assert_eq!(meshctl(&unseparated, "policy check .").0, 0);
    assert_eq!(meshctl(&unseparated, "policy check --strict .").0, 1);
    assert_eq!(meshctl(IPV4_ONLY, "policy check --strict .").0, 0);
}

#[test]
fn overlapping_paths_are_checked_once() {
    for paths in [". .", ". p.yaml", "p.yaml ./", "p.yaml ./p.yaml", "- -"] {
        let (_, text) = meshctl(&IPV4_ONLY.replace("/8", ""), &format!("policy check {paths}"));
        assert!(text.ends_with("policies: 1, errors: 1, warnings: 0\n"), "{paths}: {text}");
    }
    assert_eq!(meshctl(IPV4_ONLY, "policy check . missing").0, 2);
}

#[test]
fn paths_that_a_directory_skips_are_still_checked() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for file in ["sub/p.yaml", ".hidden/p.yaml", "p.txt"] {
        std::fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
        std::fs::write(root.join(file), IPV4_ONLY).unwrap();
    }
    std::os::unix::fs::symlink("sub", root.join(".link")).unwrap();
    for (path, policies) in [("sub", 1), (".link", 1), (".hidden", 2), ("p.txt", 2)] {
        let (_, text) = meshctl("", &format!("policy check {0}/{path} {0}", root.display()));
        assert!(text.contains(&format!("policies: {policies},")), "{path}: {text}");
    }
}
