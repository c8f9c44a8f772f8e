//! The wire format of extension transfers. They travel as routed messages, which earlier releases relay.

use meshwork_identity::{Identity, PublicKey, Signature};
use meshwork_wire::{Incarnation, PeerId, frame};
use serde::{Deserialize, Serialize};

use crate::frames::{ShortVersion, Version};
use crate::limits::MAX_PAYLOAD;
use crate::store::block::Block;

/// Messages with this topic do not reach the driver.
pub(crate) const TOPIC: u16 = u16::MAX;

/// The size of every fragment but the last. The rest of a payload covers the manifest.
pub(super) const FRAGMENT_SIZE: usize = MAX_PAYLOAD - 1024;

/// The bytes that one request is answered with.
pub(super) const WINDOW: usize = 4 * FRAGMENT_SIZE;

/// Domain separation label, so that no relay can present an extension as a base map.
const LABEL: &[u8] = b"meshwork extension v1";

/// An origin's signed commitment to its extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExtensionManifest {
    pub(super) version: Version,
    /// The length of the block, which bounds what a relay can make a receiver buffer.
    pub(super) length: usize,
    signature: Signature,
}

impl ExtensionManifest {
    pub(super) fn sign(identity: &Identity, version: Version, block: &Block) -> Self {
        let length = block.bytes().len();
        Self { version, length, signature: identity.sign(&frame::encode(&(LABEL, version, length))) }
    }

    pub(super) fn is_signed_by(&self, origin: PublicKey) -> bool {
        origin.verify(&frame::encode(&(LABEL, self.version, self.length)), &self.signature)
    }
}

/// A payload is the ID of the extension's origin and one of these. Variants may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Transfer {
    Request(Request),
    Fragment(Fragment),
    /// The sender has nothing newer yet, and will answer once its own fetch has succeeded.
    Deferred,
    Unavailable,
}

/// Asks for any version of an incarnation that is newer than `held`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) incarnation: Incarnation,
    pub(super) held: Option<ShortVersion>,
    pub(super) accepts_delta: bool,
    /// The snapshot that has partly arrived, and the number of its bytes.
    pub(super) resume: Option<(ShortVersion, usize)>,
}

impl Request {
    pub(super) fn is_met_by(&self, version: ShortVersion) -> bool {
        version.incarnation == self.incarnation && Some(version) > self.held
    }
}

/// A slice of a block, or of the encoded [`Changes`](crate::store::block::Changes) since the requester's version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fragment {
    pub(super) manifest: ExtensionManifest,
    /// The length of the changes, which is at most [`WINDOW`].
    pub(super) delta: Option<usize>,
    pub(super) offset: usize,
    #[serde(with = "serde_bytes")]
    pub(super) bytes: Vec<u8>,
}

impl Fragment {
    pub(super) fn total(&self) -> usize {
        self.delta.unwrap_or(self.manifest.length)
    }
}

pub(super) fn encode(origin: PeerId, transfer: &Transfer) -> Vec<u8> {
    frame::encode(&(origin, transfer))
}
