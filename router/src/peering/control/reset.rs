//! QUIC stateless resets (RFC 9000, section 10.3), with which a restarted node closes its previous links.
//!
//! The reset token is derived from the connection id. quinn resets only connection ids that it recognises, so the keys
//! for both tokens and ids are stable across restarts.

use std::sync::Arc;

use aws_lc_rs::hmac::{HMAC_SHA256, Key, sign, verify};
use quinn::crypto::{CryptoError, HmacKey};
use quinn::{ConnectionId, ConnectionIdGenerator, EndpointConfig};
// quinn has everything of this trait but the error.
use quinn_proto::InvalidCid;

/// Random bytes in a connection id: enough that ids, and thus reset tokens, do not repeat across restarts.
const NONCE_LEN: usize = 8;

/// MAC bytes in a connection id. A correct guess (1 in 2^32) only elicits a reset.
const TAG_LEN: usize = 4;

/// Domain separation between the id key and reset tokens, which the same key derives.
const ID_LABEL: &[u8] = b"meshwork quic connection ids v1";

/// The endpoint configuration. `secret` must be stable across restarts.
pub(super) fn endpoint(secret: &[u8; 32]) -> EndpointConfig {
    let reset = Key::new(HMAC_SHA256, secret);
    let ids = ConnectionIds(Arc::new(Key::new(HMAC_SHA256, sign(&reset, ID_LABEL).as_ref())));
    let mut endpoint = EndpointConfig::new(Arc::new(ResetKey(reset)));
    endpoint.cid_generator(move || Box::new(ids.clone()));
    endpoint
}

struct ResetKey(Key);

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        let tag = sign(&self.0, data);
        signature_out.iter_mut().zip(tag.as_ref()).for_each(|(to, from)| *to = *from);
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        verify(&self.0, data, signature).map_err(|_| CryptoError)
    }
}

/// Generates connection ids that consist of a nonce and its MAC.
#[derive(Clone)]
struct ConnectionIds(Arc<Key>);

impl ConnectionIds {
    fn complete(&self, nonce: &[u8]) -> ConnectionId {
        let mut id = [0; NONCE_LEN + TAG_LEN];
        let tag = sign(&self.0, nonce);
        id.iter_mut().zip(nonce.iter().chain(tag.as_ref())).for_each(|(to, from)| *to = *from);
        ConnectionId::new(&id)
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut nonce = [0; NONCE_LEN];
        crate::support::random::fill(&mut nonce);
        self.complete(&nonce)
    }

    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let known = id.get(..NONCE_LEN).is_some_and(|nonce| self.complete(nonce) == *id);
        if known { Ok(()) } else { Err(InvalidCid) }
    }

    fn cid_len(&self) -> usize {
        NONCE_LEN + TAG_LEN
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(secret: u8) -> ConnectionIds {
        ConnectionIds(Arc::new(Key::new(HMAC_SHA256, &[secret; 32])))
    }

    #[test]
    fn an_id_validates_only_under_the_same_key() {
        let id = ids(1).generate_cid();
        assert!(ids(1).validate(&id).is_ok());
        assert!(ids(2).validate(&id).is_err());
        assert!(ids(1).validate(&ConnectionId::new(&[0; NONCE_LEN + TAG_LEN])).is_err());
        assert!(ids(1).validate(&ConnectionId::new(&id[..NONCE_LEN])).is_err());
    }
}
