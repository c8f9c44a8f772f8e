//! AS numbers and communities in text form.

use std::fmt;
use std::str::FromStr;

/// Stands in for a four-octet AS number in two-octet fields (RFC 6793).
pub(crate) const AS_TRANS: u16 = 23_456;

/// From the IANA registry of well-known communities.
const WELL_KNOWN: [(&str, u32); 5] = [
    ("graceful-shutdown", 0xffff_0000),
    ("no-export", 0xffff_ff01),
    ("no-advertise", 0xffff_ff02),
    ("no-export-subconfed", 0xffff_ff03),
    ("no-peer", 0xffff_ff04),
];

/// Text that is not an AS number or a community.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// Not a number of 32 bits.
    #[error("expected an AS number such as 64512, 4200000001 or 64086.59905")]
    Asn,
    /// A number that no AS may have (RFC 6793, RFC 7300, RFC 7607).
    #[error("AS {0} is reserved; use your own AS number or a private one from 64512 to 65534")]
    ReservedAsn(u32),
    /// Not a community.
    #[error("expected a community such as 64512:100 (16 bits each), 4200000001:1:100 (32 bits each) or no-export")]
    Community,
}

/// An autonomous system number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Asn(u32);

impl Asn {
    /// # Errors
    /// The number is reserved.
    pub fn new(number: u32) -> Result<Self, ValueError> {
        let is_reserved = [0, AS_TRANS.into(), u16::MAX.into(), u32::MAX].contains(&number);
        if is_reserved { Err(ValueError::ReservedAsn(number)) } else { Ok(Self(number)) }
    }

    /// The number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    pub(crate) fn two_octets(self) -> u16 {
        self.0.try_into().unwrap_or(AS_TRANS)
    }
}

/// Accepts asplain and asdot notation (RFC 5396), with an optional `AS` in front.
impl FromStr for Asn {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let text = text.trim();
        let digits = text.strip_prefix("AS").or_else(|| text.strip_prefix("as")).unwrap_or(text);
        let number = match digits.split_once('.') {
            Some((high, low)) => halves(high, low),
            None => digits.parse().ok(),
        };
        Self::new(number.ok_or(ValueError::Asn)?)
    }
}

impl fmt::Display for Asn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

fn halves(high: &str, low: &str) -> Option<u32> {
    Some(u32::from(high.parse::<u16>().ok()?) << 16 | u32::from(low.parse::<u16>().ok()?))
}

/// A tag on a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Community {
    /// RFC 1997.
    Standard(u32),
    /// RFC 8092.
    Large([u32; 3]),
}

impl FromStr for Community {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let text = text.trim();
        let large = |parts: [&str; 3]| Some([parts[0].parse().ok()?, parts[1].parse().ok()?, parts[2].parse().ok()?]);
        let community = match text.splitn(3, ':').collect::<Vec<_>>()[..] {
            [high, low] => halves(high, low).map(Self::Standard),
            [first, second, third] => large([first, second, third]).map(Self::Large),
            _ => {
                let name = text.replace('_', "-");
                let known = WELL_KNOWN.iter().find(|(known, _)| known.eq_ignore_ascii_case(&name));
                known.map(|(_, value)| Self::Standard(*value))
            }
        };
        community.ok_or(ValueError::Community)
    }
}

impl fmt::Display for Community {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Standard(value) => match WELL_KNOWN.iter().find(|(_, known)| *known == value) {
                Some((name, _)) => f.write_str(name),
                None => write!(f, "{}:{}", value >> 16, value & 0xffff),
            },
            Self::Large([first, second, third]) => write!(f, "{first}:{second}:{third}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_numbers_are_plain_or_dotted() {
        for (text, number) in [("64512", 64_512), (" AS4200000001 ", 4_200_000_001), ("1.10", 65_546), ("0.7", 7)] {
            assert_eq!(text.parse().map(Asn::get), Ok(number));
        }
        for text in ["", "0", "23456", "65535", "4294967295", "4294967296", "1.65536", "1.2.3", "-1", "4.2e+09"] {
            assert!(text.parse::<Asn>().is_err(), "{text}");
        }
    }

    #[test]
    fn communities_round_trip() {
        for text in ["64512:100", "4200000001:0:4294967295", "no-export"] {
            assert_eq!(text.parse::<Community>().unwrap().to_string(), text);
        }
        assert_eq!("NO_EXPORT".parse::<Community>(), "65535:65281".parse());
        for text in ["", "7", "65536:1", "1:2:3:4", "1:", "export"] {
            assert!(text.parse::<Community>().is_err(), "{text}");
        }
    }
}
