//! The handshake filter: MAC check, replay cache, cookies and rate limits.
//!
//! It is lock-free and does not allocate. Invariants:
//! - A sender without the mesh secret costs one MAC and gets no reply.
//! - Replayed messages are dropped, whatever their source.
//! - Above a low global rate, initiators must prove their address with a cookie and are rate-limited per address.
//!   Recorded messages thus cause bounded Diffie-Hellman work, and real peers still connect.
//! - Responses and cookie replies pass only for a pending handshake.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use aws_lc_rs::hmac;

use crate::crypto::macs::{COOKIE_REPLY_LEN, Cookie, Mac, mac, verify_macs};
use crate::drops::Drop;
use crate::header::{Header, PacketType};
use crate::table::Table;

/// Cookie rotation period. Cookies stay valid for one more period. All times here are in milliseconds.
pub(crate) const COOKIE_AGE: u64 = 120_000;
/// Rate limit without a cookie: 125 per second, about 3% of a core.
const GLOBAL_RATE_LIMIT: RateLimit = RateLimit { interval: 8, burst: 128 };
/// Rate limit per address with a cookie. An initiator retries at most twice a second.
const ADDRESS_RATE_LIMIT: RateLimit = RateLimit { interval: 250, burst: 8 };
/// Number of per-address rate limiters. The rate is enough for two addresses that collide.
const ADDRESSES: usize = 1024;
/// Replay cache size: over a minute of handshakes with 1,000 peers.
const REPLAY_CACHE_SIZE: usize = 4096;
/// An initiation is sent on every candidate path. Copies that arrive within this time are not reported as replays.
const COPY_WINDOW: u64 = 2000;

/// The result for a valid handshake message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Pass it to the state machine.
    Pass,
    /// Discard it without counting a drop: it has just arrived on another path.
    Duplicate,
    /// Send this cookie reply instead.
    SendCookie([u8; COOKIE_REPLY_LEN]),
}

/// Filters handshake messages before any Diffie-Hellman work.
pub(crate) struct HandshakeFilter {
    key: hmac::Key,
    global: RateLimiter,
    addresses: Box<[RateLimiter]>,
    /// The replay cache of first MACs, each with the time of its first arrival.
    replay_cache: Box<[(AtomicU64, AtomicU64)]>,
}

impl HandshakeFilter {
    /// `random` is the cookie key, so cookies do not survive a restart.
    pub(crate) fn new(random: [u8; 32]) -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &random),
            global: RateLimiter::default(),
            addresses: (0..ADDRESSES).map(|_| RateLimiter::default()).collect(),
            replay_cache: (0..REPLAY_CACHE_SIZE).map(|_| Default::default()).collect(),
        }
    }

    /// Checks a handshake message.
    pub(crate) fn check(
        &self,
        table: &Table,
        header: Header,
        datagram: &[u8],
        from: SocketAddr,
        now: u64,
    ) -> Result<Verdict, Drop> {
        if header.kind != PacketType::Initiation && !table.handshakes.contains_key(&header.index) {
            return Err(Drop::UnknownSession);
        }
        if header.kind == PacketType::CookieReply {
            return Ok(Verdict::Pass);
        }
        let (secret, macs) = verify_macs(header, datagram, table.local, &table.secrets)?;
        if let Some(first) = self.first_arrival(macs.first, now) {
            let is_copy = header.kind == PacketType::Initiation && now.saturating_sub(first) < COPY_WINDOW;
            return if is_copy { Ok(Verdict::Duplicate) } else { Err(Drop::Replay) };
        }
        if header.kind == PacketType::Response {
            return Ok(Verdict::Pass);
        }
        let period = now / COOKIE_AGE;
        let shown = macs.second != Mac::default();
        let periods = [period, period.wrapping_sub(1)].into_iter().filter(|_| shown);
        let cookie = periods.map(|period| self.cookie(from, period)).find(|cookie| secret.proves(macs, *cookie));
        match cookie {
            Some(cookie) if self.rate_limiter(cookie).allows(ADDRESS_RATE_LIMIT, now) => Ok(Verdict::Pass),
            Some(_) => Err(Drop::RateLimited),
            None if self.global.allows(GLOBAL_RATE_LIMIT, now) => Ok(Verdict::Pass),
            None => Ok(Verdict::SendCookie(secret.cookie_reply(header, macs, self.cookie(from, period)))),
        }
    }

    /// Simulates load that requires cookies until `end`.
    #[cfg(test)]
    pub(crate) fn flood_until(&self, end: u64) {
        self.global.0.store(end + GLOBAL_RATE_LIMIT.interval * GLOBAL_RATE_LIMIT.burst, Relaxed);
    }

    fn cookie(&self, from: SocketAddr, period: u64) -> Cookie {
        let address = match from {
            SocketAddr::V4(v4) => v4.ip().to_ipv6_mapped(),
            SocketAddr::V6(v6) => *v6.ip(),
        };
        mac(&self.key, [&address.octets(), &from.port().to_be_bytes(), &period.to_be_bytes()])
    }

    /// Cookies are unpredictable, so a sender cannot target another's rate limiter.
    fn rate_limiter(&self, cookie: Cookie) -> &RateLimiter {
        self.addresses.get(number(cookie) as usize % ADDRESSES).unwrap_or(&self.global)
    }

    /// Checks and updates the replay cache. Choosing a slot requires the secret.
    fn first_arrival(&self, first: Mac, now: u64) -> Option<u64> {
        let number = number(first);
        let (cached, arrival) = self.replay_cache.get(number as usize % REPLAY_CACHE_SIZE)?;
        if cached.swap(number, Relaxed) == number {
            return Some(arrival.load(Relaxed));
        }
        arrival.store(now, Relaxed);
        None
    }
}

fn number(mac: Mac) -> u64 {
    mac.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Allows `burst` events at once, then one per `interval`.
#[derive(Debug, Clone, Copy)]
struct RateLimit {
    interval: u64,
    burst: u64,
}

/// A GCRA rate limiter (ITU-T I.371, annex A). Concurrent callers may both be admitted.
#[derive(Debug, Default)]
struct RateLimiter(AtomicU64);

impl RateLimiter {
    fn allows(&self, limit: RateLimit, now: u64) -> bool {
        let used = self.0.load(Relaxed).max(now);
        let allowed = used - now < limit.interval * limit.burst;
        if allowed {
            self.0.store(used + limit.interval, Relaxed);
        }
        allowed
    }
}

#[cfg(test)]
mod tests;
