//! Set operations on IP prefixes.

use ipnet::IpNet;

/// Whether two prefixes share an address.
pub(crate) fn intersects(one: IpNet, other: IpNet) -> bool {
    intersection(one, other).is_some()
}

/// The addresses that two prefixes share, which are those of the longer one.
pub(crate) fn intersection(one: IpNet, other: IpNet) -> Option<IpNet> {
    one.contains(&other).then_some(other).or_else(|| other.contains(&one).then_some(one))
}

/// The fewest prefixes that cover `prefix` except for `holes`, in ascending order.
pub(crate) fn subtract(prefix: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    let holes: Vec<IpNet> = holes.iter().copied().filter(|hole| intersects(prefix, *hole)).collect();
    if holes.is_empty() {
        return vec![prefix];
    }
    if holes.iter().any(|hole| hole.contains(&prefix)) {
        return Vec::new();
    }
    let halves = prefix.subnets(prefix.prefix_len() + 1).into_iter().flatten();
    halves.flat_map(|half| subtract(half, &holes)).collect()
}

/// [`subtract`] for a set of prefixes, which may overlap.
pub(crate) fn subtract_all(prefixes: impl IntoIterator<Item = IpNet>, holes: &[IpNet]) -> Vec<IpNet> {
    IpNet::aggregate(&Vec::from_iter(prefixes)).into_iter().flat_map(|prefix| subtract(prefix, holes)).collect()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn subtraction_covers_each_remaining_address_once() {
        let all: Vec<IpNet> = (28..=32)
            .flat_map(|length| "10.0.0.0/28".parse::<IpNet>().unwrap().subnets(length).unwrap())
            .chain(["fd00::/64".parse().unwrap()])
            .collect();
        for (prefix, one, other) in all
            .iter()
            .flat_map(|a| all.iter().map(move |b| (a, b)))
            .flat_map(|(a, b)| all.iter().step_by(3).map(move |c| (*a, *b, *c)))
        {
            let pieces = subtract(prefix, &[one, other]);
            for address in (0..16).map(|last| IpAddr::from([10, 0, 0, last])) {
                let remains = prefix.contains(&address) && !one.contains(&address) && !other.contains(&address);
                assert_eq!(pieces.iter().filter(|piece| piece.contains(&address)).count(), usize::from(remains));
            }
        }
    }
}
