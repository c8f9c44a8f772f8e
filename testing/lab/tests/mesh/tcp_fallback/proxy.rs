//! Joining through tinyproxy.

use std::fs;

use meshwork_lab::Lab;

use super::{address, fallback, links_over_tcp, wait_for_reason, wait_on};
use crate::proxy::start_proxy;
use crate::support::can_ping;

const PASSWORD: &str = "correct-horse";
const WRONG_PASSWORD: &str = "battery-staple";

/// h1 listens and h2 runs the proxies. h3 and h4 reach nothing else.
#[test]
fn nodes_join_through_a_proxy_and_never_reveal_its_password() {
    let builder = Lab::build("tcpproxy").unwrap().hosts(4).flags(1, &["--tcp-listen", "443"]);
    let builder = builder.environment(3, "HTTPS_PROXY", &format!("http://{}", address(2, 3128)));
    let lab = builder.begins(4, &["--peer", &address(1, 443)]).without_daemons().unwrap();
    let [relay, gateway, anonymous, named] = [1, 2, 3, 4].map(|number| lab.host(number));
    [(1, 3), (1, 4), (3, 4)].into_iter().for_each(|(one, other)| lab.cut(one, other).unwrap());
    let _proxies = [start_proxy(gateway, 3128, ""), start_proxy(gateway, 3129, &format!("BasicAuth me {PASSWORD}"))];
    let url = |password| format!("--tcp-proxy=http://me:{password}@{}", address(2, 3129));
    [relay, anonymous].into_iter().for_each(|host| host.start().unwrap());

    named.start_with(&[&url(WRONG_PASSWORD)]).unwrap();
    wait_for_reason(named, "requires valid credentials");
    assert_eq!(links_over_tcp(named), 0);
    let mut shown = named.meshctl(&["connections"]).unwrap();
    named.stop().unwrap();
    named.start_with(&[&url(PASSWORD)]).unwrap();

    for (host, port) in [(anonymous, 3128), (named, 3129)] {
        wait_on(host, "a link through the proxy", || links_over_tcp(host) == 1);
        assert_eq!(fallback(host).connections[0].address.to_string(), address(2, port));
        wait_on(host, "a healthy node", || host.meshctl(&["status"]).is_ok());
    }
    let (one, other) = (anonymous.pod("pod").unwrap(), named.pod("pod").unwrap());
    wait_on(named, "replies between the two", || can_ping(&other, &one));

    let archive = named.directory().join("report.tar.gz");
    named.meshctl(&["report", archive.to_str().unwrap()]).unwrap();
    let report = named.exec(["tar", "-xzOf", archive.to_str().unwrap()]).unwrap();
    assert!(report.contains(&format!("proxy {}", address(2, 3129))), "the report names the proxy");
    shown.extend([report, fs::read_to_string(named.log()).unwrap()]);
    for password in [PASSWORD, WRONG_PASSWORD] {
        let encoded = data_encoding::BASE64.encode(format!("me:{password}").as_bytes());
        assert!(!shown.contains(password) && !shown.contains(&encoded));
    }
}
