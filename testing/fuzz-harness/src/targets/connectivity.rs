//! Packets that the endpoints of a connectivity test receive.

use meshwork_router::connectivity::fuzzing::{packets, receive};

pub(super) fn run(bytes: &[u8]) {
    if let Some(reply) = receive(bytes) {
        assert!(reply.len() <= bytes.len(), "a server does not amplify");
        assert!(receive(&reply).is_none(), "two servers do not answer each other");
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let packets = packets();
    assert!(packets.iter().any(|packet| receive(packet).is_some()));
    packets
}
