//! The state machine of one connection, from OpenSent to its end (RFC 4271, section 8).

use std::sync::Arc;
use std::time::{Duration, Instant};

use netgauze_bgp_pkt::BgpMessage;
use netgauze_bgp_pkt::iana::RouteRefreshSubcode;
use netgauze_bgp_pkt::notification::{
    BgpNotificationMessage, CeaseError, FiniteStateMachineError, HoldTimerExpiredError, MessageHeaderError,
};
use netgauze_bgp_pkt::open::{BgpOpenMessage, BgpOpenMessageParameter};
use netgauze_bgp_pkt::wire::deserializer::{
    BGP_MAX_MESSAGE_LENGTH, BGP_MIN_MESSAGE_LENGTH, BgpMessageParsingError, BgpParsingContext,
};
use netgauze_parse_utils::WritablePdu;
use netgauze_parse_utils::reader::SliceReader;
use netgauze_parse_utils::traits::ParseFromWithOneInput;

use crate::outbox::{Change, Outbox};
use crate::{Config, Negotiated, Notification, Routes, SessionError, open, update};

/// How long the peer may take to send its OPEN, and to confirm ours. RFC 4271 suggests 4 minutes, which outlasts a restart time.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

const HEADER_BYTES: usize = BGP_MIN_MESSAGE_LENGTH as usize;
const MARKER: [u8; 16] = [0xff; 16];

/// Message types.
const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const ROUTE_REFRESH: u8 = 5;

#[derive(Debug)]
enum State {
    OpenSent,
    OpenConfirm(Negotiated),
    Established(Negotiated),
    Closed,
}

/// A session on a connection that has just been opened.
///
/// After an error or [`Self::shut_down`], send what [`Self::poll_transmit`] returns and close the connection: the peer then deletes
/// the routes. Closing it at any other time starts a graceful restart.
#[derive(Debug)]
pub struct Session {
    config: Config,
    state: State,
    /// The start of one message.
    partial: Vec<u8>,
    /// At most an OPEN, a KEEPALIVE and a NOTIFICATION.
    control: Vec<BgpMessage>,
    routes: Arc<Routes>,
    outboxes: Vec<Outbox>,
    last_received: Instant,
    last_keepalive: Instant,
}

impl Session {
    /// Starts a session and queues the OPEN message.
    #[must_use]
    pub fn new(now: Instant, config: Config) -> Self {
        Self {
            control: vec![open::message(&config)],
            config,
            state: State::OpenSent,
            partial: Vec::new(),
            routes: Arc::default(),
            outboxes: Vec::new(),
            last_received: now,
            last_keepalive: now,
        }
    }

    /// The agreed parameters, while the session is established.
    #[must_use]
    pub const fn established(&self) -> Option<&Negotiated> {
        if let State::Established(negotiated) = &self.state { Some(negotiated) } else { None }
    }

    /// The number of prefixes that have been sent and not withdrawn.
    #[must_use]
    pub fn announced(&self) -> usize {
        self.outboxes.iter().map(Outbox::sent).sum()
    }

    /// Replaces the routes. Only the difference is sent.
    pub fn set_routes(&mut self, routes: Arc<Routes>) {
        self.outboxes.iter_mut().for_each(|outbox| outbox.set(&routes));
        self.routes = routes;
    }

    /// Ends the session permanently, with a Cease notification (RFC 4486).
    pub fn shut_down(&mut self) {
        self.close(BgpNotificationMessage::CeaseError(CeaseError::PeerDeConfigured { value: Box::default() }));
    }

    /// Takes bytes from the connection.
    ///
    /// # Errors
    /// The session has ended.
    pub fn receive(&mut self, now: Instant, mut bytes: &[u8]) -> Result<(), SessionError> {
        while !matches!(self.state, State::Closed) {
            let missing = self.expected_length()? - self.partial.len();
            if missing == 0 {
                let message = std::mem::take(&mut self.partial);
                self.last_received = now;
                self.handle(now, &message)?;
            } else if bytes.is_empty() {
                break;
            } else {
                let (taken, rest) = bytes.split_at(missing.min(bytes.len()));
                self.partial.extend_from_slice(taken);
                bytes = rest;
            }
        }
        Ok(())
    }

    /// The length of the current message, or of a header until that is complete.
    fn expected_length(&mut self) -> Result<usize, SessionError> {
        let Some(&[ref marker @ .., high, low, _]) = self.partial.first_chunk::<HEADER_BYTES>() else {
            return Ok(HEADER_BYTES);
        };
        let length = u16::from_be_bytes([high, low]);
        let (cause, error) = if *marker != MARKER {
            (
                "it does not start with the BGP marker",
                MessageHeaderError::ConnectionNotSynchronized { value: Box::default() },
            )
        } else if !(BGP_MIN_MESSAGE_LENGTH..=BGP_MAX_MESSAGE_LENGTH).contains(&length) {
            ("its length is not 19 to 4,096 bytes", MessageHeaderError::BadMessageLength { value: [high, low].into() })
        } else {
            return Ok(length.into());
        };
        self.close(BgpNotificationMessage::MessageHeaderError(error));
        Err(SessionError::Malformed(cause.to_owned()))
    }

    fn handle(&mut self, now: Instant, bytes: &[u8]) -> Result<(), SessionError> {
        let (kind, body) = (bytes[HEADER_BYTES - 1], &bytes[HEADER_BYTES..]);
        let message = match (kind, body, self.established()) {
            // The peer's routes are never used, so they are not even parsed.
            (UPDATE, _, Some(_)) => return Ok(()),
            (UPDATE, _, None) => return Err(self.unexpected(kind)),
            (NOTIFICATION, [code, subcode, data @ ..], _) => {
                self.state = State::Closed;
                self.control.clear();
                return Err(SessionError::Notification(Notification::new(*code, *subcode, data)));
            }
            _ => decode(bytes),
        };
        match (message, &self.state) {
            (Ok(BgpMessage::Open(open)), State::OpenSent) => match open::negotiate(&self.config, &open) {
                Ok(negotiated) => {
                    self.state = State::OpenConfirm(negotiated);
                    self.queue_keepalive(now);
                }
                Err((error, notification)) => {
                    self.close(BgpNotificationMessage::OpenMessageError(notification));
                    return Err(error);
                }
            },
            (Ok(BgpMessage::KeepAlive), State::OpenConfirm(negotiated)) => {
                self.outboxes = negotiated.families.iter().copied().map(Outbox::new).collect();
                self.state = State::Established(negotiated.clone());
                self.set_routes(Arc::clone(&self.routes));
            }
            (Ok(BgpMessage::KeepAlive), State::Established(_)) => {}
            (Ok(BgpMessage::RouteRefresh(request)), State::Established(_)) => {
                let is_request = request.operation_type() == RouteRefreshSubcode::NormalRequest;
                let is_meant = |outbox: &&mut Outbox| open::address_type(outbox.family) == request.address_type();
                self.outboxes.iter_mut().filter(is_meant).filter(|_| is_request).for_each(Outbox::refresh);
            }
            // An unknown family or subtype is ignored (RFC 2918, section 4; RFC 7313, section 5).
            (Err(_), State::Established(_)) if kind == ROUTE_REFRESH => {}
            (Ok(_), _) => return Err(self.unexpected(kind)),
            (Err(error), _) => {
                let cause = error.to_string();
                self.close(error.into());
                return Err(SessionError::Malformed(cause));
            }
        }
        Ok(())
    }

    fn unexpected(&mut self, kind: u8) -> SessionError {
        let error = FiniteStateMachineError::Unspecific { value: Box::default() };
        self.close(BgpNotificationMessage::FiniteStateMachineError(error));
        SessionError::Malformed(format!("type {kind} is not expected in this state"))
    }

    fn close(&mut self, notification: BgpNotificationMessage) {
        if !matches!(std::mem::replace(&mut self.state, State::Closed), State::Closed) {
            self.control.push(BgpMessage::Notification(notification));
        }
    }

    fn queue_keepalive(&mut self, now: Instant) {
        self.last_keepalive = now;
        if !self.control.contains(&BgpMessage::KeepAlive) {
            self.control.push(BgpMessage::KeepAlive);
        }
    }

    fn hold_time(&self) -> Option<Duration> {
        match &self.state {
            State::OpenSent | State::OpenConfirm(Negotiated { hold_time_s: 0, .. }) => Some(OPEN_TIMEOUT),
            State::Established(Negotiated { hold_time_s: 0, .. }) | State::Closed => None,
            State::OpenConfirm(agreed) | State::Established(agreed) => {
                Some(Duration::from_secs(agreed.hold_time_s.into()))
            }
        }
    }

    fn next_keepalive(&self) -> Option<Instant> {
        let (State::OpenConfirm(agreed) | State::Established(agreed)) = &self.state else { return None };
        (agreed.hold_time_s > 0).then(|| self.last_keepalive + Duration::from_secs(agreed.hold_time_s.into()) / 3)
    }

    /// When [`Self::handle_timeout`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.hold_time().map(|hold| self.last_received + hold).into_iter().chain(self.next_keepalive()).min()
    }

    /// Runs the hold and keepalive timers.
    ///
    /// # Errors
    /// The hold timer has expired.
    pub fn handle_timeout(&mut self, now: Instant) -> Result<(), SessionError> {
        if let Some(hold) = self.hold_time().filter(|hold| now >= self.last_received + *hold) {
            let error = HoldTimerExpiredError::Unspecific { sub_code: 0, value: Box::default() };
            self.close(BgpNotificationMessage::HoldTimerExpiredError(error));
            return Err(SessionError::HoldTimerExpired(hold.as_secs()));
        }
        if self.next_keepalive().is_some_and(|at| now >= at) {
            self.queue_keepalive(now);
        }
        Ok(())
    }

    /// The next message. Call this only when the previous one has been written, so that changes accumulate here.
    pub fn poll_transmit(&mut self) -> Option<Vec<u8>> {
        if !self.control.is_empty() {
            return Some(encode(&self.control.remove(0)));
        }
        let State::Established(negotiated) = &self.state else { return None };
        let (family, change) = self.outboxes.iter_mut().find_map(|outbox| Some((outbox.family, outbox.poll()?)))?;
        // Neither family can starve the other.
        self.outboxes.rotate_left(1);
        Some(encode(&match change {
            Change::Announce(prefixes) => update::announce(&self.config, negotiated, family, &prefixes),
            Change::Withdraw(prefixes) => update::withdraw(family, &prefixes),
            Change::EndOfRib => update::withdraw(family, &[]),
        }))
    }
}

pub(crate) fn decode(bytes: &[u8]) -> Result<BgpMessage, BgpMessageParsingError> {
    let parse = |bytes: &[u8]| BgpMessage::parse(&mut SliceReader::new(bytes), &mut BgpParsingContext::default());
    let Some((bare, capabilities)) = Some(bytes).filter(|it| it[HEADER_BYTES - 1] == OPEN).and_then(open::split) else {
        return parse(bytes);
    };
    Ok(match parse(&bare)? {
        BgpMessage::Open(open) => {
            let parameters = [BgpOpenMessageParameter::new_capabilities(capabilities)];
            BgpMessage::Open(BgpOpenMessage::new(open.my_as(), open.hold_time(), open.bgp_id(), parameters))
        }
        other => other,
    })
}

pub(crate) fn encode(message: &BgpMessage) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(message.len());
    message.write(&mut bytes).expect("messages are short, and writing to memory cannot fail");
    bytes
}
