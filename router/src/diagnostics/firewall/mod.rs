//! Finds the chain of other software that drops a packet, and the command that lets it pass.
//!
//! nftables and iptables rules are read into one model ([`table`]) and evaluated against the packet ([`transit`]).

mod iptables;
mod nftables;
mod remedy;
mod table;
mod traced;
mod transit;

use std::time::Duration;
use std::{fs, io};

use meshwork_sys::subprocess::{self, Limits};

use self::table::{Backend, Family, Table, Truth};
pub(crate) use self::traced::Culprit;
pub(crate) use self::transit::{Hook, Interface, Transit};
use super::packet::{Packet, Phase, Protocol};

/// The limits for listing one table. nft first reads the sets of all tables, which is slow on a large ruleset.
const LISTING_LIMITS: Limits = Limits::new(Duration::from_secs(60), 4 << 20);

/// The filtering tables of other software.
#[derive(Debug, Default)]
pub(super) struct Firewall {
    tables: Vec<Table>,
    /// Listing commands that failed, each with its error.
    unreadable: Vec<String>,
}

impl Firewall {
    /// Lists table by table, to skip the largest ones: NAT and network policy.
    pub(super) fn read() -> Self {
        let mut firewall = Self::default();
        let chains = firewall.list(&["nft", "-j", "list", "chains"]);
        for mut table in nftables::foreign_tables(&chains) {
            // nft shows the extensions of iptables without their arguments.
            let saved = table.iptables().and_then(|tool| run(&[&format!("{tool}-save"), "-t", &table.name]).ok());
            iptables::parse(&saved.unwrap_or_default(), &mut table);
            if table.chains.is_empty() {
                let command = ["nft", "-j", "-t", "-p", "list", "table", table.family.name(), &table.name];
                nftables::parse(&firewall.list(&command), &mut table);
            }
            firewall.tables.push(table);
        }
        firewall.read_legacy(&iptables::TABLES);
        firewall
    }

    fn read_legacy(&mut self, wanted: &[&str]) {
        for family in [Family::Ip, Family::Ip6] {
            // Listing a legacy table that is not in use would create it.
            let names = fs::read_to_string(format!("/proc/net/{}_tables_names", family.name())).unwrap_or_default();
            for name in names.lines().filter(|name| wanted.contains(name)) {
                let mut table = Table::new(Backend::IptablesLegacy, family, name);
                let save = format!("{}tables-legacy-save", family.name());
                iptables::parse(&self.list(&[&save, "-t", name]), &mut table);
                self.tables.push(table);
            }
        }
    }

    fn list(&mut self, command: &[&str]) -> String {
        run(command).unwrap_or_else(|error| {
            self.unreadable.push(format!("`{}` ({error})", command.join(" ")));
            String::new()
        })
    }

    /// The best available explanation of why these packets are lost, with a remedy.
    pub(super) fn explain(&self, transits: &[Transit]) -> String {
        let cause = self.certain_cause(transits).or_else(|| self.cause(transits, Truth::Maybe));
        cause.unwrap_or_else(|| {
            let unread = self.unreadable.first().map(|command| format!(", but meshd could not run {command}"));
            format!(
                "no blocking firewall chain was found{}; check `ip rule`, tc filters, forwarding sysctls and whether the conntrack table is full",
                unread.unwrap_or_default()
            )
        })
    }

    /// Names the chains that drop one of these packets whatever their unknown matches yield.
    pub(super) fn certain_cause(&self, transits: &[Transit]) -> Option<String> {
        self.cause(transits, Truth::Yes)
    }

    /// Names a chain that certainly drops the packet, without suggesting a command.
    pub(super) fn dropping_chain(&self, transit: &Transit) -> Option<String> {
        self.tables.iter().find_map(|table| {
            let chain = table.chains.keys().find(|chain| table.drops(chain, transit) == Truth::Yes)?;
            Some(format!("chain {} of {table}", chain.escape_debug()))
        })
    }

    fn cause(&self, transits: &[Transit], certainty: Truth) -> Option<String> {
        let (mut chains, mut commands) = (Vec::new(), Vec::new());
        for table in &self.tables {
            for chain in table.chains.keys() {
                let dropped: Vec<_> =
                    transits.iter().filter(|transit| table.drops(chain, transit) == certainty).collect();
                if !dropped.is_empty() {
                    chains.push(format!("chain {} of {table}", chain.escape_debug()));
                    commands.extend(remedy::commands(table, chain, &dropped));
                }
            }
        }
        let verb = if certainty == Truth::Yes { "dropped" } else { "possibly dropped" };
        let remedy = match commands.is_empty() {
            true => "add a rule there that accepts this traffic".to_owned(),
            false => format!("to allow it, run `{}`", commands.join(" && ")),
        };
        (!chains.is_empty()).then(|| format!("{verb} by {}; {remedy}", chains.join(" and ")))
    }
}

fn run(command: &[&str]) -> io::Result<String> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let output = subprocess::run(meshwork_sys::nft::tool(program).args(arguments), b"", LISTING_LIMITS)?;
    if !output.status.success() {
        return Err(io::Error::other(output.status.to_string()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// For fuzzing and tests: explains the loss of a TCP SYN from a pod to the tunnel, given a table listing in either format.
#[must_use]
pub fn explain_firewall_listing(listing: &str) -> String {
    let mut tables = nftables::foreign_tables(listing);
    tables.truncate(1);
    tables.iter_mut().for_each(|table| nftables::parse(listing, table));
    let mut legacy = Table::new(Backend::IptablesLegacy, Family::Ip, "filter");
    iptables::parse(listing, &mut legacy);
    tables.push(legacy);
    let (source, destination) = (([10, 32, 0, 2], 40_000).into(), ([10, 40, 0, 2], 80).into());
    let packet = Packet { protocol: Protocol::Tcp, phase: Phase::Request, source, destination };
    let transit = Transit { hook: Hook::Forward, from: Interface::Pod, to: Interface::Tunnel, packet };
    std::hint::black_box((Culprit::among(&tables, &transit), traced::find_rule(listing, 1)));
    Firewall { tables, unreadable: Vec::new() }.explain(&[transit])
}

#[cfg(test)]
mod tests;
