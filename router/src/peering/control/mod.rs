//! Control links: QUIC connections between nodes, mutually authenticated with the mesh secret.
//!
//! [`ControlEndpoint`] dials and accepts. Each link runs as a task that exchanges frames and [`LinkEvent`]s with the
//! node's event loop. No received data is trusted or forwarded before both ends have proved the secret. [`dialer`]
//! schedules connection attempts (sans-I/O).

#[doc(hidden)]
pub mod decoders;
pub mod dialer;
mod duplicate;
mod endpoint;
mod exchange;
mod framing;
pub(crate) mod inbound_probe;
mod link;
mod rate_limit;
mod redirect;
mod rejections;
mod reset;
mod runtime;
mod socket;
mod tls;
mod tls_frames;
mod transport;

pub use duplicate::{Evidence, Run, Tag};
pub use endpoint::{ControlEndpoint, EndpointError};
pub(crate) use exchange::{Exchange, ExchangeDialer, ExchangeEvent, TlsConnection};
pub use link::{Answer, Direction, LinkError, LinkEvent, LinkId, LinkRequest, LinkSender, Outgoing};
pub use redirect::{MAX_REDIRECT_ENDPOINTS, Redirect};
pub use rejections::RejectedConnection;
pub use socket::{ControlQueue, QueueSink};
pub use tls::TlsError;
pub(crate) use tls::{EXCHANGE_PROTOCOL, tls_configs};
pub(crate) use tls_frames::parse_header as parse_exchange_header;

pub use crate::compat::control_names::*;
