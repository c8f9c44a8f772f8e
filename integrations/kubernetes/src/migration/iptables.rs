//! Selects the old network's rules in the output of iptables-save(8). No I/O.

use std::collections::BTreeSet;

use shlex::Shlex;

use super::OldCni;

/// What to remove.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    /// The CNI network name, which the standard plugins put in the comments of their rules.
    pub(super) network: &'a str,
    /// `None` selects only the standard plugins' rules.
    pub(super) cni: Option<OldCni>,
}

/// A rule without its leading `-A`.
struct Rule<'a> {
    text: &'a str,
    words: Vec<String>,
}

impl Rule<'_> {
    fn chain(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    fn value(&self, option: &str) -> Option<&str> {
        self.words.windows(2).find(|pair| pair[0] == option).map(|pair| pair[1].as_str())
    }

    fn target(&self) -> &str {
        self.value("-j").or_else(|| self.value("-g")).unwrap_or_default()
    }

    fn comment(&self) -> &str {
        self.value("--comment").unwrap_or_default()
    }

    fn is_negated(&self, option: &str) -> bool {
        self.words.windows(2).any(|pair| pair[0] == "!" && pair[1] == option)
    }
}

impl Selection<'_> {
    fn owns_chain(self, chain: &str) -> bool {
        match self.cni {
            Some(OldCni::Flannel) => chain.starts_with("FLANNEL-"),
            Some(OldCni::Weave) => chain == "WEAVE" || chain.starts_with("WEAVE-"),
            None => false,
        }
    }

    /// A rule of portmap or bridge for one of the network's containers. It jumps to that container's chain.
    fn is_for_container(self, rule: &Rule<'_>) -> bool {
        rule.comment().contains(&format!("name: \"{}\" id: ", self.network)) && rule.target().starts_with("CNI-")
    }

    /// A rule that the network itself added to a shared chain.
    fn owns_rule(self, rule: &Rule<'_>) -> bool {
        match self.cni {
            Some(OldCni::Flannel) => rule.comment().starts_with("flanneld "),
            Some(OldCni::Weave) => {
                let on_bridge =
                    ["-i", "-o"].iter().any(|side| rule.value(side) == Some("weave") && !rule.is_negated(side));
                let is_router_port = matches!(rule.value("--dport"), Some("6783" | "6784"));
                let protects_router = is_router_port && rule.value("-i") == Some("docker0");
                let requires_ipsec =
                    rule.value("--mark") == Some("0x20000/0x20000") && rule.value("--pol") == Some("none");
                on_bridge
                    || rule.comment().contains("Weave Net")
                    || rule.target() == "DROP" && (protects_router || requires_ipsec)
            }
            None => false,
        }
    }

    /// Input for `iptables-restore --noflush`; empty if nothing is selected.
    pub(super) fn removal(self, saved: &str) -> String {
        let tables = saved.split("\nCOMMIT").filter_map(|table| {
            let (name, commands) = (table.lines().find(|line| line.starts_with('*'))?, self.commands(table));
            (!commands.is_empty()).then(|| format!("{name}\n{}\nCOMMIT\n", commands.join("\n")))
        });
        tables.collect()
    }

    fn commands(self, table: &str) -> Vec<String> {
        let rules = table.lines().filter_map(|line| line.strip_prefix("-A "));
        let rules: Vec<Rule<'_>> = rules.map(|text| Rule { text, words: Shlex::new(text).collect() }).collect();
        let of_containers: BTreeSet<&str> =
            rules.iter().filter(|rule| self.is_for_container(rule)).map(Rule::target).collect();
        let declared = table.lines().filter_map(|line| line.strip_prefix(':')?.split(' ').next());
        let chains: BTreeSet<&str> =
            declared.filter(|chain| self.owns_chain(chain) || of_containers.contains(chain)).collect();
        let selected = |rule: &&Rule<'_>| {
            !chains.contains(rule.chain()) && (chains.contains(rule.target()) || self.owns_rule(rule))
        };
        let deletions = rules.iter().filter(selected).map(|rule| format!("-D {}", rule.text));
        let for_chains = |command: &'static str| chains.iter().map(move |chain| format!("{command} {chain}"));
        deletions.chain(for_chains("-F")).chain(for_chains("-X")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: &str = r#"# Generated
*nat
:POSTROUTING ACCEPT [0:0]
:CNI-DN-1 - [0:0]
:CNI-DN-2 - [0:0]
:CNI-HOSTPORT-DNAT - [0:0]
:FLANNEL-POSTRTG - [0:0]
-A POSTROUTING -m comment --comment "flanneld masq" -j FLANNEL-POSTRTG
-A POSTROUTING -m comment --comment "not -j FLANNEL-POSTRTG" -j ACCEPT
-A CNI-HOSTPORT-DNAT -m comment --comment "dnat name: \"cbr0\" id: \"a\"" -j CNI-DN-1
-A CNI-HOSTPORT-DNAT -m comment --comment "dnat name: \"cbr01\" id: \"b\"" -j CNI-DN-2
-A FLANNEL-POSTRTG -m comment --comment "flanneld masq" -j RETURN
COMMIT
*filter
:FORWARD DROP [0:0]
:WEAVER - [0:0]
-A FORWARD ! -i weave -j WEAVER
-A FORWARD -o weave -j DROP
COMMIT
"#;

    #[test]
    fn only_the_selected_network_is_removed() {
        let removal = |network, cni| Selection { network, cni }.removal(SAVED);
        let host_port = r#"-D CNI-HOSTPORT-DNAT -m comment --comment "dnat name: \"cbr0\" id: \"a\"" -j CNI-DN-1"#;
        assert_eq!(removal("cbr0", None), format!("*nat\n{host_port}\n-F CNI-DN-1\n-X CNI-DN-1\nCOMMIT\n"));
        let jump = r#"-D POSTROUTING -m comment --comment "flanneld masq" -j FLANNEL-POSTRTG"#;
        assert_eq!(
            removal("other", Some(OldCni::Flannel)),
            format!("*nat\n{jump}\n-F FLANNEL-POSTRTG\n-X FLANNEL-POSTRTG\nCOMMIT\n")
        );
        assert_eq!(removal("weave", Some(OldCni::Weave)), "*filter\n-D FORWARD -o weave -j DROP\nCOMMIT\n");
        assert_eq!(removal("meshwork", None), "");
    }
}
