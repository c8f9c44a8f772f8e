//! Handshake and packet cryptography. All primitives come from libraries.

pub(crate) mod cipher;
pub(crate) mod macs;
pub(crate) mod noise;
pub(crate) mod pair_secret;
pub(crate) mod primitives;
pub(crate) mod replay;
