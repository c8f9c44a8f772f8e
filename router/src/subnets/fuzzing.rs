//! The fuzzing entry point for advertisements.

use ipnet::IpNet;
use meshwork_wire::{PeerId, frame};

use super::Advertisement;
use super::plan::{self, Advertiser, Exclusion, ExclusionKind, Plan};
use super::sites::Site;
use crate::config::{AcceptRule, Advertisers, MAX_ROUTE_ENTRIES};
use crate::datapath::prefixes::intersects;

/// Plans routes from a peer's record in either store, and panics if one leaves the accepted ranges or covers pods.
pub fn plan_subnet_advertisement(bytes: &[u8]) {
    let advertised = frame::decode::<Advertisement>(bytes, bytes.len()).map(|advertisement| advertisement.prefixes);
    let claimed = frame::decode::<Site>(bytes, bytes.len()).map(|site| site.bounded().prefixes);
    advertised.into_iter().chain(claimed).for_each(plan_prefixes);
}

fn plan_prefixes(prefixes: Vec<IpNet>) {
    let parse = |texts: [&str; 2]| Vec::from_iter(texts.iter().filter_map(|text| text.parse::<IpNet>().ok()));
    let (accepted, pods) = (parse(["10.0.0.0/8", "fd00::/8"]), parse(["10.32.0.0/12", "fd4d:6573:6877::/48"]));
    let rules = Vec::from_iter(accepted.iter().map(|&range| AcceptRule { range, from: Advertisers::Any }));
    let exclusions = Vec::from_iter(pods.iter().map(|&prefix| Exclusion { prefix, kind: ExclusionKind::Pods }));
    let id = PeerId([1; 16]);
    let advertised =
        prefixes.into_iter().take(MAX_ROUTE_ENTRIES).map(|prefix| (Advertiser { id, names: None }, prefix));
    let active = Plan::new(&rules, &exclusions, advertised).routes.into_keys().map(|prefix| (prefix, id)).collect();
    for route in plan::carve(&active, &pods).into_keys() {
        assert!(route == route.trunc() && accepted.iter().any(|range| range.contains(&route)), "{route}");
        assert!(!pods.iter().any(|range| intersects(*range, route)), "{route}");
    }
}
