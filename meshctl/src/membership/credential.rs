//! Finds the token or invitation among the arguments of `meshctl join`, and adds the addresses that are given beside it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context as _, bail};
use meshwork_credentials::token::Token;
use meshwork_identity::{Invitation, MAX_MEMBERS};

use super::JoinArguments;

/// Size limit of `--token-file`, which may also hold an invitation.
const MAX_FILE_BYTES: u64 = 16 << 10;

pub(super) enum Credential {
    Token(Token),
    Invitation(Invitation),
}

impl Credential {
    fn parse(text: &str) -> anyhow::Result<Self> {
        if text.trim_start().starts_with("meshwork+connect+") {
            bail!("this token connects two running meshes; use it with `meshctl cluster connect --token-file FILE`");
        }
        Ok(if Token::is_meant(text) {
            Self::Token(Token::parse(text)?)
        } else {
            Self::Invitation(Invitation::parse(text)?)
        })
    }

    /// Whether `text`, from which this was parsed, is known to be complete.
    fn has_checksum(&self, text: &str) -> bool {
        match self {
            Self::Token(_) => true,
            Self::Invitation(invitation) => {
                invitation.to_checksummed_text().split('+').nth(1) == text.replace(' ', "").split('+').nth(1)
            }
        }
    }
}

/// Returns `None` if the arguments are only addresses.
pub(super) fn find(arguments: &JoinArguments) -> anyhow::Result<Option<Credential>> {
    let words = &arguments.address;
    let start = (0..words.len()).find(|start| Invitation::is_meant(&words[*start..].join(" ")));
    let (credential, given) = match (&arguments.token_file, start) {
        (None, None) => return Ok(None),
        (Some(file), None) => (Credential::parse(&read(file, "token create")?)?, words.clone()),
        (None, Some(start)) => split(words, start)?,
        (Some(_), Some(_)) => bail!("--token-file cannot be combined with another token or invitation"),
    };
    // The message quotes nothing, because a stray word may be part of a secret.
    let is_address =
        |word: &String| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:%[]".contains(c));
    if given.len() > MAX_MEMBERS || !given.iter().all(is_address) {
        bail!("a token or invitation takes up to {MAX_MEMBERS} further addresses of the form HOST or HOST:PORT");
    }
    Ok(Some(match credential {
        Credential::Token(token) => Credential::Token(token.with_addresses(&given)?),
        Credential::Invitation(mut invitation) => {
            invitation.members.retain(|member| !given.contains(member));
            invitation.members.splice(..0, given);
            Credential::Invitation(invitation)
        }
    }))
}

/// Separates the credential that begins at `start` from the other words. The shell splits one that was wrapped into lines, so
/// only its checksum tells where it ends. Without a checksum, it must be alone.
fn split(words: &[String], start: usize) -> anyhow::Result<(Credential, Vec<String>)> {
    for end in (start + 1..=words.len()).rev().take(MAX_MEMBERS + 1) {
        let text = words[start..end].join(" ");
        if let Some(credential) = Credential::parse(&text).ok().filter(|credential| credential.has_checksum(&text)) {
            return Ok((credential, [&words[..start], &words[end..]].concat()));
        }
    }
    let credential = Credential::parse(&words[start..].join(" "))?;
    if start > 0 {
        bail!("an invitation without a checksum cannot be combined with addresses; pass it with --token-file");
    }
    Ok((credential, Vec::new()))
}

/// Reads a token or an invitation from a file, or from standard input if the path is `-`.
pub(crate) fn read(path: &Path, creator: &str) -> anyhow::Result<String> {
    // The error below would quote the secret.
    if !path.exists() && Invitation::is_meant(&path.to_string_lossy()) {
        bail!(
            "cannot read the token: --token-file was given a token, not a file; save it in one, or pass it on standard input with -"
        );
    }
    let read = || {
        let source: Box<dyn Read> = if path == "-" { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
        let mut text = String::new();
        source.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)?;
        if text.len() as u64 > MAX_FILE_BYTES || !Invitation::is_meant(&text) {
            bail!("it does not contain the output of `meshctl {creator}`");
        }
        Ok(text)
    };
    read().with_context(|| format!("cannot read the token in {}", path.display()))
}

#[cfg(test)]
mod tests {
    use meshwork_credentials::token::TokenId;
    use meshwork_identity::Secret;
    use meshwork_wire::PeerId;

    use super::*;
    use crate::membership::tests::arguments;

    fn addresses(words: &[&str]) -> Option<Vec<String>> {
        match find(&arguments(words, None)).ok()?? {
            Credential::Token(token) => Some(token.addresses().to_vec()),
            Credential::Invitation(invitation) => Some(invitation.members),
        }
    }

    #[test]
    fn a_token_in_place_of_a_file_name_is_not_quoted() {
        let token = Token::new(&Secret::generate([1; 32]), PeerId([2; 16]), TokenId([3; 8]), vec!["a".to_owned()]);
        let quotes = |name: &str| format!("{:#}", read(Path::new(name), "token create").unwrap_err()).contains(name);
        assert!(!quotes(&token.unwrap().to_text()) && quotes("/missing/token"));
    }

    #[test]
    fn addresses_may_stand_on_either_side_of_a_wrapped_token_or_invitation() {
        let (secret, members) = (Secret::generate([1; 32]), vec!["10.0.0.1".to_owned()]);
        let token = Token::new(&secret, PeerId([2; 16]), TokenId([3; 8]), members.clone()).unwrap().to_text();
        for text in [token, Invitation { secret, members, ranges: Vec::new() }.to_checksummed_text()] {
            let (head, tail) = text.split_at(40);
            assert_eq!(addresses(&[head, tail]).unwrap(), ["10.0.0.1"]);
            assert_eq!(addresses(&["a", head, tail, "b:443"]).unwrap(), ["a", "b:443", "10.0.0.1"]);
            for words in [&[head, "a"][..], &[&text, &text], &[&text, "a b"]] {
                assert_eq!(addresses(words), None, "{words:?}");
            }
        }
    }
}
