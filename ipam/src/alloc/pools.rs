//! Named prefixes of the IPv4 range that are reserved for requests that name them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::ring::prefix::{size, span};

/// Limit on pools, each of which has its own section of the free list.
const MAX_POOLS: usize = 1024;

const MAX_NAME_LEN: usize = 63;

/// Named, disjoint prefixes that do not cover the whole range.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pools {
    by_name: BTreeMap<String, Ipv4Net>,
    by_start: BTreeMap<Ipv4Addr, (String, Ipv4Net)>,
    addresses: u64,
}

/// An invalid pool configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The name is empty, too long or has invalid characters.
    #[error("invalid pool name {0:?}: use 1 to {MAX_NAME_LEN} letters, digits, `-`, `_` or `.`")]
    Name(String),
    /// A duplicate name.
    #[error("pool {0} is defined twice: a pool has exactly one prefix")]
    Twice(String),
    /// The prefix has host bits set.
    #[error("pool {name}: {prefix} has host bits set; did you mean {}?", prefix.trunc())]
    HostBits {
        /// The pool.
        name: String,
        /// The configured prefix.
        prefix: Ipv4Net,
    },
    /// Not in the range.
    #[error("pool {name}: {prefix} is not within the range {range}")]
    Outside {
        /// The pool.
        name: String,
        /// The configured prefix.
        prefix: Ipv4Net,
        /// The IPv4 range.
        range: Ipv4Net,
    },
    /// Two pools overlap.
    #[error("pools {one} and {other} overlap: use disjoint prefixes")]
    Overlap {
        /// The first.
        one: String,
        /// The second.
        other: String,
    },
    /// The pools cover the whole range.
    #[error("pools cover the whole range {0}: leave addresses for nodes and for pods without a pool")]
    NothingLeft(Ipv4Net),
    /// Too many pools.
    #[error("{0} pools are configured, but the limit is {MAX_POOLS}")]
    TooMany(usize),
}

impl Pools {
    /// Validates pools against a range.
    ///
    /// # Errors
    /// [`PoolError`] for the first invalid pool.
    pub fn new(range: Ipv4Net, given: impl IntoIterator<Item = (String, Ipv4Net)>) -> Result<Self, PoolError> {
        let (mut pools, mut given) = (Self::default(), given.into_iter());
        match given.try_for_each(|(name, prefix)| pools.insert(range, name, prefix)) {
            Err(PoolError::TooMany(count)) => Err(PoolError::TooMany(count + given.count())),
            outcome => outcome.map(|()| pools),
        }
    }

    /// Adds a pool.
    ///
    /// # Errors
    /// [`PoolError`] if it is invalid or conflicts with the others, which stay as they were.
    pub fn insert(&mut self, range: Ipv4Net, name: String, prefix: Ipv4Net) -> Result<(), PoolError> {
        let letters = name.bytes().all(|letter| letter.is_ascii_alphanumeric() || b"-_.".contains(&letter));
        if name.is_empty() || name.len() > MAX_NAME_LEN || !letters {
            Err(PoolError::Name(name))
        } else if prefix.trunc() != prefix {
            Err(PoolError::HostBits { name, prefix })
        } else if !range.contains(&prefix) {
            Err(PoolError::Outside { name, prefix, range })
        } else if self.by_name.contains_key(&name) {
            Err(PoolError::Twice(name))
        } else if let Some(one) = self.overlapping(prefix) {
            Err(PoolError::Overlap { one: one.to_owned(), other: name })
        } else if self.by_name.len() >= MAX_POOLS {
            Err(PoolError::TooMany(MAX_POOLS + 1))
        } else if self.addresses + size(prefix) >= size(range) {
            Err(PoolError::NothingLeft(range))
        } else {
            self.addresses += size(prefix);
            self.by_start.insert(prefix.network(), (name.clone(), prefix));
            self.by_name.insert(name, prefix);
            Ok(())
        }
    }

    /// The pools' names and prefixes.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Ipv4Net)> {
        self.by_name.iter().map(|(name, prefix)| (name.as_str(), *prefix))
    }

    pub(crate) fn get(&self, name: &str) -> Option<Ipv4Net> {
        self.by_name.get(name).copied()
    }

    /// The pool of an address.
    pub(crate) fn of(&self, address: Ipv4Addr) -> Option<&str> {
        self.overlapping(address.into())
    }

    fn overlapping(&self, prefix: Ipv4Net) -> Option<&str> {
        let (_, (name, last)) = self.by_start.range(..=prefix.broadcast()).next_back()?;
        (last.broadcast() >= prefix.network()).then_some(name)
    }

    /// First and last address of each.
    pub(crate) fn spans(&self) -> impl Iterator<Item = (u32, u32)> {
        self.by_name.values().map(|prefix| span(*prefix))
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn pools(given: &[(&str, &str)]) -> Result<Pools, PoolError> {
        let given = given.iter().map(|(name, prefix)| ((*name).to_owned(), prefix.parse().unwrap()));
        Pools::new("10.32.0.0/12".parse().unwrap(), given)
    }

    #[test]
    fn pools_must_be_disjoint_proper_subsets_of_the_range() {
        let named = pools(&[("web", "10.32.8.0/24"), ("db.1", "10.32.9.0/24")]).unwrap();
        assert_eq!(named.of([10, 32, 9, 7].into()), Some("db.1"));
        assert_eq!(named.of([10, 32, 10, 7].into()), None);
        for bad in [
            &[("", "10.32.8.0/24")][..],
            &[("a b", "10.32.8.0/24")],
            &[("web", "10.32.8.1/24")],
            &[("web", "10.48.0.0/24")],
            &[("web", "10.0.0.0/8")],
            &[("web", "10.32.8.0/24"), ("web", "10.32.9.0/24")],
            &[("web", "10.32.8.0/24"), ("db", "10.32.8.128/25")],
            &[("one", "10.32.0.0/13"), ("two", "10.40.0.0/13")],
        ] {
            assert!(pools(bad).is_err(), "{bad:?}");
        }
    }
}
