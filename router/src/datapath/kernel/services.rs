//! Generates the nftables table `inet meshwork-services`, which load-balances virtual Service addresses by DNAT. No
//! I/O.
//!
//! A connection's first packet selects a random backend, and conntrack keeps that choice across updates. Map N holds
//! the Nth backend of each Service. The maps are tried from the last, each with probability 1/N, which gives equal
//! shares. A random number in the key would save lookups, but nft 0.9.8 aborts on such a map. Pod traffic keeps
//! its source address; host traffic gets the node's overlay address from the route. Traffic from outside the overlay is
//! not translated. Packets without a backend are rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::desired::Overlay;
use crate::services::addresses::{RANGE4, RANGE6};
use crate::services::{Frontends, MAX_BACKENDS};

/// Name of the table.
pub const TABLE_NAME: &str = "meshwork-services";

/// Family and name of the table.
const TABLE: &str = "inet meshwork-services";

/// The IP protocol number of UDP.
pub(super) const UDP: u8 = 17;

/// The contents of the NAT table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NatTable {
    /// Chains, rules and set declarations, which change only with the node's addresses.
    skeleton: String,
    /// Values by set or map name and key. Set elements have an empty value.
    elements: BTreeMap<(String, String), String>,
    frontends: Arc<Frontends>,
    /// `None` if there are no Services.
    inputs: Option<Inputs>,
}

/// The inputs from which a table was built.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Inputs {
    frontends: Arc<Frontends>,
    ranges: (Ipv4Net, Ipv6Net),
    own: (Option<Ipv4Addr>, Option<Ipv6Addr>),
    local: BTreeSet<IpNet>,
}

impl NatTable {
    /// Whether the inputs are unchanged. Frontends are compared by pointer, so false negatives are possible.
    pub(super) fn is_built_from(&self, overlay: &Overlay, frontends: &Arc<Frontends>) -> bool {
        self.inputs.as_ref().is_some_and(|inputs| {
            Arc::ptr_eq(&inputs.frontends, frontends)
                && inputs.ranges == (overlay.range4, overlay.range6)
                && inputs.own == (overlay.own4, overlay.own6)
                && inputs.local == overlay.local
        })
    }

    /// The table is empty if there are no Services.
    pub(super) fn new(overlay: &Overlay, frontends: &Arc<Frontends>) -> Self {
        if !frontends.are_any() {
            return Self::default();
        }
        let mut elements = BTreeMap::new();
        for (frontend, answering) in &frontends.answering {
            for (slot, to) in (1..).zip(answering) {
                let map = format!("to{}_{slot}", family(frontend.address));
                let key = format!("{} . {} . {}", frontend.address, frontend.protocol, frontend.port);
                elements.insert((map, key), format!("{} . {}", to.ip(), to.port()));
                if overlay.local.iter().any(|prefix| prefix.contains(&to.ip())) {
                    elements
                        .insert((format!("itself{}", family(to.ip())), format!("{0} . {0}", to.ip())), String::new());
                }
            }
        }
        let inputs = Inputs {
            frontends: Arc::clone(frontends),
            ranges: (overlay.range4, overlay.range6),
            own: (overlay.own4, overlay.own6),
            local: overlay.local.clone(),
        };
        Self { skeleton: skeleton(overlay), elements, frontends: Arc::clone(frontends), inputs: Some(inputs) }
    }

    /// The script that updates `installed` to this table: empty if they match, a full replacement if `None`.
    pub(super) fn script(&self, installed: Option<&Self>) -> String {
        let mut script = String::new();
        let nothing = BTreeMap::new();
        let before = match installed.filter(|installed| installed.skeleton == self.skeleton) {
            Some(installed) => &installed.elements,
            None => {
                // The idempotent `add` lets `delete` succeed if the table is missing.
                write(&mut script, format_args!("add table {TABLE}\ndelete table {TABLE}\n{}", self.skeleton));
                &nothing
            }
        };
        let others = |elements: &BTreeMap<(String, String), String>, than: &BTreeMap<(String, String), String>| {
            let mut by_set = BTreeMap::<String, Vec<String>>::new();
            for ((set, key), data) in elements.iter().filter(|(key, data)| than.get(*key) != Some(*data)) {
                let data = if data.is_empty() { String::new() } else { format!(" : {data}") };
                by_set.entry(set.clone()).or_default().push(format!("{key}{data}"));
            }
            by_set
        };
        for (command, by_set) in [("delete", others(before, &self.elements)), ("add", others(&self.elements, before))] {
            for (set, elements) in by_set {
                write(&mut script, format_args!("{command} element {TABLE} {set} {{ {} }}\n", elements.join(", ")));
            }
        }
        script
    }

    /// The backends that the table was made from.
    pub(super) fn frontends(&self) -> &Frontends {
        &self.frontends
    }
}

fn family(address: IpAddr) -> u8 {
    if address.is_ipv4() { 4 } else { 6 }
}

fn write(script: &mut String, text: std::fmt::Arguments<'_>) {
    script.write_fmt(text).expect("writing to a string cannot fail");
}

/// The table without its elements.
fn skeleton(overlay: &Overlay) -> String {
    let mut skeleton = format!("add table {TABLE}\n");
    let mut add = |what: std::fmt::Arguments<'_>| write(&mut skeleton, format_args!("add {what}\n"));
    for (chain, hook) in [
        ("pods", "type nat hook prerouting priority -105"),
        ("host", "type nat hook output priority -105"),
        ("itself", "type nat hook postrouting priority 90"),
        ("forwarded", "type filter hook forward priority -10"),
        ("sent", "type filter hook output priority 0"),
    ] {
        add(format_args!("chain {TABLE} {chain} {{ {hook}; }}"));
    }
    add(format_args!("chain {TABLE} refuse"));
    add(format_args!("rule {TABLE} refuse meta l4proto tcp reject with tcp reset"));
    add(format_args!("rule {TABLE} refuse reject"));
    let own = [overlay.own4.map(IpAddr::from), overlay.own6.map(IpAddr::from)];
    let families = [
        ("ip", 4, overlay.range4.to_string(), RANGE4.to_string()),
        ("ip6", 6, overlay.range6.to_string(), RANGE6.to_string()),
    ];
    for ((ip, number, pods, virtuals), own) in families.into_iter().zip(own) {
        add(format_args!("chain {TABLE} to{number}"));
        for slot in (1..=MAX_BACKENDS).rev() {
            let key = format!("{ip} daddr . meta l4proto . th dport");
            let types = format!("ipv{number}_addr . inet_proto . inet_service : ipv{number}_addr . inet_service");
            add(format_args!("map {TABLE} to{number}_{slot} {{ type {types}; }}"));
            let dnat = format!("dnat {ip} to {key} map @to{number}_{slot}");
            add(format_args!("rule {TABLE} to{number} numgen random mod {slot} == 0 {dnat}"));
        }
        add(format_args!("rule {TABLE} pods {ip} saddr {pods} {ip} daddr {virtuals} goto to{number}"));
        add(format_args!("rule {TABLE} host {ip} daddr {virtuals} goto to{number}"));
        add(format_args!("rule {TABLE} forwarded {ip} daddr {virtuals} goto refuse"));
        add(format_args!("rule {TABLE} sent {ip} daddr {virtuals} goto refuse"));
        // Hairpin NAT: a pod would drop a packet that arrives with its own source address.
        add(format_args!("set {TABLE} itself{number} {{ type ipv{number}_addr . ipv{number}_addr; }}"));
        if let Some(own) = own {
            let is_itself = format!("ct status dnat {ip} saddr . {ip} daddr @itself{number}");
            add(format_args!("rule {TABLE} itself {is_itself} snat {ip} to {own}"));
        }
    }
    skeleton
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::datapath::kernel::desired::tests::overlay;
    use crate::services::Frontend;

    fn frontends(answering: &[[u8; 2]]) -> Arc<Frontends> {
        let frontend = Frontend { address: [240, 64, 0, 1].into(), protocol: UDP, port: 53 };
        let to = |[third, last]: &[u8; 2]| SocketAddr::from(([10, 40, *third, *last], 5353));
        let answering = BTreeMap::from([(frontend, answering.iter().map(to).collect())]);
        Arc::new(Frontends { answering, ..Frontends::default() })
    }

    #[test]
    fn an_update_touches_only_changed_elements() {
        let table = |answering: &[[u8; 2]]| NatTable::new(&overlay(), &frontends(answering));
        let (one, two) = (table(&[[0, 2]]), table(&[[0, 2], [0, 3]]));
        let whole = one.script(None);
        assert!(whole.starts_with("add table inet meshwork-services\ndelete table inet meshwork-services\n"));
        assert!(
            whole.ends_with("add element inet meshwork-services to4_1 { 240.64.0.1 . 17 . 53 : 10.40.0.2 . 5353 }\n")
        );
        assert_eq!(one.script(Some(&one)), "");
        assert_eq!(
            two.script(Some(&one)),
            "add element inet meshwork-services to4_2 { 240.64.0.1 . 17 . 53 : 10.40.0.3 . 5353 }\n"
        );
    }

    #[test]
    fn the_table_is_rebuilt_only_if_an_input_changed() {
        let (overlay, answering) = (overlay(), frontends(&[[0, 2]]));
        let table = NatTable::new(&overlay, &answering);
        assert!(table.is_built_from(&overlay, &answering));
        assert!(!table.is_built_from(&Overlay { own4: None, ..overlay.clone() }, &answering));
        assert!(!table.is_built_from(&Overlay { local: BTreeSet::new(), ..overlay.clone() }, &answering));
        let same = frontends(&[[0, 2]]);
        assert!(!table.is_built_from(&overlay, &same));
    }

    #[test]
    fn without_services_there_is_no_table() {
        let nothing = NatTable::new(&overlay(), &Arc::default());
        assert_eq!(nothing.script(None), "add table inet meshwork-services\ndelete table inet meshwork-services\n");
        assert_eq!(nothing.script(Some(&nothing)), "");
        let refusing = Arc::new(Frontends { had_others: true, ..Frontends::default() });
        let refusing = NatTable::new(&overlay(), &refusing).script(None);
        assert!(refusing.contains("reject") && !refusing.contains("add element"), "stale addresses are rejected");
    }
}
