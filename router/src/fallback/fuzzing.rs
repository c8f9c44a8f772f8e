//! The fuzzing entry point for the parsers of the TCP fallback.

use std::io::IoSlice;
use std::time::Instant;

use meshwork_wire::frame;

use super::connect::parse_status;
use super::frame::{Header, SendQueue};
use super::handshake::parse_reply;
use super::listeners::ListenerRecord;
use crate::config::{Proxy, Target, environment_file};
use crate::peering::control::parse_exchange_header;

/// Gives the same bytes to every parser, and panics if a result is inconsistent.
pub fn parse_tcp_fallback_input(bytes: &[u8]) {
    if let Some((header, rest)) = bytes.split_first_chunk().and_then(|(head, rest)| Some((Header::parse(*head)?, rest)))
        && let Some(batch) = rest.get(..header.length())
    {
        let (mut queue, mut encoded) = (SendQueue::default(), Vec::new());
        assert!(queue.push(Instant::now(), &[IoSlice::new(batch)], header.segment_size()));
        queue.take(&mut encoded);
        assert!(bytes.starts_with(&encoded));
    }
    assert!(parse_reply(bytes).ok().is_none_or(|answer| answer.len() < bytes.len()));
    assert!(
        bytes.first_chunk().and_then(|head| parse_exchange_header(*head, 256).ok()).is_none_or(|length| length <= 256)
    );
    assert!(parse_status(bytes).ok().flatten().is_none_or(|status| status < 1000));
    let is_one_word = |text: &str| text.chars().all(|c| c.is_ascii_graphic());
    if let Ok(record) = frame::decode::<ListenerRecord>(bytes, bytes.len()) {
        assert!(record.targets().iter().all(|target| is_one_word(&target.to_string())));
    }
    let text = String::from_utf8_lossy(bytes);
    assert!(environment_file::parse(&text).iter().all(|(name, value)| name.len() + value.len() < text.len()));
    let (url, exceptions) = text.split_once('\n').unwrap_or((&text, ""));
    if let Ok(proxy) = Proxy::parse(url, exceptions) {
        assert!(is_one_word(&proxy.address().to_string()) && proxy.credentials().is_none_or(is_one_word));
        for host in ["relay.example", "192.0.2.1"] {
            assert!(proxy.serves(&Target { host: host.to_owned(), port: 443 }) || !exceptions.is_empty());
        }
    }
}
