//! Human-readable output: functions from API types to text.
//!
//! Columns and labels follow `weave status`. Control characters in text from other nodes are replaced.

mod bgp;
mod check;
mod clusters;
mod dns;
pub(crate) mod events;
mod floating;
pub(crate) mod flows;
mod ipam;
mod links;
mod multicast;
mod netcheck;
mod peers;
mod policy;
mod pools;
mod routes;
mod services;
mod status;
mod tokens;
mod trace;
mod trust;

use std::collections::BTreeMap;
use std::net::IpAddr;

pub(crate) use bgp::bgp;
pub(crate) use check::{findings, installation, reclaimed};
pub(crate) use clusters::{clusters, revocation};
use comfy_table::{Table, presets};
pub(crate) use dns::{answers, records};
pub(crate) use floating::floating;
pub(crate) use ipam::{drained, ipam, pods};
pub(crate) use links::{connections, paths, route};
use meshwork_wire::PeerId;
pub(crate) use multicast::multicast;
pub(crate) use netcheck::netcheck;
pub(crate) use peers::{peers, removed};
pub(crate) use policy::policies;
pub(crate) use pools::pools;
pub(crate) use routes::routes;
pub(crate) use services::services;
pub(crate) use status::status;
pub(crate) use tokens::tokens;
pub(crate) use trace::trace;
pub(crate) use trust::trust;

use crate::style;
use crate::units::sanitize;

/// Level of detail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Width {
    /// Fits a terminal.
    Normal,
    /// All columns and full IDs.
    Wide,
}

/// Aligns `rows` under `header`, two spaces apart, and colours the `STATE` or `RESULT` column.
pub(crate) fn columns<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    columns_for(Width::Wide, header, &[], rows)
}

/// Like [`columns`], but shows the columns named in `wide_only` only with `-o wide`.
fn columns_for<const N: usize>(
    width: Width,
    header: [&str; N],
    wide_only: &[&str],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let shown = || (0..N).filter(|&column| width == Width::Wide || !wide_only.contains(&header[column]));
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(shown().map(|column| header[column]));
    let state_column = header.iter().position(|name| ["STATE", "RESULT"].contains(name));
    let mut states = Vec::new();
    for row in rows {
        states.push(state_column.map(|column| row[column].clone()));
        let cells = shown().map(|column| &row[column]);
        table.add_row(cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { sanitize(cell) }));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    // Colour is added after the layout, which would count escape sequences as text.
    let mut lines = table.lines();
    let mut text = style::heading(lines.next().unwrap_or_default().trim_end()) + "\n";
    for (line, state) in lines.zip(states) {
        let paint =
            |cell: &str| if Some(cell.trim()) == state.as_deref() { style::state(cell) } else { cell.to_owned() };
        text += &(line.trim_end().split("  ").map(paint).collect::<Vec<_>>().join("  ") + "\n");
    }
    text
}

/// One titled table per cluster, or an untitled one if there is only one cluster.
fn by_cluster<T>(items: &[T], cluster: impl Fn(&T) -> &str, table: impl Fn(&[&T]) -> String) -> String {
    let mut clusters = BTreeMap::<&str, Vec<&T>>::new();
    for item in items {
        clusters.entry(cluster(item)).or_default().push(item);
    }
    if clusters.len() < 2 {
        return table(&items.iter().collect::<Vec<_>>());
    }
    let tables = clusters.into_iter().map(|(name, items)| format!("cluster {}\n{}", sanitize(name), table(&items)));
    tables.collect::<Vec<_>>().join("\n")
}

/// `a1b2c3d4(node-1)`, as in `weave status`. Wide output has the full ID.
pub(crate) fn peer(width: Width, id: &PeerId, nickname: &str) -> String {
    let id = if width == Width::Wide { id.to_string() } else { id.short() };
    if nickname.is_empty() { id } else { format!("{id}({nickname})") }
}

/// Space-separated addresses, as printed by `weave attach`.
pub(crate) fn addresses(addresses: &[IpAddr]) -> String {
    let words: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    if words.is_empty() { String::new() } else { format!("{}\n", words.join(" ")) }
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// The JSON spelling of an enum variant.
pub(crate) fn variant_name(value: &impl serde::Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(variant_name)) => variant_name,
        _ => String::new(),
    }
}

#[cfg(test)]
pub(crate) mod samples;
