//! Aliases, colour, clock times and progress, against a mock daemon that serves the released JSON samples.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use serde_json::{Value, json};
use tempfile::TempDir;

const MESHCTL: &str = env!("CARGO_BIN_EXE_meshctl");

/// The released sample of an API type, with some keys replaced.
fn sample(model: &str, changes: Value) -> Value {
    let mut lines = include_str!("../../../crates/api/tests/released_json.txt").lines();
    let text = lines.find_map(|line| line.strip_prefix(model)?.strip_prefix(' ')).unwrap();
    let mut value: Value = serde_json::from_str(text).unwrap();
    value.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    value
}

fn response(path: &str) -> Value {
    let lease = |name, digit: &str| {
        let pod = json!({"namespace": "shop", "name": name, "labels": {"app": name}});
        sample(
            "model::Lease",
            json!({"sandbox": digit.repeat(64), "pod": pod, "netns": format!("/run/netns/box{digit}")}),
        )
    };
    let (model, changes) = match path {
        "/v1/status" => ("model::Status", json!({"healthy": false, "reasons": ["no ring"], "targets": ["a", "b:7"]})),
        "/v1/peers" => ("model::Peers", json!({"peers": [sample("model::Peer", json!({"refused": ""}))]})),
        "/v1/pods" => ("model::Leases", json!({"leases": [lease("web", "1"), lease("db", "2")]})),
        "/v1/events" => ("event::Events", json!({"events": [sample("event::Event", json!({"unix_s": 1.7e9}))]})),
        "/v1/connections" => ("model::Connections", json!({})),
        "/v1/ipam" => ("model::Ipam", json!({"state": "ready"})),
        "/v1/dns" => ("dns::Names", json!({})),
        "/v1/peers/remove" => ("model::Removed", json!({})),
        "/v1/services/host" => ("service::HostOffered", json!({})),
        "/v1/seal" => ("model::Done", json!({})),
        _ => panic!("unexpected request for {path}"),
    };
    sample(model, changes)
}

/// Returns the path and the body.
fn read_request(stream: &UnixStream) -> (String, Value) {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> = (&mut reader).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()).unwrap();
    (head[0].split(' ').nth(1).unwrap().to_owned(), serde_json::from_reader(reader.take(length)).unwrap_or_default())
}

struct Daemon {
    directory: TempDir,
    bodies: Receiver<Value>,
}

impl Daemon {
    fn start() -> Self {
        let (directory, (sender, bodies)) = (tempfile::tempdir().unwrap(), mpsc::channel());
        let listener = UnixListener::bind(directory.path().join("socket")).unwrap();
        thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let (path, body) = read_request(&stream);
                sender.send(body).unwrap();
                // A polling client may have timed out.
                let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", response(&path));
            }
        });
        Self { directory, bodies }
    }

    fn command(&self, binary: &str) -> Command {
        let mut command = Command::new(binary);
        command.env_clear().env("TERM", "xterm").env("MESHD_SOCKET", self.directory.path().join("socket"));
        command
    }

    fn meshctl(&self, arguments: &str) -> Command {
        let mut command = self.command(MESHCTL);
        command.args(arguments.split(' '));
        command
    }

    /// The output of a command that must succeed.
    fn run(&self, arguments: &str) -> String {
        let output = self.meshctl(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// One field of each request that a command sends.
    fn sent(&self, arguments: &str, pointer: &str) -> Vec<Value> {
        self.run(arguments);
        self.bodies.try_iter().map(|body| body.pointer(pointer).unwrap().clone()).collect()
    }
}

fn stdout(command: &mut Command) -> String {
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

#[test]
fn weave_status_topics_work() {
    let daemon = Daemon::start();
    for topic in ["peers", "connections", "dns", "ipam", "peers -o json"] {
        assert_eq!(daemon.run(&format!("status {topic}")), daemon.run(topic));
    }
    assert_eq!(daemon.run("status targets"), "a\nb:7\n");
}

#[test]
fn ps_lists_and_filters_pods() {
    let daemon = Daemon::start();
    assert_eq!(daemon.run("ps").lines().count(), 3);
    for name in ["web", "shop/web", "box1", "111111111111"] {
        let text = daemon.run(&format!("ps {name}"));
        assert!(text.contains("\n111111111111 ") && text.contains("shop/web") && !text.contains("shop/db"), "{text}");
    }
    let wide = daemon.run("ps web -o wide");
    assert!(wide.contains("/run/netns/box1") && wide.contains("app=web"), "{wide}");
    assert_eq!(daemon.meshctl("ps unknown").output().unwrap().status.code(), Some(1));
}

#[test]
fn peers_are_accepted_as_tables_print_them() {
    let daemon = Daemon::start();
    for command in ["rmpeer", "peer remove"] {
        let sent = daemon.sent(&format!("{command} h2 a1b2c3d4 b1b2c3d4(h3) rack(4)"), "/peer");
        assert_eq!(sent, ["h2", "a1b2c3d4", "b1b2c3d4", "rack(4)"]);
    }
}

#[test]
fn standard_and_released_names_send_the_same_requests() {
    let daemon = Daemon::start();
    for (commands, pointer, expected) in [
        (["peer encryption force h2", "seal h2"], "/sealed", json!(true)),
        (["peer encryption auto h2", "unseal h2"], "/sealed", json!(false)),
        (["service export web 80", "service offer web 80"], "/record/ports/0/port", json!(80)),
        (["service unexport web", "service withdraw web"], "/record", Value::Null),
    ] {
        for command in commands {
            assert_eq!(daemon.sent(command, pointer), std::slice::from_ref(&expected), "{command}");
        }
    }
}

#[test]
fn aliases_accept_global_options_anywhere_and_leave_arguments_alone() {
    let daemon = Daemon::start();
    assert_eq!(daemon.sent("rmpeer peers rmpeer", "/peer"), ["peers", "rmpeer"]);
    assert_eq!(daemon.sent("peer remove drain", "/peer"), ["drain"]);
    let expected = daemon.run("peer list -o json");
    for line in ["peers -o json", "-o json peers", "-ojson --wait false peers", "--output=json --timeout 1m peers"] {
        assert_eq!(daemon.run(line), expected, "{line}");
    }
    let output = daemon.meshctl("--socket paths peers").current_dir(&daemon.directory).output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
}

#[test]
fn events_use_the_local_time_zone() {
    let daemon = Daemon::start();
    for (zone, time) in [("UTC0", "\n2023-11-14 22:13:20 "), ("JST-9", "\n2023-11-15 07:13:20 ")] {
        let text = stdout(daemon.meshctl("events").env("TZ", zone));
        assert!(text.contains(time), "{text}");
    }
}

#[test]
fn colour_needs_a_terminal_and_respects_no_color() {
    let daemon = Daemon::start();
    let on_terminal = |arguments: &str, no_color: &str| {
        let line = format!("'{MESHCTL}' {arguments}");
        stdout(daemon.command("script").args(["-qc", &line, "/dev/null"]).env("NO_COLOR", no_color)).replace('\r', "")
    };
    for (arguments, styled) in [("status", "\x1b[31munhealthy"), ("peers", "\x1b[32m"), ("--help", "\x1b[1mjoin")] {
        let (piped, coloured) = (stdout(&mut daemon.meshctl(arguments)), on_terminal(arguments, ""));
        assert!(coloured.contains(styled), "{coloured:?}");
        assert_eq!(anstream::adapter::strip_str(&coloured).to_string(), piped);
        assert_eq!(on_terminal(arguments, "1"), piped);
    }
    assert_eq!(on_terminal("peers -o json", ""), daemon.run("peers -o json"));
}

#[test]
fn a_long_wait_reports_its_cause_on_standard_error() {
    let daemon = Daemon::start();
    let mut child = daemon.meshctl("status --wait").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let reported = lines.any(|line| line.unwrap().ends_with("waiting for the node to become healthy: no ring"));
    child.kill().unwrap();
    assert!(child.wait_with_output().unwrap().stdout.is_empty() && reported);
}
