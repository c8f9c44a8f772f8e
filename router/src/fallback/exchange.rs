//! Opens credential exchanges over TCP for a host that is not a member yet.

use meshwork_identity::Identity;

use super::connect::{reach, with_https};
use super::error::TcpError;
use super::handshake::TlsClient;
use crate::config::{Proxy, Target};
use crate::peering::control::{EXCHANGE_PROTOCOL, Exchange, TlsError};

#[derive(Clone)]
pub(crate) struct TcpExchangeDialer {
    client: TlsClient,
    proxy: Option<Proxy>,
}

impl TcpExchangeDialer {
    pub(crate) fn new(identity: &Identity, proxy: Option<Proxy>) -> Result<Self, TlsError> {
        Ok(Self { client: TlsClient::new(identity, EXCHANGE_PROTOCOL)?, proxy })
    }

    /// Tries the same ports as a daemon without links does.
    pub(crate) async fn connect(&self, target: &Target) -> Result<Exchange, TcpError> {
        let proxy = self.proxy.as_ref();
        Ok(reach(&self.client, proxy, with_https(target, proxy), None).await?.into_exchange())
    }
}
