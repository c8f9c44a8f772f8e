//! The tokens that one node has issued. Only this node counts their uses, so a partition cannot exceed a limit.

use std::collections::BTreeSet;

use meshwork_api::trust::TokenLimits;
use meshwork_identity::KeyId;
use meshwork_wire::frame::{self, FrameError};
use meshwork_wire::record::{Store, StoreId};
use serde::{Deserialize, Serialize};

use crate::token::TokenId;

/// Valid tokens per issuer. Each is a gossip entry.
pub const MAX_TOKENS: usize = 64;

/// The highest limit of uses. A claim is stored for each.
pub const MAX_USES: u32 = 10_000;

/// The longest lifetime in seconds.
pub const MAX_TTL_S: u32 = 365 * 86_400;

/// A random value that identifies one joiner, so that its retries count as one use.
pub type Claim = [u8; 16];

/// The gossip store in which issuers list their tokens, without keys.
pub struct IssuedTokens;

impl Store for IssuedTokens {
    const ID: StoreId = StoreId(19);
    const NAME: &'static str = "tokens";
    type Key = TokenId;
    type Value = TokenRecord;
}

/// The gossip store that marks which [`IssuedTokens`] are for ephemeral nodes.
#[non_exhaustive]
pub struct EphemeralTokens;

impl Store for EphemeralTokens {
    const ID: StoreId = StoreId(43);
    const NAME: &'static str = "ephemeral-tokens";
    type Key = TokenId;
    type Value = ();
}

/// The public state of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The secret that its key derives from.
    pub key_id: KeyId,
    /// Unix time on the issuer's clock.
    pub expires_s: u64,
    /// `None` is unlimited.
    pub max_uses: Option<u32>,
    /// Uses so far.
    pub uses: u32,
    /// The cluster that joiners belong to.
    pub cluster: Option<String>,
    /// Set if joiners get this secret of that cluster instead of the mesh secret. The token ends with it.
    pub cluster_key_id: Option<KeyId>,
}

/// Why a token cannot be issued or used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LedgerError {
    /// The issuer has too many tokens.
    #[error("this node already has {MAX_TOKENS} tokens; revoke one with `meshctl token revoke`")]
    Full,
    /// The issuer has no such token.
    #[error("the token was revoked or has expired; create another with `meshctl token create`")]
    Unknown,
    /// Its lifetime is over.
    #[error("the token has expired; create another with `meshctl token create`")]
    Expired,
    /// It has no uses left.
    #[error("the token has no uses left; create another with `meshctl token create`")]
    UsedUp,
    /// Its secret was replaced.
    #[error("the secret was rotated after the token was created; create another with `meshctl token create`")]
    Rotated,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    id: TokenId,
    record: TokenRecord,
    claims: Vec<Claim>,
}

/// An issuer's tokens. Save it after a change, before acting on the result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    tokens: Vec<Entry>,
    /// Follows the released encoding, and only if it is not empty; see [`Self::to_saved`].
    #[serde(skip)]
    ephemeral: BTreeSet<TokenId>,
    /// The keys and limits of a locked mesh's tokens. They follow the marks as JSON, again only if there are any.
    #[serde(skip)]
    certifying: Vec<(TokenId, [u8; 32], TokenLimits)>,
}

impl Ledger {
    /// Reads the result of [`Self::to_saved`].
    ///
    /// # Errors
    /// It is malformed or longer than `limit`.
    pub fn from_saved(bytes: &[u8], limit: usize) -> Result<Self, FrameError> {
        let with_marks =
            |_| frame::decode(bytes, limit).map(|(tokens, ephemeral)| Self { tokens, ephemeral, ..Self::default() });
        let with_limits = |_| {
            let (tokens, ephemeral, json): (_, _, String) = frame::decode(bytes, limit)?;
            let certifying = serde_json::from_str(&json).map_err(|_| FrameError::Malformed("invalid token limits"))?;
            Ok(Self { tokens, ephemeral, certifying })
        };
        frame::decode(bytes, limit).or_else(with_marks).or_else(with_limits)
    }

    /// The content of the ledger's file. A release without ephemeral tokens can read it only if it has none.
    #[must_use]
    pub fn to_saved(&self) -> Vec<u8> {
        if !self.certifying.is_empty() {
            let json = serde_json::to_string(&self.certifying).expect("limits are valid JSON");
            return frame::encode(&(&self.tokens, &self.ephemeral, json));
        }
        if self.ephemeral.is_empty() { frame::encode(self) } else { frame::encode(&(&self.tokens, &self.ephemeral)) }
    }

    /// Makes an issued token one for ephemeral nodes.
    pub fn mark_ephemeral(&mut self, id: TokenId) {
        self.ephemeral.insert(id);
    }

    /// Makes an issued token one that gives certificates to those who prove `key`.
    pub fn set_limits(&mut self, id: TokenId, key: [u8; 32], limits: TokenLimits) {
        self.certifying.push((id, key, limits));
    }

    /// The arguments of [`Self::set_limits`].
    #[must_use]
    pub fn limits(&self, id: TokenId) -> Option<(&[u8; 32], &TokenLimits)> {
        self.certifying.iter().find(|it| it.0 == id).map(|(_, key, limits)| (key, limits))
    }

    /// The tokens for ephemeral nodes: the entries for [`EphemeralTokens`].
    #[must_use]
    pub const fn ephemeral(&self) -> &BTreeSet<TokenId> {
        &self.ephemeral
    }

    /// Adds a token, and drops those that have expired or belong to another secret.
    ///
    /// # Errors
    /// [`LedgerError::Full`].
    pub fn issue(&mut self, now_s: u64, id: TokenId, record: TokenRecord) -> Result<(), LedgerError> {
        self.tokens.retain(|entry| now_s < entry.record.expires_s && entry.record.key_id == record.key_id);
        self.ephemeral.retain(|id| self.tokens.iter().any(|entry| entry.id == *id));
        self.certifying.retain(|(id, ..)| self.tokens.iter().any(|entry| entry.id == *id));
        if self.tokens.len() >= MAX_TOKENS {
            return Err(LedgerError::Full);
        }
        self.tokens.push(Entry { id, record, claims: Vec::new() });
        Ok(())
    }

    /// Counts a use. `key_id` identifies the issuer's newest secret.
    ///
    /// # Errors
    /// The token is not valid.
    pub fn redeem(&mut self, now_s: u64, key_id: KeyId, id: TokenId, claim: Claim) -> Result<TokenRecord, LedgerError> {
        let Entry { record, claims, .. } =
            self.tokens.iter_mut().find(|entry| entry.id == id).ok_or(LedgerError::Unknown)?;
        if now_s >= record.expires_s {
            return Err(LedgerError::Expired);
        }
        if key_id != record.key_id {
            return Err(LedgerError::Rotated);
        }
        if !claims.contains(&claim) {
            if record.max_uses.is_some_and(|max_uses| record.uses >= max_uses) {
                return Err(LedgerError::UsedUp);
            }
            record.uses = record.uses.saturating_add(1);
            claims.extend((claims.len() < MAX_USES as usize).then_some(claim));
        }
        Ok(record.clone())
    }

    /// Deletes a token.
    ///
    /// # Errors
    /// [`LedgerError::Unknown`].
    pub fn revoke(&mut self, id: TokenId) -> Result<(), LedgerError> {
        let index = self.tokens.iter().position(|entry| entry.id == id).ok_or(LedgerError::Unknown)?;
        self.tokens.remove(index);
        self.ephemeral.remove(&id);
        self.certifying.retain(|it| it.0 != id);
        Ok(())
    }

    /// The entries for [`IssuedTokens`].
    #[must_use]
    pub fn records(&self) -> Vec<(TokenId, TokenRecord)> {
        self.tokens.iter().map(|entry| (entry.id, entry.record.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: KeyId = [1; 4];
    const ID: TokenId = TokenId([0xff; 8]);

    fn record(expires_s: u64) -> TokenRecord {
        TokenRecord { key_id: KEY, expires_s, max_uses: Some(2), uses: 0, cluster: None, cluster_key_id: None }
    }

    #[test]
    fn a_token_is_limited_by_uses_time_rotation_and_revocation() {
        let mut ledger = Ledger::default();
        ledger.issue(0, ID, record(10)).unwrap();
        let mut uses = |now_s, key_id, claim| ledger.redeem(now_s, key_id, ID, [claim; 16]).map(|record| record.uses);
        assert_eq!([uses(0, KEY, 1), uses(0, KEY, 1), uses(9, KEY, 2), uses(9, KEY, 1)], [Ok(1), Ok(1), Ok(2), Ok(2)]);
        assert_eq!(uses(9, KEY, 3), Err(LedgerError::UsedUp));
        assert_eq!(uses(10, KEY, 1), Err(LedgerError::Expired));
        assert_eq!(uses(9, [2; 4], 1), Err(LedgerError::Rotated));
        assert_eq!([ledger.revoke(ID), ledger.revoke(ID)], [Ok(()), Err(LedgerError::Unknown)]);
        assert_eq!(ledger.redeem(0, KEY, ID, [1; 16]), Err(LedgerError::Unknown));
    }

    #[test]
    fn the_ephemeral_mark_is_saved_and_ends_with_its_token() {
        let mut ledger = Ledger::default();
        let is_released_format = |ledger: &Ledger| frame::decode::<Vec<Entry>>(&ledger.to_saved(), 1024).is_ok();
        ledger.issue(0, ID, record(10)).unwrap();
        assert!(is_released_format(&ledger) && Ledger::from_saved(&ledger.to_saved(), 1024).as_ref() == Ok(&ledger));
        ledger.mark_ephemeral(ID);
        assert!(!is_released_format(&ledger) && Ledger::from_saved(&ledger.to_saved(), 1024).as_ref() == Ok(&ledger));
        let mut revoked = ledger.clone();
        revoked.revoke(ID).unwrap();
        ledger.issue(10, TokenId([1; 8]), record(20)).unwrap();
        assert!(is_released_format(&revoked) && is_released_format(&ledger));
    }

    #[test]
    fn expired_tokens_make_room() {
        let mut ledger = Ledger::default();
        (0..MAX_TOKENS as u8).for_each(|number| ledger.issue(0, TokenId([number; 8]), record(10)).unwrap());
        assert_eq!(ledger.issue(9, ID, record(20)), Err(LedgerError::Full));
        assert_eq!(ledger.issue(10, ID, record(20)), Ok(()));
    }
}
