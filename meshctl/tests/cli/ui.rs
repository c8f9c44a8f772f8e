//! The guards of `meshctl ui`, against a mock daemon. `make test-ui` tests the page in a browser.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixListener;
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use crate::plugin::Workstation;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Occurs in all of the mock daemon's data.
const DATA: &str = "private-data";

struct Ui {
    workstation: Workstation,
    child: Child,
    address: SocketAddr,
    token: String,
    /// The request lines that the daemon has received.
    requests: Receiver<String>,
}

impl Ui {
    /// The mock daemon is an older one, without `/v1/health`.
    fn start(program: &str) -> Self {
        let (workstation, (sender, requests)) = (Workstation::new(), mpsc::channel());
        workstation.stub_kubectl();
        let listener = UnixListener::bind(workstation.path("socket")).unwrap();
        thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                let status = if head[0].contains("/v1/health") { 404 } else { 200 };
                sender.send(head[0].clone()).unwrap();
                write!(stream, "HTTP/1.0 {status} X\r\n\r\n{}", json!(DATA)).unwrap();
            }
        });
        let mut child = workstation.command(&format!("{program} ui -o json")).stdout(Stdio::piped()).spawn().unwrap();
        let mut printed = serde_json::Deserializer::from_reader(child.stdout.take().unwrap()).into_iter::<Value>();
        let printed = printed.next().unwrap().unwrap();
        let (address, token) = printed["url"].as_str().unwrap()["http://".len()..].split_once("/#token=").unwrap();
        Self { workstation, child, address: address.parse().unwrap(), token: token.to_owned(), requests }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Sends a request line and headers, separated by `|`, in which TOKEN stands for the token.
    fn send(&self, head: &str) -> (u16, String) {
        let (mut stream, mut response) = (self.connect(), String::new());
        let head = head.replace('|', "\r\n").replace("TOKEN", &self.token) + "\r\n\r\n";
        // The server resets a connection whose request it refuses to read to the end.
        let _ = stream.write_all(head.as_bytes());
        let _ = stream.read_to_string(&mut response);
        (response.split(' ').nth(1).unwrap().parse().unwrap(), response)
    }

    /// Sends a request with a valid host and token.
    fn authorised(&self, method_and_path: &str, more: &str) -> (u16, String) {
        self.send(&format!("{method_and_path} HTTP/1.1|Host: {}|Authorization: Bearer TOKEN{more}", self.address))
    }

    fn snapshot(&self) -> Value {
        serde_json::from_str(self.authorised("GET /snapshot", "").1.split_once("\r\n\r\n").unwrap().1).unwrap()
    }
}

impl Drop for Ui {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

#[track_caller]
fn assert_response((status, response): (u16, String), expected: u16, request: &str) {
    assert_eq!((status, response.contains(DATA)), (expected, expected == 200), "{request}: {response}");
}

#[test]
fn data_needs_the_token_of_this_process() {
    let (ui, other) = (Ui::start("meshctl"), Ui::start("meshctl"));
    assert!(ui.address.ip().is_loopback() && ui.token.len() == 32);
    for (header, status) in [
        ("Authorization: Bearer TOKEN", 200),
        ("Authorization: Bearer TOKEN0", 403),
        (&format!("Authorization: Bearer {}", &ui.token[..31]), 403),
        (&format!("Authorization: Bearer {}", other.token), 403),
        ("Authorization: Bearer ", 403),
        ("Cookie: token=TOKEN", 403),
    ] {
        assert_response(
            ui.send(&format!("GET /snapshot?token=TOKEN HTTP/1.1|Host: localhost|{header}")),
            status,
            header,
        );
    }
    assert_eq!(ui.send("GET /service-map HTTP/1.1|Host: localhost").0, 403);
    assert_eq!(ui.authorised("GET /service-map", "").0, 502, "the request reaches the mock, which has no valid peers");
    let (status, page) = ui.send("GET / HTTP/1.1|Host: localhost");
    assert!(status == 200 && page.contains("<title>") && !page.contains(DATA) && !page.contains(&ui.token));
}

#[test]
fn only_loopback_host_names_are_served() {
    let ui = Ui::start("meshctl");
    for (host, status) in [
        ("|Host: localhost:8080", 200),
        ("|Host: [::1]", 200),
        ("|Host: rebound.example", 403),
        ("|Host: localhost.example:80", 403),
        ("|Host: 127.0.0.1.example", 403),
        ("|Host: localhost:80@rebound.example", 403),
        ("|Host: localhost|Host: rebound.example", 403),
        ("", 403),
    ] {
        assert_response(ui.send(&format!("GET /snapshot HTTP/1.0{host}|Authorization: Bearer TOKEN")), status, host);
    }
    assert_response(ui.send("GET / HTTP/1.1|Host: rebound.example"), 403, "the page");
    assert_response(ui.authorised("GET http://rebound.example/snapshot", ""), 403, "an absolute URL");
}

#[test]
fn only_listed_routes_are_read_and_nothing_is_written() {
    let ui = Ui::start("meshctl");
    for (request, status) in [
        ("GET /snapshot?watch", 200),
        ("POST /snapshot", 405),
        ("POST /v1/drain", 405),
        ("OPTIONS /snapshot", 405),
        ("DELETE /", 405),
        ("GET /v1/status", 404),
        ("GET /snapshot/../v1/dns", 404),
        ("GET /page/../../Cargo.toml", 404),
        ("GET /page/%2e%2e/package.json", 404),
    ] {
        assert_response(ui.authorised(request, ""), status, request);
    }
    let received: std::collections::BTreeSet<_> = ui.requests.try_iter().collect();
    let routes = ["events", "health", "ipam", "links", "paths", "peers", "services", "status"];
    assert_eq!(Vec::from_iter(received), routes.map(|route| format!("GET /v1/{route} HTTP/1.0")));
}

#[test]
fn requests_are_limited_in_size_and_time() {
    let ui = Ui::start("meshctl");
    let mut silent = ui.connect();
    for (header, status) in [
        (format!("|Cookie: {}", "a".repeat(16 << 10)), 200),
        (format!("|Cookie: {}", "a".repeat(128 << 10)), 431),
        ("|Content-Length: 1000000000".to_owned(), 413),
        ("|Transfer-Encoding: chunked".to_owned(), 413),
    ] {
        assert_response(ui.authorised("GET /snapshot", &header), status, &header[..20]);
    }
    silent.read_to_end(&mut Vec::new()).expect("the server closes a silent connection");
}

#[test]
fn every_response_restricts_the_browser() {
    let ui = Ui::start("meshctl");
    for request in ["GET /", "GET /page/main.js", "GET /snapshot", "GET /unknown"] {
        let (_, response) = ui.authorised(request, "|Origin: http://other.example");
        let (head, _) = response.split_once("\r\n\r\n").unwrap();
        for wanted in ["default-src 'none'", "frame-ancestors 'none'", "no-referrer", "nosniff", "no-store"] {
            assert!(head.contains(wanted), "{request}: {head}");
        }
        assert!(!head.contains("unsafe-") && !head.contains("access-control-"), "{request}: {head}");
    }
}

#[test]
fn a_missing_route_and_a_lost_daemon_are_reported() {
    let ui = Ui::start("meshctl");
    assert!(ui.snapshot()["errors"][0].as_str().unwrap().starts_with("cannot show health"));
    std::fs::remove_file(ui.workstation.path("socket")).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !matches!(ui.authorised("GET /snapshot", ""), (502, response) if response.contains("cannot reach meshd")) {
        assert!(Instant::now() < deadline, "the snapshot never expired");
        thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(ui.workstation.command("meshctl ui").output().unwrap().status.code(), Some(3));
}

#[test]
fn the_plugin_serves_the_data_of_a_pod() {
    let ui = Ui::start("kubectl-meshwork");
    assert_eq!(ui.snapshot()["sections"]["peers"], DATA);
    let crashing = ui.workstation.command("kubectl-meshwork --node n3 ui").output().unwrap();
    assert!(String::from_utf8_lossy(&crashing.stderr).contains("cannot read node n3: container not found"));
}
