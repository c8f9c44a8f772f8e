//! The text form of a join token, and its key.
//!
//! It is one word that needs no quoting: `meshwork+token+BASE32+192.0.2.1+gateway.example`. The encoded part holds the id, the
//! issuer, the key and a checksum of the whole token. The prefix is that of invitations, so that support archives redact it.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{Context, SHA256};
use data_encoding::{BASE32_NOPAD, HEXLOWER, HEXLOWER_PERMISSIVE};
use meshwork_identity::{MAX_MEMBERS, Secret};
use meshwork_wire::PeerId;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::address::is_private;

const PREFIX: &str = "meshwork+token+";

/// Size limit of a pasted token, whitespace included.
pub const MAX_TOKEN_BYTES: usize = 4096;

/// A full DNS name, brackets and a port.
const MAX_ADDRESS_LEN: usize = 261;

/// Identifies a token. It is not secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenId(pub [u8; 8]);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl FromStr for TokenId {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let bytes = (text.len() == 16).then(|| HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()).flatten();
        bytes.and_then(|bytes| bytes.try_into().ok()).map(Self).ok_or(TokenError::Id)
    }
}

/// An invalid token. The messages never quote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The prefix is missing.
    #[error("a join token must begin with `{PREFIX}`; copy the output of `meshctl token create`")]
    Prefix,
    /// It is truncated, too long or fails its checksum.
    #[error("the join token is incomplete or altered; copy the complete output of `meshctl token create`")]
    Damaged,
    /// The addresses are missing or invalid.
    #[error("a join token needs 1 to {MAX_MEMBERS} addresses of the form HOST or HOST:PORT")]
    Addresses,
    /// A token id is invalid.
    #[error("a token ID must be 16 hex digits, as shown by `meshctl token list`")]
    Id,
}

/// A credential that a new node exchanges for a [`crate::grant::Grant`].
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    id: TokenId,
    issuer: PeerId,
    key: Zeroizing<[u8; 32]>,
    /// In a locked mesh, a random key that only the issuer has. Empty otherwise.
    issuer_key: Zeroizing<Vec<u8>>,
    addresses: Vec<String>,
}

/// The key of a token. Every holder of `secret` can derive it, and it reveals nothing about `secret`.
#[must_use]
pub fn derive_key(secret: &Secret, issuer: PeerId, id: TokenId) -> Zeroizing<[u8; 32]> {
    secret.derive(&[b"join token v1", &issuer.0[..], &id.0].concat())
}

impl Token {
    /// Creates a token for the mesh that uses `secret`.
    ///
    /// # Errors
    /// [`TokenError::Addresses`].
    pub fn new(secret: &Secret, issuer: PeerId, id: TokenId, addresses: Vec<String>) -> Result<Self, TokenError> {
        Self { id, issuer, key: derive_key(secret, issuer, id), issuer_key: Zeroizing::default(), addresses }
            .check_addresses()
    }

    /// Makes this a token of a locked mesh.
    #[must_use]
    pub fn with_issuer_key(self, key: &[u8; 32]) -> Self {
        Self { issuer_key: Zeroizing::new(key.to_vec()), ..self }
    }

    /// Whether the token is for a locked mesh, and so gives a certificate.
    #[must_use]
    pub fn certifies(&self) -> bool {
        !self.issuer_key.is_empty()
    }

    pub(crate) fn issuer_key(&self) -> Option<&[u8]> {
        self.certifies().then_some(&self.issuer_key)
    }

    /// Puts `given` before the token's own addresses. If there are too many, the last private ones give way first.
    ///
    /// # Errors
    /// [`TokenError::Addresses`].
    pub fn with_addresses(mut self, given: &[String]) -> Result<Self, TokenError> {
        let own = &mut self.addresses;
        own.retain(|address| !given.contains(address));
        while !own.is_empty() && given.len() + own.len() > MAX_MEMBERS {
            own.remove(own.iter().rposition(|address| is_private(address)).unwrap_or(own.len() - 1));
        }
        own.splice(..0, given.iter().cloned());
        self.check_addresses()
    }

    fn check_addresses(self) -> Result<Self, TokenError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:%[]".contains(c);
        let is_valid = |text: &String| (1..=MAX_ADDRESS_LEN).contains(&text.len()) && text.chars().all(is_allowed);
        let are_valid = (1..=MAX_MEMBERS).contains(&self.addresses.len()) && self.addresses.iter().all(is_valid);
        if are_valid { Ok(self) } else { Err(TokenError::Addresses) }
    }

    /// Whether the text begins like a token.
    #[must_use]
    pub fn is_meant(text: &str) -> bool {
        significant(text).take(PREFIX.len()).eq(PREFIX.chars())
    }

    /// Reads the text; whitespace, line wrapping and a byte order mark are ignored.
    ///
    /// # Errors
    /// The text is not a complete token.
    pub fn parse(text: &str) -> Result<Self, TokenError> {
        if text.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::Damaged);
        }
        let joined = Zeroizing::new(significant(text).collect::<String>());
        let mut parts = joined.strip_prefix(PREFIX).ok_or(TokenError::Prefix)?.split('+');
        let bytes = BASE32_NOPAD.decode(parts.next().unwrap_or_default().as_bytes()).map(Zeroizing::new);
        let decode = |bytes: &[u8]| {
            let (id, rest) = bytes.split_first_chunk()?;
            let (issuer, rest) = rest.split_first_chunk()?;
            let (key, rest) = rest.split_first_chunk()?;
            let (issuer_key, checksum) = rest.split_at_checked(32).unwrap_or((&[], rest));
            let issuer_key = Zeroizing::new(issuer_key.to_vec());
            let addresses = parts.take(MAX_MEMBERS + 1).map(str::to_owned).collect();
            let token =
                Self { id: TokenId(*id), issuer: PeerId(*issuer), key: Zeroizing::new(*key), issuer_key, addresses };
            (token.checksum() == checksum).then_some(token)
        };
        bytes.ok().as_deref().map(Vec::as_slice).and_then(decode).ok_or(TokenError::Damaged)?.check_addresses()
    }

    /// The text, which contains the key.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        let bytes = Zeroizing::new(
            [&self.id.0[..], &self.issuer.0, &self.key[..], &self.issuer_key, &self.checksum()].concat(),
        );
        let encoded = Zeroizing::new(BASE32_NOPAD.encode(&bytes));
        Zeroizing::new([PREFIX, &encoded, "+", &self.addresses.join("+")].concat())
    }

    /// Detects copying mistakes. It does not authenticate.
    fn checksum(&self) -> [u8; 4] {
        let mut hash = Context::new(&SHA256);
        for part in
            [&self.id.0[..], &self.issuer.0, &self.key[..], &self.issuer_key, self.addresses.join("+").as_bytes()]
        {
            hash.update(part);
        }
        *hash.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }

    /// The token's id.
    #[must_use]
    pub const fn id(&self) -> TokenId {
        self.id
    }

    /// The node that counts the token's uses.
    #[must_use]
    pub const fn issuer(&self) -> PeerId {
        self.issuer
    }

    /// The key, with which the joiner and a member authenticate each other.
    #[must_use]
    pub fn key(&self) -> Secret {
        Secret::generate(*self.key)
    }

    /// Members to contact, as HOST or HOST:PORT.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.id)
    }
}

fn significant(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|c| !c.is_whitespace() && *c != '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(addresses: &[&str]) -> Result<Token, TokenError> {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        Token::new(&Secret::generate([1; 32]), PeerId([2; 16]), TokenId([3; 8]), addresses)
    }

    #[test]
    fn a_wrapped_token_reads_back_and_a_truncated_one_does_not() {
        let token = token(&["192.0.2.1", "[2001:db8::1]:7000"]).unwrap();
        let text = token.to_text();
        assert_eq!(Token::parse(&format!("\u{feff}{}\r\n  {}\n", &text[..40], &text[40..])), Ok(token.clone()));
        assert!((0..text.len()).all(|length| Token::parse(&text[..length]).is_err()));
        assert_eq!(Token::parse(&text.replace("192.0.2.1", "192.0.2.2")), Err(TokenError::Damaged));
        assert_ne!(token.key(), Secret::generate([1; 32]));
        assert_eq!(token.id().to_string().parse(), Ok(token.id()));
    }

    #[test]
    fn given_addresses_come_first_and_displace_private_ones() {
        let full = token(&["10.0.0.1", "10.0.0.2", "a", "b", "c", "d", "e", "f:443"]).unwrap();
        let extended = full.clone().with_addresses(&["g".to_owned(), "a".to_owned()]).unwrap();
        assert_eq!(extended.addresses(), ["g", "a", "10.0.0.1", "b", "c", "d", "e", "f:443"]);
        assert_eq!(Token::parse(&extended.to_text()), Ok(extended));
        assert_eq!(full.with_addresses(&vec!["g".to_owned(); MAX_MEMBERS + 1]), Err(TokenError::Addresses));
    }

    #[test]
    fn addresses_are_validated() {
        for addresses in [&[][..], &["a+b"], &["a b"], &[""], &["a"; MAX_MEMBERS + 1]] {
            assert_eq!(token(addresses), Err(TokenError::Addresses));
        }
    }
}
