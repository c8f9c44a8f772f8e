//! Removes credentials that an operator has pasted into a name, a record or a flag.

const MARK: &str = "[redacted]";

const INVITATION_PREFIX: &str = "meshwork+";

/// The length of a mesh secret.
const SECRET_DIGITS: usize = 64;

/// Replaces invitations. JSON stays valid, because an invitation contains no quote or backslash.
pub(super) fn invitations(text: &str) -> String {
    let in_invitation = |c: char| c.is_ascii_alphanumeric() || "+/.-_:%[]".contains(c);
    let (mut redacted, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((before, invitation)) = rest.split_once(INVITATION_PREFIX) {
        redacted.extend([before, MARK]);
        rest = invitation.trim_start_matches(in_invitation);
    }
    redacted + rest
}

/// Replaces the user and password of URLs, such as a proxy's.
fn url_credentials(text: &str) -> String {
    let mut parts = text.split("://");
    let mut redacted = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let word = part.split(|c: char| c.is_whitespace() || c == '"').next().unwrap_or_default();
        redacted.extend(word.rfind('@').map_or(["://", "", part], |at| ["://", MARK, &part[at..]]));
    }
    redacted
}

/// Replaces invitations, credentials in URLs and everything that has the form of a secret.
pub(super) fn credentials(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    for piece in invitations(&url_credentials(text)).split_inclusive(|c: char| !c.is_ascii_hexdigit()) {
        let rest = piece.trim_start_matches(|c: char| c.is_ascii_hexdigit());
        redacted.extend(if piece.len() - rest.len() >= SECRET_DIGITS { [MARK, rest] } else { ["", piece] });
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_credentials_are_replaced() {
        let line = r#"tcp-proxy = "http://me:p@ss/é@proxy:3128" tcp://h1:443 a@b"#;
        assert_eq!(credentials(line), r#"tcp-proxy = "http://[redacted]@proxy:3128" tcp://h1:443 a@b"#);
    }

    #[test]
    fn invitations_and_secrets_are_replaced() {
        let (secret, peer) = ("aB".repeat(32), "1f".repeat(16));
        let json = format!(r#"["meshwork+sum0123abcd+{secret}+[fd00::1]:7+10.32.0.0/12","meshwork+{secret}","é"]"#);
        assert_eq!(invitations(&json), r#"["[redacted]","[redacted]","é"]"#);
        let line = format!("{peer} é'{secret}' {secret}");
        assert_eq!(invitations(&line), line);
        assert_eq!(credentials(&line), format!("{peer} é'[redacted]' [redacted]"));
    }
}
