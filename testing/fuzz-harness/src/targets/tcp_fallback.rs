//! The TCP fallback: frame headers, admission replies, credential frames, listener records, proxy settings and proxy responses.

use meshwork_wire::frame;

pub(super) fn run(bytes: &[u8]) {
    meshwork_router::parse_tcp_fallback_input(bytes);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    vec![
        vec![0, 5, 0, 2, 4, 1, 4, 1, 4],
        vec![0x10],
        frame::encode(&vec!["relay.example:443", "[2001:db8::1]:443"]),
        b"HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic\r\n\r\n".to_vec(),
        b"http://user:p%40ss@proxy.example:3128/\n.example.org,192.0.2.0/24,[2001:db8::1],host:443".to_vec(),
        vec![0, 0, 0, 0, 2, 1, 1],
        b"# proxy\nMESHD_TCP_PROXY=\"http://a:b\\$@proxy:3128\"\nNO_PROXY=a,\\\nb\n".to_vec(),
    ]
}
