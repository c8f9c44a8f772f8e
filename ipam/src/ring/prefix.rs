//! Arithmetic of prefixes and address spans.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::ring::interval::IntervalSet;

/// First and last address of a prefix.
pub(crate) fn span(prefix: Ipv4Net) -> (u32, u32) {
    (prefix.network().into(), prefix.broadcast().into())
}

/// Number of addresses of a prefix.
pub(crate) fn size(prefix: Ipv4Net) -> u64 {
    1 << (32 - prefix.prefix_len())
}

/// The prefix of `length` at `first`. Host bits are kept.
pub(crate) fn prefix_at(first: u32, length: u8) -> Ipv4Net {
    Ipv4Net::new(Ipv4Addr::from(first), length).expect("prefix lengths are at most 32")
}

/// A prefix's sibling and their parent, or `None` for /0.
pub(crate) fn buddy(prefix: Ipv4Net) -> Option<(Ipv4Net, Ipv4Net)> {
    let parent = prefix.supernet()?;
    let (first, last) = span(parent);
    let other = if span(prefix).0 == first { last - (size(prefix) - 1) as u32 } else { first };
    Some((prefix_at(other, prefix.prefix_len()), parent))
}

/// Whether two prefixes share an address.
pub(crate) fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// The fewest prefixes that cover a span, in ascending order.
pub(crate) fn to_prefixes(first: u32, last: u32) -> Vec<Ipv4Net> {
    let mut prefixes = Vec::new();
    let mut next = u64::from(first);
    while next <= u64::from(last) {
        let aligned = if next == 0 { 32 } else { next.trailing_zeros().min(32) };
        let fitting = (u64::from(last) - next + 1).ilog2();
        let log2 = aligned.min(fitting);
        prefixes.push(prefix_at(next as u32, (32 - log2) as u8));
        next += 1 << log2;
    }
    prefixes
}

/// `whole` minus `part`, as the fewest prefixes. The two must overlap.
pub(crate) fn without(whole: Ipv4Net, part: Ipv4Net) -> Vec<Ipv4Net> {
    let mut rest = Vec::new();
    let mut piece = part;
    while piece.prefix_len() > whole.prefix_len() {
        let Some((other, parent)) = buddy(piece) else { break };
        rest.push(other);
        piece = parent;
    }
    rest.sort();
    rest
}

/// The prefixes that cover `whole` without `excluded`.
pub(crate) fn remainder(whole: Ipv4Net, excluded: impl IntoIterator<Item = Ipv4Net>) -> Vec<Ipv4Net> {
    let mut rest = IntervalSet::from_iter([span(whole)]);
    excluded.into_iter().map(span).for_each(|(first, last)| rest.remove(first, last));
    rest.spans().flat_map(|(first, last)| to_prefixes(first, last)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn buddies_make_up_their_parent() {
        assert_eq!(buddy(net("10.32.0.0/13")), Some((net("10.40.0.0/13"), net("10.32.0.0/12"))));
        assert_eq!(buddy(net("10.40.0.0/13")), Some((net("10.32.0.0/13"), net("10.32.0.0/12"))));
        assert_eq!(buddy(net("0.0.0.0/0")), None);
    }

    #[test]
    fn the_rest_of_a_split_is_one_prefix_per_bit() {
        let rest = without(net("10.0.0.0/22"), net("10.0.1.0/24"));
        assert_eq!(rest, [net("10.0.0.0/24"), net("10.0.2.0/23")]);
        assert_eq!(without(net("10.0.0.0/22"), net("10.0.0.0/22")), []);
    }

    proptest! {
        #[test]
        fn prefixes_cover_their_span_exactly(first: u32, length in 0u32..100_000) {
            let last = first.saturating_add(length);
            let mut next = u64::from(first);
            for prefix in to_prefixes(first, last) {
                prop_assert_eq!(u64::from(span(prefix).0), next);
                next += size(prefix);
            }
            prop_assert_eq!(next, u64::from(last) + 1);
        }
    }
}
