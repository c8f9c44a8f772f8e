//! The join token for hosts and clusters: the mesh secret, bootstrap peers and address ranges.
//!
//! It is one word that needs no quoting in shells, YAML or Helm: `meshwork+sumCHECKSUM+SECRET+192.0.2.1+10.32.0.0/12`. A part
//! with a slash is a range; the others are member addresses. The checksum comes first so that truncation cannot remove it.
//! Invitations of the first release have none. An invitation grants membership and must be protected like the secret.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use aws_lc_rs::digest::{SHA256, digest};
use ipnet::IpNet;
use zeroize::Zeroizing;

use crate::secret::{Secret, SecretError};

/// Distinguishes an invitation from a host name.
const PREFIX: &str = "meshwork+";

/// Maximum number of bootstrap peers. Listing several keeps an invitation usable as nodes are replaced.
pub const MAX_MEMBERS: usize = 8;

/// One per family.
const MAX_RANGES: usize = 2;

/// A full DNS name, brackets and a port.
const MAX_MEMBER_LEN: usize = 261;

/// Maximum length of a generated invitation.
const MAX_TEXT_LEN: usize = 128 + (MAX_MEMBERS + MAX_RANGES) * (MAX_MEMBER_LEN + 1);

/// Size limit of a pasted invitation, whitespace included.
const MAX_INPUT_BYTES: usize = 16 << 10;

/// Begins the checksum part. No secret begins like this.
const CHECKSUM_TAG: &str = "sum";

/// The credentials and settings needed to join a mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The mesh secret.
    pub secret: Secret,
    /// Bootstrap peers, as HOST or HOST:PORT.
    pub members: Vec<String>,
    /// Overlay ranges, which are the same on every node. Empty selects the defaults.
    pub ranges: Vec<IpNet>,
}

/// An invalid invitation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    /// The prefix is missing.
    #[error(
        "an invitation must begin with `{PREFIX}`; copy the output of `meshctl cluster invite` from a node of the mesh"
    )]
    Other,
    /// The secret is invalid.
    #[error("the invitation contains an invalid secret; copy the complete output of `meshctl cluster invite`")]
    Secret(#[from] SecretError),
    /// An address or range is invalid.
    #[error(
        "the invitation contains an invalid address or range {0:?}; copy the complete output of `meshctl cluster invite`"
    )]
    Part(String),
    /// It is truncated, fails its checksum or has too many parts.
    #[error(
        "the invitation is incomplete or altered; copy the complete output of `meshctl cluster invite` (1 to {MAX_MEMBERS} peers and the ranges)"
    )]
    Count,
}

impl Invitation {
    /// Whether the text begins with the invitation prefix.
    #[must_use]
    pub fn is_meant(text: &str) -> bool {
        significant(text).take(PREFIX.len()).eq(PREFIX.chars())
    }

    /// Reads the text; whitespace, line wrapping and a byte order mark are ignored.
    ///
    /// # Errors
    /// Every [`InvitationError`].
    pub fn parse(text: &str) -> Result<Self, InvitationError> {
        if text.len() > MAX_INPUT_BYTES {
            return Err(InvitationError::Count);
        }
        let mut joined = Zeroizing::new(String::with_capacity(text.len()));
        joined.extend(significant(text));
        let body = joined.strip_prefix(PREFIX).ok_or(InvitationError::Other)?;
        if body.starts_with(CHECKSUM_TAG) {
            let verified = body.split_once('+').filter(|(given, rest)| *given == checksum(rest));
            return Self::parse_parts(verified.ok_or(InvitationError::Count)?.1);
        }
        let invitation = Self::parse_parts(body)?;
        // With neither a checksum nor a final range, a second word could be mistaken for the rest of a host name.
        let is_ambiguous = invitation.ranges.is_empty() && text.lines().any(|line| line.trim().contains(' '));
        if is_ambiguous || invitation.looks_truncated(body.rsplit('+').next().unwrap_or_default()) {
            return Err(InvitationError::Count);
        }
        Ok(invitation)
    }

    /// Whether the last part of an invitation without a checksum is only the beginning of an address or range.
    fn looks_truncated(&self, last: &str) -> bool {
        match last.parse::<IpNet>() {
            Ok(range) => range.prefix_len() < 8,
            Err(_) if !self.ranges.is_empty() => true,
            Err(_) if last.chars().all(|c| c.is_ascii_digit() || c == '.') => {
                last.parse::<Ipv4Addr>().is_err() || self.members.len() > 1 && last.ends_with(".0")
            }
            Err(_) => last.ends_with(':') || last.starts_with('[') && !last.contains(']'),
        }
    }

    fn parse_parts(body: &str) -> Result<Self, InvitationError> {
        let mut parts = body.split('+');
        let secret = Secret::parse_hex(parts.next().unwrap_or_default())?;
        let (mut members, mut ranges) = (Vec::new(), Vec::new());
        for part in parts {
            match part.contains('/') {
                true => ranges.push(part.parse().map_err(|_| InvitationError::Part(shown(part)))?),
                false if is_host_address(part) => members.push(part.to_owned()),
                false => return Err(InvitationError::Part(shown(part))),
            }
            if members.len() > MAX_MEMBERS || ranges.len() > MAX_RANGES {
                return Err(InvitationError::Count);
            }
        }
        if members.is_empty() {
            return Err(InvitationError::Count);
        }
        Ok(Self { secret, members, ranges })
    }

    /// The text with a checksum. It contains the secret.
    #[must_use]
    pub fn to_checksummed_text(&self) -> Zeroizing<String> {
        let plain = self.to_text();
        let body = plain.strip_prefix(PREFIX).unwrap_or_default();
        Zeroizing::new([PREFIX, &checksum(body), "+", body].concat())
    }

    /// The text without a checksum, which every release reads. It contains the secret.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        // Reallocation would leave copies of the secret in memory.
        let mut text = Zeroizing::new(String::with_capacity(MAX_TEXT_LEN));
        write!(text, "{PREFIX}{}", *self.secret.to_hex()).expect("writing to a string succeeds");
        let ranges = self.ranges.iter().map(ToString::to_string);
        for part in self.members.iter().cloned().chain(ranges) {
            write!(text, "+{part}").expect("writing to a string succeeds");
        }
        text
    }
}

fn significant(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|c| !c.is_whitespace() && *c != '\u{feff}')
}

/// The first 32 bits of SHA-256. It detects copying mistakes and does not authenticate.
fn checksum(body: &str) -> String {
    let hash = digest(&SHA256, body.as_bytes());
    let head = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    format!("{CHECKSUM_TAG}{:08x}", u32::from_be_bytes(*head))
}

/// Checks the length and characters of a host address. It is fully validated when dialled.
fn is_host_address(part: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:%[]".contains(c);
    (1..=MAX_MEMBER_LEN).contains(&part.len()) && part.chars().all(allowed)
}

/// Truncates an invalid part for an error message.
fn shown(part: &str) -> String {
    part.chars().take(60).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn invitation() -> Invitation {
        Invitation {
            secret: Secret::generate([0xa5; 32]),
            members: ["192.0.2.1", "east.example:7000", "2001:db8::1"].map(str::to_owned).to_vec(),
            ranges: vec!["10.32.0.0/12".parse().expect("a range"), "fd4d:6573:6877::/48".parse().expect("a range")],
        }
    }

    #[test]
    fn the_text_is_the_same_in_every_release_and_no_shell_or_yaml_changes_it() {
        let text = invitation().to_text();
        let secret = "a5".repeat(32);
        let expected =
            format!("meshwork+{secret}+192.0.2.1+east.example:7000+2001:db8::1+10.32.0.0/12+fd4d:6573:6877::/48");
        assert_eq!(*text, expected);
        assert_eq!(Invitation::parse(&format!(" {}\n", *text)), Ok(invitation()));
        assert!(Invitation::is_meant(&text) && !Invitation::is_meant("meshwork.example"));
        assert!(text.chars().all(|c| c.is_ascii_alphanumeric() || "+.:/-".contains(c)));
    }

    #[test]
    fn what_was_not_copied_whole_is_refused() {
        let text = invitation().to_text();
        let start = &text[..PREFIX.len() + 64];
        for wrong in
            ["", "192.0.2.1", PREFIX, &text[1..], &text[..40], start, &format!("{start}+"), &format!("{start}+a b")]
        {
            assert!(Invitation::parse(wrong).is_err(), "{wrong:?}");
        }
        assert!(Invitation::parse(&format!("{start}+a+10.0.0.0/33")).is_err());
        assert_eq!(Invitation::parse(&format!("{start}{}", "+a".repeat(9))), Err(InvitationError::Count));
    }

    #[test]
    fn the_checksum_detects_every_truncation_omission_and_typo() {
        let text = invitation().to_checksummed_text();
        assert!(text.starts_with("meshwork+sum649bb61c+a5a5"));
        assert_eq!(Invitation::parse(&text), Ok(invitation()));
        for at in 0..text.len() {
            let (head, tail) = (&text[..at], &text[at + 1..]);
            let typo = if text[at..].starts_with('1') { '2' } else { '1' };
            for damaged in [head.to_owned(), format!("{head}{tail}"), format!("{head}{typo}{tail}")] {
                assert!(Invitation::parse(&damaged).is_err(), "{damaged}");
            }
        }
    }

    #[test]
    fn both_formats_survive_line_wrapping() {
        for text in [invitation().to_text(), invitation().to_checksummed_text()] {
            for (width, gap) in [(5, "\n"), (72, "\r\n  "), (80, " ")] {
                let lines: Vec<_> = text.as_bytes().chunks(width).map(String::from_utf8_lossy).collect();
                let wrapped = format!("\u{feff} {}\r\n", lines.join(gap));
                assert!(Invitation::is_meant(&wrapped));
                assert_eq!(Invitation::parse(&wrapped), Ok(invitation()));
            }
        }
    }

    #[test]
    fn an_old_invitation_cut_inside_a_range_is_refused() {
        let text = invitation().to_text();
        for end in text.find("+10.32").expect("a range") + 1..text.len() {
            let revoked = &text[..end];
            assert_eq!(Invitation::parse(revoked).is_ok(), revoked.ends_with("/12"), "{revoked}");
        }
    }

    #[test]
    fn its_secret_is_not_shown_by_mistake() {
        assert!(!format!("{:?}", invitation()).contains("a5a5"));
    }

    proptest! {
        #[test]
        fn parsed_invitations_round_trip(text in "(meshwork\\+(a5){32})?(\\+[a-z0-9:./\\[\\]+]{0,9}){0,4}") {
            if let Ok(read) = Invitation::parse(&text) {
                prop_assert_eq!(Invitation::parse(&read.to_checksummed_text()), Ok(read));
            }
        }
    }
}
