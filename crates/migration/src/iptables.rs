//! Selects the old network's rules in the output of iptables-save(8).

use std::collections::BTreeSet;

use crate::Kind;

/// What to remove.
#[derive(Debug, Clone, Copy)]
pub struct Selection<'a> {
    /// The CNI network name, which the standard plugins put in the comments of their rules.
    pub network: &'a str,
    /// `None` selects only the standard plugins' rules.
    pub cni: Option<Kind>,
}

/// A rule without its leading `-A`.
struct Rule<'a> {
    text: &'a str,
    words: Vec<String>,
}

impl<'a> Rule<'a> {
    /// Reads the rule at the start of `saved`, and returns the text after its line. Only double quotes are special, and a quoted
    /// comment can contain line breaks.
    fn parse(saved: &'a str) -> (Self, &'a str) {
        let (mut words, mut word, mut is_quoted) = (Vec::new(), None::<String>, false);
        let (mut letters, mut end) = (saved.char_indices(), saved.len());
        while let Some((at, letter)) = letters.next() {
            match letter {
                '"' if is_quoted || word.is_none() => {
                    is_quoted = !is_quoted;
                    word.get_or_insert_default();
                }
                '\\' if is_quoted => word.get_or_insert_default().extend(letters.next().map(|(_, escaped)| escaped)),
                '\n' if !is_quoted => {
                    end = at;
                    break;
                }
                ' ' | '\t' | '\r' if !is_quoted => words.extend(word.take()),
                _ => word.get_or_insert_default().push(letter),
            }
        }
        words.extend(word);
        let (text, rest) = saved.split_at(end);
        (Self { text: text.trim_end(), words }, rest)
    }

    fn chain(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// `None` if the option is negated.
    fn value(&self, option: &str) -> Option<&str> {
        let words = self.words.windows(3).find(|words| words[1] == option && words[0] != "--comment")?;
        (words[0] != "!").then_some(words[2].as_str())
    }

    fn target(&self) -> &str {
        self.value("-j").or_else(|| self.value("-g")).unwrap_or_default()
    }

    fn comment(&self) -> &str {
        self.value("--comment").unwrap_or_default()
    }
}

struct Table<'a> {
    name: &'a str,
    chains: Vec<&'a str>,
    rules: Vec<Rule<'a>>,
}

/// The tables that end with `COMMIT`.
fn tables(mut saved: &str) -> Vec<Table<'_>> {
    let (mut tables, mut open) = (Vec::new(), None);
    loop {
        saved = saved.trim_start();
        if let Some(rule) = saved.strip_prefix("-A ") {
            let (rule, rest) = Rule::parse(rule);
            if let Some(Table { rules, .. }) = &mut open {
                rules.push(rule);
            }
            saved = rest;
            continue;
        }
        let (line, rest) = saved.split_once('\n').unwrap_or((saved, ""));
        let Some(first) = line.split_whitespace().next() else { return tables };
        if let Some(name) = first.strip_prefix('*') {
            open = Some(Table { name, chains: Vec::new(), rules: Vec::new() });
        } else if let (Some(chain), Some(table)) = (first.strip_prefix(':'), &mut open) {
            table.chains.push(chain);
        } else if first == "COMMIT" {
            tables.extend(open.take());
        }
        saved = rest;
    }
}

impl Selection<'_> {
    fn owns_chain(self, chain: &str) -> bool {
        match self.cni {
            Some(Kind::Flannel) => chain.starts_with("FLANNEL-"),
            Some(Kind::Weave) => chain == "WEAVE" || chain.starts_with("WEAVE-"),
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
            Some(Kind::Flannel) => rule.comment().starts_with("flanneld "),
            Some(Kind::Weave) => {
                let on_bridge = ["-i", "-o"].iter().any(|side| rule.value(side) == Some("weave"));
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
    #[must_use]
    pub fn removal(self, saved: &str) -> String {
        let scripts = tables(saved).into_iter().filter_map(|table| {
            let commands = self.commands(&table);
            (!commands.is_empty()).then(|| format!("*{}\n{}\nCOMMIT\n", table.name, commands.join("\n")))
        });
        scripts.collect()
    }

    fn commands(self, Table { chains, rules, .. }: &Table<'_>) -> Vec<String> {
        let of_containers: BTreeSet<&str> =
            rules.iter().filter(|rule| self.is_for_container(rule)).map(Rule::target).collect();
        let chains: BTreeSet<&str> =
            chains.iter().copied().filter(|chain| self.owns_chain(chain) || of_containers.contains(chain)).collect();
        let selected = |rule: &&Rule<'_>| {
            !chains.contains(rule.chain()) && (chains.contains(rule.target()) || self.owns_rule(rule))
        };
        // Neither network writes a comment of several lines, and iptables-restore would run each line as a command.
        let deletions = rules
            .iter()
            .filter(selected)
            .filter(|rule| !rule.text.contains('\n'))
            .map(|rule| format!("-D {}", rule.text));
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
            removal("other", Some(Kind::Flannel)),
            format!("*nat\n{jump}\n-F FLANNEL-POSTRTG\n-X FLANNEL-POSTRTG\nCOMMIT\n")
        );
        assert_eq!(removal("weave", Some(Kind::Weave)), "*filter\n-D FORWARD -o weave -j DROP\nCOMMIT\n");
        assert_eq!(removal("meshwork", None), "");
    }
}
