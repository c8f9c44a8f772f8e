//! Domain names in lower-case, uncompressed wire format (RFC 1035, 3.1).
//!
//! Zones and the cache use these bytes as keys, so lookups need no conversion.

use std::borrow::Borrow;

use hickory_server::proto::rr::Name;
use hickory_server::proto::serialize::binary::{BinDecodable, BinDecoder};

/// Maximum encoded length of a name.
pub(crate) const MAX_NAME_LEN: usize = 255;

/// Maximum length of a label.
const MAX_LABEL_LEN: usize = 63;

/// An invalid host or service name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid DNS name: use dot-separated labels of 1 to 63 letters, digits, `-` or `_`, up to 253 characters in total"
)]
pub struct BadName(pub String);

/// A fully qualified domain name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WireName(Box<[u8]>);

impl WireName {
    /// Parses a dotted name. The trailing dot is optional, and `.` is the root.
    ///
    /// # Errors
    /// [`BadName`] if it has invalid characters or is too long.
    pub fn parse(text: &str) -> Result<Self, BadName> {
        let labels = text.strip_suffix('.').unwrap_or(text);
        let labels = if text == "." { Vec::new() } else { labels.split('.').map(str::as_bytes).collect() };
        let allowed = |letter: &u8| letter.is_ascii_alphanumeric() || matches!(letter, b'-' | b'_');
        let fits = |label: &&[u8]| (1..=MAX_LABEL_LEN).contains(&label.len()) && label.iter().all(allowed);
        let name = Self::of(labels.iter().copied());
        if labels.iter().all(fits) && name.0.len() <= MAX_NAME_LEN { Ok(name) } else { Err(BadName(text.to_owned())) }
    }

    /// Builds a name from labels of valid length.
    pub(crate) fn of<'a>(labels: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut bytes = Vec::with_capacity(64);
        for label in labels {
            bytes.push(label.len() as u8);
            bytes.extend(label.iter().map(u8::to_ascii_lowercase));
        }
        bytes.push(0);
        Self(bytes.into())
    }

    /// Appends `zone`; `None` if the result is too long.
    pub(crate) fn below(&self, zone: &Self) -> Option<Self> {
        let bytes: Vec<u8> = self.relative().iter().chain(&*zone.0).copied().collect();
        (bytes.len() <= MAX_NAME_LEN).then(|| Self(bytes.into()))
    }

    /// The bytes without the root label.
    pub(crate) fn relative(&self) -> &[u8] {
        self.0.split_last().map_or(&[], |(_, labels)| labels)
    }

    /// Converts to a hickory name.
    pub(crate) fn to_name(&self) -> Name {
        name_of(&self.0)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for WireName {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl std::fmt::Display for WireName {
    /// Dotted notation, without the trailing dot.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let text = self.to_name().to_ascii();
        f.write_str(text.strip_suffix('.').filter(|text| !text.is_empty()).unwrap_or(&text))
    }
}

/// Decodes a hickory name. Invalid input yields the root.
pub(crate) fn name_of(name: &[u8]) -> Name {
    Name::read(&mut BinDecoder::new(name)).unwrap_or_else(|_| Name::root())
}

/// Converts from a hickory name.
pub(crate) fn wire_of(name: &Name) -> WireName {
    WireName::of(name.iter())
}

/// The labels of an absolute or relative name.
pub(crate) fn labels(mut name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = name.split_first().filter(|(length, _)| **length > 0)?;
        let (label, rest) = rest.split_at_checked(usize::from(*length))?;
        name = rest;
        Some(label)
    })
}

/// Strips `zone` from a name inside it. The result is empty for the apex.
pub(crate) fn strip_zone<'a>(name: &'a [u8], zone: &[u8]) -> Option<&'a [u8]> {
    let at = name.len().checked_sub(zone.len())?;
    let (labels_before, end) = name.split_at(at);
    // The suffix must start at a label boundary.
    let whole = labels(name).scan(0, |end, label| {
        *end += label.len() + 1;
        Some(*end)
    });
    (end == zone && (at == 0 || whole.take_while(|end| *end <= at).any(|end| end == at))).then_some(labels_before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized() {
        let name = WireName::parse("Web.Mesh.local.").unwrap();
        assert_eq!(name.as_bytes(), b"\x03web\x04mesh\x05local\0");
        assert_eq!((name.to_string().as_str(), &name), ("web.mesh.local", &wire_of(&name.to_name())));
        assert_eq!(WireName::parse(".").unwrap().as_bytes(), b"\0");
        for wrong in ["", "a..b", "a b", "é", &"a".repeat(64), &["abcdefg"; 32].join(".")] {
            assert!(WireName::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn zone_matching_respects_label_boundaries() {
        let zone = WireName::parse("local").unwrap();
        let within = |name: &str| {
            let name = WireName::parse(name).unwrap();
            strip_zone(name.as_bytes(), zone.as_bytes()).map(<[u8]>::to_vec)
        };
        assert_eq!((within("web.local"), within("local")), (Some(b"\x03web".to_vec()), Some(Vec::new())));
        assert_eq!((within("web"), within("notlocal")), (None, None));
        // A label that ends like the zone, length and all.
        let trap = [b"\x07a", b"\x05local" as &[u8], b"\0"].concat();
        assert_eq!(strip_zone(&trap, zone.as_bytes()), None);
    }
}
