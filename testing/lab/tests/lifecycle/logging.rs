//! Log formats, colour and fatal errors of the three daemons.

use std::fs;
use std::time::Duration;

use meshwork_lab::{Binaries, Host, Lab};
use serde_json::Value;

/// Each binary with its variable prefix and required arguments.
const DAEMONS: [(&str, &str, &str); 3] =
    [("meshd", "MESHD", ""), ("mesh-npc", "MESH_NPC", ""), ("mesh-cluster", "MESH_CLUSTER", "elect --node h1")];

/// Runs a shell command in the host's directory, with our binaries in `PATH`. Returns the exit status and all output.
fn shell(host: &Host, command: &str) -> (Option<i32>, String) {
    let meshd = Binaries::find().unwrap().meshd;
    let (directory, binaries) = (host.directory(), meshd.parent().unwrap());
    let script = format!("cd {directory:?} && export PATH={binaries:?}:$PATH && {command} 2>&1");
    let output = host.namespace().output(["timeout", "60", "sh", "-c", &script]).unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

fn json_message(line: &str) -> String {
    let record: Value = serde_json::from_str(line).expect(line);
    assert!(["timestamp", "level", "target"].iter().all(|key| record[key].is_string()), "{line}");
    record["fields"]["message"].as_str().expect(line).to_owned()
}

#[test]
fn a_running_daemon_logs_one_json_object_per_line() {
    let lab = Lab::build("jsonlog").unwrap().hosts(1).without_daemons().unwrap();
    lab.host(1).start_with(&["--log-format", "json"]).unwrap();
    lab.wait_until_ready(Duration::from_secs(30)).unwrap();
    let log = fs::read_to_string(lab.host(1).log()).unwrap();
    let (complete, _) = log.rsplit_once('\n').expect("at least one line");
    assert!(complete.lines().all(|line| !json_message(line).is_empty()), "{log}");
}

#[test]
fn a_flag_a_variable_or_the_file_selects_the_format_of_fatal_errors() {
    let lab = Lab::build("logformat").unwrap().hosts(1).without_daemons().unwrap();
    let host = lab.host(1);
    fs::write(host.directory().join("json.toml"), "log-format = 'json'").unwrap();
    for (binary, prefix, arguments) in DAEMONS {
        let fail = |command: String| {
            let (status, output) = shell(host, &format!("{command} --log a=loud {arguments}"));
            assert_eq!(status, Some(2), "{command}: {output}");
            output
        };
        for command in [
            format!("{binary} --log-format json"),
            format!("{prefix}_LOG_FORMAT=json {binary}"),
            format!("{binary} --config json.toml"),
        ] {
            assert!(json_message(&fail(command)).contains("--log"));
        }
        assert!(fail(binary.to_owned()).starts_with(&format!("{binary}: ")));
        assert!(fail(format!("{binary} --log-format xml")).contains("text, json"));
    }
}

#[test]
fn an_invalid_value_is_reported_with_its_file_and_key() {
    let lab = Lab::build("tomlerror").unwrap().hosts(1).without_daemons().unwrap();
    let host = lab.host(1);
    for (key, value) in [("mtu", "900"), ("encryption", "maybe"), ("ipam-range", "10.0.0.1/8"), ("log", "loud")] {
        fs::write(host.directory().join("bad.toml"), format!("{key} = '{value}'")).unwrap();
        let (status, output) = shell(host, "meshd --config bad.toml --state-dir state --socket meshd.sock");
        assert_eq!(status, Some(2), "{output}");
        assert!(output.contains(&format!("bad.toml: {key}: ")) && output.contains(value), "{output}");
    }
}

#[test]
fn colour_needs_a_terminal_and_respects_no_color() {
    // The daemon logs a line at debug level, then fails because its state directory is a file.
    const MESHD: &str = "meshd --log debug --state-dir file --socket meshd.sock";
    let lab = Lab::build("logcolour").unwrap().hosts(1).without_daemons().unwrap();
    fs::write(lab.host(1).directory().join("file"), "").unwrap();
    for (command, is_coloured) in [
        (MESHD.to_owned(), true),
        (format!("{MESHD} 2>&1 | cat"), false),
        (format!("NO_COLOR=1 {MESHD}"), false),
        (format!("TERM=dumb {MESHD}"), false),
        (format!("{MESHD} --log-format json"), false),
    ] {
        let (_, output) = shell(lab.host(1), &format!("NO_COLOR= TERM=xterm script -qc '{command}' /dev/null"));
        assert!(output.contains("DEBUG"), "{command}: {output}");
        assert_eq!(output.contains('\x1b'), is_coloured, "{command}: {output}");
    }
}
