//! `meshd --takeover`: replaces the running daemon without packet loss.
//!
//! The processes communicate over the control socket ([`crate::handover`]). The predecessor can resume until the last
//! step. Forwarding pauses only for the last few milliseconds, while packets wait in kernel queues.
//!
//! 1. The successor checks its settings, secrets and privileges. It sends its handover format, state directory, network
//!    namespace, port and ranges.
//! 2. The predecessor refuses with a reason, or pauses its listeners, finishes earlier requests, closes the database
//!    and passes both listeners ([`predecessor`]).
//! 3. The successor opens the database, restores the leases and the ring, and completes all other steps that can fail
//!    ([`successor`]).
//! 4. The predecessor stops reading and passes the TUN device, the socket, the sessions, events and counters.
//! 5. The successor acknowledges, and the predecessor commits: **the point of no return**. It closes its links and
//!    exits with 0, and the successor starts forwarding at once.
//!
//! After any earlier failure, the successor exits with the reason and the predecessor resumes. If the predecessor dies,
//! the successor starts as after a crash, with what it has received. It binds the port again, which proves that the
//! predecessor is dead. The successor uses inherited session keys only after the commit, so no nonce is reused.
//!
//! The successor has a higher incarnation and new control links, so peers see a restart. Kernel objects, pods and
//! sessions are unaffected.

#[doc(hidden)]
pub mod fuzzing;
mod notify;
mod predecessor;
mod successor;

pub use crate::compat::takeover::*;
pub use crate::handover::{HandoverChannel, HandoverError, HandoverState};
pub use notify::notify_service_manager;
pub use predecessor::{Successor, TakeoverQueue, TakeoverServer};
pub use successor::{Predecessor, Taken, TakeoverError};

/// The API route that starts a takeover.
pub const PATH: &str = "/v1/takeover";
/// The value of the `Upgrade` header.
pub const PROTOCOL: &str = "meshwork-takeover";
