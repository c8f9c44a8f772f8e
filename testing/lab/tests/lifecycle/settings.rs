//! The binaries accept ordinary variations of their settings and report settings that cannot work.

use std::fs;
use std::path::Path;
use std::time::Duration;

use meshwork_api::model::Status;
use meshwork_identity::Invitation;
use meshwork_lab::{Host, Lab, Progress, eventually};

const DEADLINE: Duration = Duration::from_secs(30);

#[test]
fn files_saved_on_windows_and_variables_configure_the_daemon() {
    let lab = Lab::build("settings").unwrap().hosts(1);
    let lab = lab.environment(1, "MESHD_NO_DNS", "false").environment(1, "MESHD_MTU", "").without_daemons().unwrap();
    let host = lab.host(1);
    let (config, secret) = (host.directory().join("meshd.toml"), host.secret());
    fs::write(&config, "\u{feff}no-dns = true\r\nipam-range = '10.48.0.0/12, fd00:1::/48'\r\n").unwrap();
    fs::write(&secret, format!("\u{feff}{}\r\n", "a5".repeat(32))).unwrap();
    host.start_with(&["--config", config.to_str().unwrap()]).unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();

    let address = host.get::<Status>("/v1/status").unwrap().overlay[0].to_string();
    let answer = host.meshctl(&["dns", "lookup", "h1.node", "--wait", "--timeout", "30s"]).unwrap();
    assert!(answer.contains(&address), "{answer}");

    let text = host.meshctl(&["invite", "--secret-file", secret.to_str().unwrap(), "--address", "a, b"]).unwrap();
    let invitation = Invitation::parse(&text).unwrap();
    assert_eq!(text.trim(), *invitation.to_checksummed_text());
    assert_eq!(invitation.members, ["a", "b"]);
    assert_eq!(format!("{:?}", invitation.ranges), "[10.48.0.0/12, fd00:1::/48]");
}

#[test]
fn every_daemon_reports_an_unusable_kubeconfig() {
    let lab = Lab::build("kubeconfig").unwrap().hosts(1).without_daemons().unwrap();
    let host = lab.host(1);
    let file = host.directory().join("kubeconfig");
    fs::write(&file, "apiVersion: v1\nkind: Config\n").unwrap();
    let flags = ["--kubeconfig", file.to_str().unwrap()];

    host.start_with(&flags).unwrap();
    wait_for_report(host, "status");
    let _controller = host.start_policy_controller(&flags).unwrap();
    wait_for_report(host, "policy");

    let binary = Path::new(&host.meshctl_line(&[])[0]).with_file_name("mesh-cluster");
    let line = ["timeout", "30", binary.to_str().unwrap(), flags[0], flags[1], "elect", "--node", "h1"];
    let output = host.namespace().output(line).unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("current context"), "{output:?}");
}

fn wait_for_report(host: &Host, subcommand: &str) {
    eventually(DEADLINE, &format!("`meshctl {subcommand}` to name the kubeconfig"), || {
        let output = host.namespace().output(host.meshctl_line(&[subcommand]))?;
        let is_named =
            output.status.code() == Some(1) && String::from_utf8_lossy(&output.stdout).contains("--kubeconfig");
        Ok(if is_named { Progress::Done(()) } else { Progress::Missing(format!("{output:?}")) })
    })
    .unwrap();
}
