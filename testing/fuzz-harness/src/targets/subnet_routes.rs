//! Advertisements of subnet routes.

use ipnet::IpNet;
use meshwork_wire::frame;

pub(super) fn run(bytes: &[u8]) {
    meshwork_router::plan_subnet_advertisement(bytes);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let advertisement =
        |prefixes: &str| (Vec::from_iter(prefixes.split(' ').filter_map(|text| text.parse::<IpNet>().ok())), true);
    ["10.1.0.0/16 fd99::/64", "0.0.0.0/0 ::/0", "10.33.0.7/11 10.1.2.3/24 192.0.2.0/24"]
        .map(|prefixes| frame::encode(&advertisement(prefixes)))
        .into()
}
