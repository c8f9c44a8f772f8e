//! Join tokens, secret rotation, certificates and node revocation. `docs/design/credentials.md` has the design and the threat model.
//!
//! The logic is sans-I/O: time and random bytes are arguments. Only [`redeem`] runs a process.

pub mod address;
pub mod grant;
pub mod keychain;
pub mod keyring;
pub mod ledger;
pub mod message;
pub mod redeem;
pub mod status;
pub mod token;
pub mod trust;
