//! Responses that a real API server does not give on request, from a mock on loopback.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Api, Client, Config};
use serde_json::{Value, json};

use crate::server::{KEEPALIVE_IDLE, KEEPALIVE_INTERVAL, TCP_USER_TIMEOUT};
use crate::stream::{Failure, RESPONSE_TIMEOUT, SETTLE_TIME};
use crate::{Churn, Definitions, DiskCache, Mirror, Monitor, ObjectKey, Watch, WatchEvent};

/// A watch whose requests get these status codes and bodies in turn.
fn watch_of(responses: Vec<(u16, Vec<u8>)>) -> Watch {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
    std::thread::spawn(move || {
        for (code, body) in responses {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty).unwrap();
            write!(stream, "HTTP/1.1 {code} Mock\r\nConnection: close\r\n\r\n").unwrap();
            stream.write_all(&body).unwrap();
        }
    });
    Watch::new(Api::<NetworkPolicy>::all(Client::try_from(config).unwrap()))
}

fn object(name: &str) -> Value {
    json!({ "metadata": { "name": name } })
}

fn page(name: &str, next: &str) -> Vec<u8> {
    json!({ "metadata": { "continue": next }, "items": [object(name)] }).to_string().into_bytes()
}

/// The events of a start with one cached policy and a 404, until the `second` response has been handled.
async fn start_with_404(second: (u16, Vec<u8>)) -> String {
    let (directory, mut log) = (tempfile::tempdir().unwrap(), String::new());
    let cache = DiskCache::for_test(directory.path(), "a");
    cache.save(&json!({ "networkpolicies": [object("deny")] })).unwrap();
    let mut mirror = Mirror::new(&Monitor::default(), Some(cache));
    let watch = watch_of(vec![(404, Vec::new()), second]).optional(&Definitions::default());
    mirror.add(watch, Churn::Low, |event| {
        log += &match event {
            WatchEvent::Put(object) => format!("+{}", ObjectKey::of_json(&object).name),
            WatchEvent::Gone(key) => format!("-{}", key.name),
            WatchEvent::Listed => ".".to_owned(),
        };
        if log.matches('.').count() == 2 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    mirror.run().await;
    log
}

#[tokio::test]
async fn cached_objects_survive_one_404_at_startup_but_not_two() {
    let (brief, lasting) = tokio::join!(start_with_404((200, page("deny", ""))), start_with_404((404, Vec::new())));
    assert_eq!([brief, lasting], ["+deny..", "+deny.-deny."]);
}

#[tokio::test]
async fn pages_may_be_compressed_but_not_truncated() {
    let gzip = |page: Vec<u8>| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&page).unwrap();
        encoder.finish().unwrap()
    };
    let mut pages = [gzip(page("a", "1")), page("b", "2"), gzip(page("c", ""))].map(|body| (200, body)).to_vec();
    assert_eq!(watch_of(pages.clone()).list_once().await.unwrap(), ["a", "b", "c"].map(object));
    pages[2].1.pop();
    assert!(watch_of(pages).list_once().await.is_err());
}

/// Checks the timeouts. The fault table measures the same against a real server.
#[tokio::test]
async fn a_dead_connection_is_reported_within_30_s() {
    let is_reported_in_time = |detection: Duration| {
        let monitor = Monitor::default();
        let registration = monitor.register("pods");
        registration.succeed();
        registration.fail(&Failure::Timeout);
        let remaining = Duration::from_secs(30).checked_sub(detection);
        remaining.is_some_and(|remaining| !monitor.health_at(Instant::now() + remaining).faults.is_empty())
    };
    // The kernel applies the user timeout when a keepalive probe is due.
    assert!(is_reported_in_time(TCP_USER_TIMEOUT.max(KEEPALIVE_IDLE) + KEEPALIVE_INTERVAL));
    // A server that still answers those probes can hang before or after it sends the response headers.
    let hang = |watch: Watch| RESPONSE_TIMEOUT.max(SETTLE_TIME + watch.query.idle_timeout());
    assert!(is_reported_in_time(hang(watch_of(Vec::new()).heartbeat())));
    assert!(!is_reported_in_time(hang(watch_of(Vec::new()))), "other watches depend on the heartbeat");
}
