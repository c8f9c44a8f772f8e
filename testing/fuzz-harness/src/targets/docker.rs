//! A container's `resolv.conf`, which the container can write and `mesh-docker` edits.

use meshwork_docker::resolv_conf::{after_connect, after_disconnect};

const DOMAIN: &str = "shop.mesh.local";

pub(super) fn run(bytes: &[u8]) {
    let (text, server) = (String::from_utf8_lossy(bytes), Some([169, 254, 67, 53].into()));
    let searches =
        |text: &str| text.lines().any(|line| line.starts_with("search ") && line.split(' ').any(|word| word == DOMAIN));
    let edited = after_connect(&text, DOMAIN, server);
    assert_eq!(after_connect(&edited, DOMAIN, server), edited, "the edit is idempotent");
    assert!(searches(&edited) && !searches(&after_disconnect(&edited, DOMAIN)));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let embedded = "nameserver 127.0.0.11\nsearch corp.example\noptions edns0 ndots:0\n";
    let host = "# DHCP\r\ndomain a\nsearch\tb shop.mesh.local ; c\noptions ndots:2\nnameserver 192.0.2.1";
    vec![embedded.into(), host.into()]
}
