//! The chart's schema, against Helm and the daemon's own settings.

use std::process::Command;

use meshwork_lab::Binaries;
use serde_json::Value;

use crate::tools;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");

fn render(values: &str) -> Result<String, String> {
    let mut helm = Command::new(tools::bin("kubernetes").join("helm"));
    let output = helm.args(["template", CHART, "--kube-version=1.34", "--set", values]).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[test]
fn a_misspelt_value_is_refused_and_a_changed_setting_changes_the_pods() {
    for (values, named) in [
        ("setings.MESHD_MTU=1300", "setings"),
        ("serviceProxy.enable=true", "enable"),
        ("settings.MESHD_ENCRYPTON=off", "MESHD_ENCRYPTON"),
        ("settings.MESHD_ENCRYPTION=requierd", "required"),
        ("settings.MESHD_ENCRYPTION=false", "off"),
    ] {
        assert!(render(values).unwrap_err().contains(named), "{values}");
    }
    let checksum =
        |values| render(values).unwrap().lines().find(|line| line.contains("settings-checksum")).map(str::to_owned);
    assert_eq!(checksum("global.region=eu,enabled=true,bgp=null"), None);
    assert_ne!(checksum("settings.MESHD_ENCRYPTION=off"), checksum("settings.MESHD_ENCRYPTION=required"));
    assert!(
        checksum("settings.HTTPS_PROXY=http://proxy.example,settings.MESH_CLUSTER_NAMESPACE_ACCESS=open").is_some()
    );
}

#[test]
fn locking_needs_the_admission_policy_and_a_label_that_kubelets_cannot_set() {
    let locked = |value| render(&format!("trust.enabled=true,{value}"));
    assert!(locked("trust.nodeLabel=node-restriction.kubernetes.io/meshwork").unwrap().contains("meshwork-issuer"));
    assert!(locked("trust.nodeLabel=node.kubernetes.io/trusted").unwrap_err().contains("kubelets cannot set"));
    assert!(locked("admissionPolicy=false").unwrap_err().contains("needs the admission policy"));
    assert!(!render("trust=null").unwrap().contains("meshwork-issuer"));
}

#[test]
fn the_schema_has_the_daemons_variables_and_modes() {
    let schema: Value = serde_json::from_str(include_str!("../../../../deploy/chart/values.schema.json")).unwrap();
    let (known, meshd) =
        (schema["properties"]["settings"]["properties"].as_object().unwrap(), Binaries::find().unwrap().meshd);
    let help = String::from_utf8(Command::new(&meshd).arg("--help").env_clear().output().unwrap().stdout).unwrap();
    let names = Vec::from_iter(help.split("[env: ").skip(1).map(|rest| rest.split(['=', ']']).next().unwrap()));
    let missing = Vec::from_iter(names.iter().filter(|name| !known.contains_key(**name)));
    assert!(!names.is_empty() && missing.is_empty(), "add {missing:?} to values.schema.json");

    // No daemon can start with this state directory.
    let is_refused = |name: &str, value: &str| {
        let output = Command::new("/usr/bin/unshare")
            .arg("--net")
            .arg(&meshd)
            .args(["--state-dir=/dev/null/state", "--socket=/dev/null/socket"])
            .env_clear()
            .env(name, value)
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stderr).contains(&format!("{name}: invalid"))
    };
    for (name, modes) in known.iter().filter_map(|(name, rule)| Some((name, rule["enum"].as_array()?))) {
        assert!(is_refused(name, "misspelt"), "{name}");
        modes.iter().filter_map(Value::as_str).for_each(|mode| assert!(!is_refused(name, mode), "{name}={mode}"));
    }
}
