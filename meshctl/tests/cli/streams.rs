//! Streaming commands against a mock daemon: `--timeout`, older nodes, and `flows` through the kubectl plugin.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use crate::plugin::Workstation;
use serde_json::{Value, json};

/// Only ends a failed test.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Mocks the local node n1 and its peer n2, which is too old for flows. Streams stay silent after one line.
fn start_daemon(has_flows: bool) -> Workstation {
    let workstation = Workstation::new();
    workstation.stub_kubectl();
    let listener = UnixListener::bind(workstation.path("socket")).unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().map(Result::unwrap) {
            thread::spawn(move || respond(&stream, has_flows));
        }
    });
    workstation
}

fn respond(mut stream: &UnixStream, has_flows: bool) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: "))?.parse().unwrap();
    let query: Value = serde_json::from_reader((&mut reader).take(length)).unwrap_or_default();
    let error = |code: &str, message: &str| json!({"error": {"code": code, "message": message, "hint": ""}});
    let peer = |number: u8| {
        json!({
            "id": number.to_string().repeat(32), "nickname": format!("n{number}"), "cluster": "a", "self": number == 1,
            "state": "alive", "endpoints": [], "overlay": [], "age_s": 1, "incarnation": 1, "version": "1",
        })
    };
    let end = json!({"address": "10.32.0.2", "pod": "marker"});
    let flow =
        json!({"id": 1, "unix_s": 1, "verdict": "allowed", "protocol": "icmp", "source": end, "destination": end});
    let path = head[0].split(' ').nth(1).unwrap();
    let (status, body) = match path {
        "/v1/peers" => (200, json!({"api": 1, "peers": [peer(1), peer(2)]})),
        "/v1/flows" if has_flows && query["node"].is_string() => (501, error("peer_too_old", "upgrade n2")),
        "/v1/flows" if has_flows => {
            (200, json!({"flows": if query["cursor"].is_null() { vec![flow] } else { vec![] }}))
        }
        "/v1/policy/drops?watch" => {
            (200, json!({"direction": "egress", "staged": false, "from": "marker", "to": "", "port": "", "reason": ""}))
        }
        "/v1/events?watch" => {
            let event =
                json!({"sequence": 1, "unix_s": 1, "uptime_s": 1, "kind": "ready", "subject": "marker", "reason": ""});
            (200, event)
        }
        _ => (404, error("unknown_noun", "no such API route")),
    };
    writeln!(stream, "HTTP/1.0 {status} X\r\n\r\n{body}").ok()?;
    if path.ends_with("?watch") {
        stream.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        reader.read_to_end(&mut Vec::new()).ok()?;
    }
    Some(())
}

/// The exit code, standard output and standard error.
fn run(workstation: &Workstation, line: &str) -> (i32, String, String) {
    let output = workstation.command(line).output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8(output.stdout).unwrap(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn streams_run_until_the_timeout_and_succeed() {
    let workstation = start_daemon(true);
    for command in ["policy drops", "events --watch", "flows --follow"] {
        let mut endless = workstation.command(&format!("meshctl {command}")).stdout(Stdio::null()).spawn().unwrap();
        let started = Instant::now();
        let (code, printed, errors) = run(&workstation, &format!("meshctl {command} --timeout 3"));
        assert!(code == 0 && printed.contains("marker"), "{command}: {printed}{errors}");
        assert!((Duration::from_secs(3)..HANG_TIMEOUT).contains(&started.elapsed()), "{command}");
        assert!(endless.try_wait().unwrap().is_none(), "{command} has no default timeout");
        endless.kill().unwrap();
        endless.wait().unwrap();
    }
}

#[test]
fn older_daemons_and_invalid_filters_are_reported() {
    let workstation = start_daemon(true);
    let (code, printed, errors) = run(&workstation, "meshctl flows --all");
    assert!(code == 1 && printed.contains("marker") && errors == "cannot read n2: upgrade n2\n", "{printed}{errors}");
    for wrong in
        ["--address x", "--protocol 256", "--port 65536", "--all --node n1", &format!("--pod {}", "a".repeat(999))]
    {
        assert_eq!(run(&workstation, &format!("meshctl flows {wrong}")).0, 2, "{wrong}");
    }
    let (code, _, errors) = run(&start_daemon(false), "meshctl flows --follow");
    assert!(code == 1 && errors.contains("does not support flows; upgrade it"), "{errors}");
    assert_eq!(run(&Workstation::new(), "meshctl flows").0, 3);
}

#[test]
fn the_plugin_reads_the_mesh_or_one_node() {
    let workstation = start_daemon(true);
    for (arguments, expected) in [("flows", (1, 2)), ("--node n1 flows", (0, 1)), ("flows --node n1", (0, 1))] {
        let (code, printed, errors) = run(&workstation, &format!("kubectl-meshwork {arguments} -o json"));
        assert_eq!((code, printed.lines().count()), expected, "{arguments}: {printed}{errors}");
    }
}

#[test]
fn the_command_in_the_pod_ends_with_the_plugin() {
    let workstation = start_daemon(true);
    // The command in the pod inherits descriptor 3, and so keeps the pipe open for as long as it runs.
    workstation.stub("plugin", r#"exec kubectl-meshwork "$@" 3>&1"#);
    let line = format!("plugin --node n1 flows --follow -o json --timeout {}", HANG_TIMEOUT.as_secs() * 2);
    let mut plugin = workstation.command(&line).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(plugin.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("marker"));
    let killed = Instant::now();
    plugin.kill().unwrap();
    plugin.wait().unwrap();
    assert!(lines.next().is_none() && killed.elapsed() < HANG_TIMEOUT, "the last writer has exited");
}
