//! The rules for a certificate's claims.

use meshwork_api::trust::{Claims, Role};

use super::TrustError;

/// Several certificates must fit one message between nodes.
const MAX_CLAIMS_BYTES: usize = 3 << 10;

pub(super) fn validate(claims: &Claims) -> Result<(), TrustError> {
    let invalid = |what: &str, text: &str, rule| Err(TrustError::Invalid(format!("{what} {text:?}"), rule));
    let is_name = |text: &str| (1..=253).contains(&text.len()) && !text.contains(char::is_control);
    let is_word = |text: &str, more: &str| {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric();
        let has_plain_ends = text.starts_with(is_plain) && text.ends_with(is_plain);
        text.len() <= 63 && has_plain_ends && text.chars().all(|letter| is_plain(letter) || more.contains(letter))
    };
    if serde_json::to_vec(claims).is_ok_and(|json| json.len() > MAX_CLAIMS_BYTES) {
        return Err(TrustError::Invalid("certificate size".to_owned(), "at most 3 KiB of names, prefixes and labels"));
    }
    if let Some((what, text)) = [("name", &claims.name), ("cluster", &claims.cluster)].iter().find(|it| !is_name(it.1))
    {
        return invalid(what, text, "1 to 253 bytes without control characters");
    }
    if let Some(name) = claims.namespaces.iter().find(|it| !is_word(it, "-") || it.contains(char::is_uppercase)) {
        return invalid("namespace", name, "up to 63 lower-case letters, digits and inner hyphens");
    }
    let mut words = claims.labels.keys().chain(claims.labels.values().filter(|value| !value.is_empty()));
    if let Some(word) = words.find(|word| !is_word(word, "-_.")) {
        return invalid("label", word, "up to 63 letters, digits and inner `-`, `_` or `.`, without a prefix");
    }
    match claims.ranges.iter().chain(&claims.routes).find(|prefix| **prefix != prefix.trunc()) {
        Some(prefix) => invalid("prefix", &prefix.to_string(), "the first address of the network"),
        None => Ok(()),
    }
}

/// Checks that an issuer passes on no more than it has. It cannot pass on its role, so a chain has two certificates at most.
pub(super) fn check_within(claims: &Claims, issuer: &Claims) -> Result<(), TrustError> {
    let has_namespaces = !claims.namespaces.is_empty() && claims.namespaces.is_subset(&issuer.namespaces);
    let checks = [
        ("cluster", claims.cluster == issuer.cluster),
        ("ranges", claims.ranges.iter().all(|range| issuer.has_range(*range))),
        ("routes", claims.routes.iter().all(|route| issuer.has_route(*route))),
        ("namespaces", issuer.namespaces.is_empty() || has_namespaces),
        ("labels", issuer.labels.iter().all(|(key, value)| claims.labels.get(key) == Some(value))),
        ("roles", claims.roles.is_subset(&issuer.roles) && !claims.roles.contains(&Role::Issue)),
    ];
    checks.iter().find(|(_, holds)| !holds).map_or(Ok(()), |(what, _)| Err(TrustError::Exceeds(what)))
}
