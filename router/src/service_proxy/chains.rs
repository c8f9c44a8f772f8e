//! The fixed parts of the table `inet meshwork-proxy`. No I/O.
//!
//! All base chains have the type `nat`, so they see only the first packet of a connection.

use ipnet::IpNet;
use meshwork_sys::netlink::{Batch, Family, ValueType};

use crate::datapath::kernel::PROXY_TABLE;
use crate::datapath::kernel::balancer::{
    self, AFFINITY_TIMEOUTS, CLUSTER_IPS, Class, FAMILIES, HAIRPIN, HEALTH_PORTS, REFUSE, SOURCE_RANGES, Scope, Script,
    named,
};
use crate::datapath::kernel::layout::{HEALTH_CHECK_MARK, PROXY_CHAINS, SERVICE_MARK};
use crate::datapath::kernel::ruleset::{Action, PODS};

/// Drops connections that a `Local` traffic policy leaves without a backend, so that the client retries.
pub(crate) const NO_LOCAL_ENDPOINTS: &str = "no_local_endpoints";

/// Drops connections to a Service range that no proxy has translated. Otherwise conntrack would pin them to the default
/// route, even after their Service has arrived.
pub(crate) const UNALLOCATED: &str = "unallocated";

pub(super) const SCOPES: [Scope; 2] = [Scope::Cluster, Scope::Local];

/// Clients per affinity map. Further clients are balanced without affinity.
pub(super) const MAX_AFFINITY_ENTRIES: i32 = 262_144;

pub(super) const PREROUTING: &str = "prerouting";
const REMEMBER: &str = "remember";

pub(super) fn script(pod_ranges: [IpNet; 2], service_ranges: &[IpNet]) -> String {
    let mut script = Script::new(PROXY_TABLE, &SCOPES);
    PROXY_CHAINS.into_iter().for_each(|chain| script.base_chain(chain));
    for chain in [NO_LOCAL_ENDPOINTS, UNALLOCATED] {
        script.chain(chain);
        script.rule(chain, format_args!("drop"));
    }
    script.chain(REMEMBER);
    script.set(HEALTH_PORTS, format_args!("type inet_proto . inet_service;"));

    for chain in ["delivered", "translated"] {
        script.rule(chain, format_args!("{SERVICE_MARK} != 0 goto {REMEMBER}"));
    }
    for range in service_ranges {
        let ip = if range.addr().is_ipv4() { "ip" } else { "ip6" };
        script.rule("translated", format_args!("{ip} daddr {range} oifname != \"lo\" goto {UNALLOCATED}"));
    }

    script.rule("source_nat", format_args!("{SERVICE_MARK} == 0 accept"));
    script.rule("source_nat", format_args!("oifname \"lo\" accept"));
    for ((family, ip, number), pods) in FAMILIES.into_iter().zip(pod_ranges) {
        declare(&mut script, family, number);
        translate(&mut script, family, ip, pods);
    }
    // Last, so that a Service with one of these port numbers cannot open the host firewall for its endpoints.
    let mark = Action::SetMark(HEALTH_CHECK_MARK);
    script.rule(PREROUTING, format_args!("meta l4proto . th dport @{HEALTH_PORTS} {mark}"));
    // Replies to a pod of this node return here anyway. Those to other clients might take another path.
    script.rule("source_nat", format_args!("iifname != {PODS} masquerade fully-random"));
    script.finish()
}

fn declare(script: &mut Script, family: Family, number: u8) {
    let address = format!("ipv{number}_addr");
    let frontend = format!("{address} . inet_proto . inet_service");
    Class::EACH.iter().for_each(|class| script.set(&class.set(family), format_args!("type {frontend};")));
    script.set(&named(CLUSTER_IPS, family), format_args!("type {address};"));
    script.set(&named(AFFINITY_TIMEOUTS, family), format_args!("type {frontend} . mark;"));
    script.set(&named(SOURCE_RANGES, family), format_args!("type {frontend} . {address}; flags interval;"));
    script.item_chain(&named(SOURCE_RANGES, family));
    SCOPES.iter().for_each(|scope| script.item_chain(&scope.affinity_chain(family)));
}

fn translate(script: &mut Script, family: Family, ip: &str, pods: IpNet) {
    let frontend = format!("{ip} daddr . meta l4proto . th dport");
    let [service, external] = ["service", "external"].map(|base| named(base, family));
    script.chain(&service);
    script.chain(&external);
    for chain in [PREROUTING, "output"] {
        script.rule(chain, format_args!("{frontend} @{} goto {service}", Class::All.set(family)));
        script.rule(chain, format_args!("{ip} daddr @{} goto {REFUSE}", named(CLUSTER_IPS, family)));
    }
    // With node encryption, the pods of other nodes arrive with their own addresses.
    let is_external = format!("meta iif != 0 iifname != {PODS} {ip} saddr != {pods}");
    let local = Class::ExternalLocal.set(family);
    script.rule(&service, format_args!("jump {}", named(SOURCE_RANGES, family)));
    script.rule(&service, format_args!("{frontend} @{} goto {REFUSE}", Class::WithoutEndpoints.set(family)));
    script.rule(&service, format_args!("{}", Action::SetMark(SERVICE_MARK)));
    script.rule(&service, format_args!("{is_external} {frontend} @{local} goto {external}"));
    for (chain, scope) in [(&service, Scope::Cluster), (&external, Scope::Local)] {
        script.rule(chain, format_args!("jump {}", scope.chain(family)));
        script.rule(chain, format_args!("goto {NO_LOCAL_ENDPOINTS}"));
    }

    // nft needs the protocols to know the type of the port.
    let original =
        format!("meta l4proto {{ 6, 17, 132 }} ct original {ip} daddr . meta l4proto . ct original proto-dst");
    let is_local = format!("{is_external} {original} @{local}");
    script.rule(REMEMBER, format_args!("{is_local} goto {}", Scope::Local.affinity_chain(family)));
    script.rule(REMEMBER, format_args!("jump {}", Scope::Cluster.affinity_chain(family)));
    script.rule("source_nat", format_args!("{is_local} accept"));
    script.rule("source_nat", format_args!("{ip} saddr . {ip} daddr @{} masquerade", named(HAIRPIN, family)));
}

/// Removes all items. Clients keep their affinity.
pub(super) fn reset(batch: &mut Batch) {
    balancer::reset(batch, &SCOPES);
    batch.flush_set(HEALTH_PORTS);
    for (family, ..) in FAMILIES {
        Class::EACH.iter().for_each(|class| batch.flush_set(&class.set(family)));
        [CLUSTER_IPS, AFFINITY_TIMEOUTS, SOURCE_RANGES].iter().for_each(|set| batch.flush_set(&named(set, family)));
        batch.flush_chain(&named(SOURCE_RANGES, family));
        for scope in SCOPES {
            let client = ValueType::Address(family);
            balancer::declare_map(batch, &scope.affinity_map(family), family, client, Some(MAX_AFFINITY_ENTRIES));
            batch.flush_chain(&scope.affinity_chain(family));
        }
    }
}
