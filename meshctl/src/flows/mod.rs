//! `meshctl flows`: lists or follows the connections that one or more nodes observe.

mod arguments;
mod fan_out;
mod listing;
pub(crate) mod map;
mod merge;
mod nodes;
mod reader;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Instant;
use std::{io, process, thread};

use jiff::tz::TimeZone;
use meshwork_api::client::Client;
use meshwork_api::flows::{Flow, FlowFilter, FlowQuery, Losses};
use serde::Serialize;

pub(crate) use self::arguments::FlowsArguments;
use self::listing::Listing;
pub(crate) use self::merge::ObservedFlow;
use self::nodes::{Node, Selection};
use self::reader::{Batch, Failure, Reader};
use crate::cli::{Format, Global};
use crate::output::{stream_item, text_to_stdout, to_stdout};
use crate::table::Width;
use crate::table::flows::Layout;
use crate::units::{count, sanitize};

/// One line of JSON output.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Line<'a> {
    Flow(&'a ObservedFlow),
    Loss { node: &'a str, lost: Losses },
    Warning { node: &'a str, message: &'a str },
    Error { node: &'a str, message: &'a str },
}

/// Returns false if a node could not be read.
pub(crate) fn run(global: &Global, client: &Client, arguments: &FlowsArguments) -> anyhow::Result<bool> {
    if arguments.service_map {
        return text_to_stdout(&map::take(client)?).map(|()| true);
    }
    if arguments.until_eof {
        thread::Builder::new().spawn(|| {
            // An error also means that the other end is gone.
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            process::exit(0)
        })?;
    }
    let started = Instant::now();
    let Selection { nodes, cluster } = nodes::select(client, &arguments.nodes, arguments.all)?;
    let width = if global.output == Format::Wide { Width::Wide } else { Width::Normal };
    let output = Output { format: global.output, layout: Layout { width, cluster, zone: TimeZone::system() } };
    if arguments.follow {
        follow(client, &nodes, arguments.filter(), global.stream_deadline(), &output)
    } else {
        list(client, &nodes, &arguments.filter(), started + global.timeout(), &output)
    }
}

fn read(
    client: &Client,
    nodes: &[Node],
    query: &FlowQuery,
    deadline: Option<Instant>,
) -> io::Result<fan_out::Results<Batch>> {
    let readers = nodes.iter().enumerate().map(|(index, node)| Reader::new(client, index, node, query));
    fan_out::start(readers.collect(), deadline, Reader::step)
}

fn list(
    client: &Client,
    nodes: &[Node],
    filter: &FlowFilter,
    deadline: Instant,
    output: &Output,
) -> anyhow::Result<bool> {
    let query = FlowQuery { filter: filter.clone(), for_merge: true, ..FlowQuery::default() };
    let mut unfinished: BTreeMap<usize, Option<Failure>> = (0..nodes.len()).map(|index| (index, None)).collect();
    let (mut listing, mut losses, mut warnings) =
        (Listing::default(), vec![Losses::default(); nodes.len()], Vec::new());
    for Batch { node, result } in read(client, nodes, &query, Some(deadline))? {
        match result {
            Err(failure) if nodes.len() == 1 => return Err(failure.into_error()),
            Err(failure) => drop(unfinished.insert(node, Some(failure))),
            Ok(page) => {
                losses[node].add(page.lost);
                listing.add(node, page.flows.into_iter().map(|flow| observed(&nodes[node], flow)));
                warnings.extend(page.warnings.into_iter().map(|warning| (node, warning)));
                if !page.more {
                    unfinished.remove(&node);
                }
            }
        }
    }
    warnings.extend(listing.warnings());
    output.table(&listing.finish(filter))?;
    let losses = nodes.iter().zip(losses).filter(|(_, lost)| !lost.is_empty());
    let failures = unfinished.iter().map(|(node, failure)| {
        let late = || "timed out before all flows were read; add filters or raise --timeout".to_owned();
        (&nodes[*node].name, failure.as_ref().map_or_else(late, Failure::message))
    });
    let failures: Vec<_> = failures.collect();
    let lines = (losses.map(|(node, lost)| Line::Loss { node: &node.name, lost }))
        .chain(warnings.iter().map(|(node, message)| Line::Warning { node: &nodes[*node].name, message }))
        .chain(failures.iter().map(|(node, message)| Line::Error { node, message }));
    output.lines(lines).map(|_| failures.is_empty())
}

fn follow(
    client: &Client,
    nodes: &[Node],
    filter: FlowFilter,
    deadline: Option<Instant>,
    output: &Output,
) -> anyhow::Result<bool> {
    let query = FlowQuery { follow: true, filter, ..FlowQuery::default() };
    // A node's failure is printed once, not on each retry.
    let (mut failures, mut has_answered) = (BTreeMap::new(), vec![false; nodes.len()]);
    let mut is_complete = true;
    for Batch { node: index, result } in read(client, nodes, &query, deadline)? {
        let node = &nodes[index];
        if !has_answered.contains(&true) {
            match result {
                Err(failure) if nodes.len() == 1 => return Err(failure.into_error()),
                _ => output.header()?,
            }
        }
        has_answered[index] = true;
        let printed = match result {
            Ok(page) => {
                failures.remove(&index);
                let flows: Vec<_> = page.flows.into_iter().map(|flow| observed(node, flow)).collect();
                let loss = (!page.lost.is_empty()).then_some(Line::Loss { node: &node.name, lost: page.lost });
                let warnings = page.warnings.iter().map(|message| Line::Warning { node: &node.name, message });
                output.lines(warnings.chain(loss).chain(flows.iter().map(Line::Flow)))?
            }
            Err(failure) => {
                let message = failure.message();
                let is_new = failures.insert(index, message.clone()).as_ref() != Some(&message);
                is_complete = false;
                output.lines(is_new.then_some(Line::Error { node: &node.name, message: &message }))?
            }
        };
        if printed.is_break() {
            return Ok(is_complete);
        }
    }
    let silent = nodes.iter().zip(&has_answered).filter(|(_, has_answered)| !**has_answered);
    let message = "no response before --timeout; see `meshctl peer list`";
    let printed = output.lines(silent.map(|(node, _)| Line::Error { node: &node.name, message }));
    printed.map(|_| is_complete && !has_answered.contains(&false))
}

fn observed(node: &Node, flow: Flow) -> ObservedFlow {
    ObservedFlow { nodes: vec![node.name.clone()], flow }
}

/// Describes losses that are not empty.
fn describe(lost: Losses) -> String {
    let kinds = [
        (lost.flows, "flow", "table full"),
        (lost.events, "end-of-connection event", "kernel queue full"),
        (lost.dropped_packets, "dropped packet", "log rate limit"),
    ];
    let kinds = kinds.into_iter().filter(|(number, ..)| *number > 0);
    let parts: Vec<_> =
        kinds.map(|(number, noun, cause)| format!("{} ({cause})", count(number as usize, noun))).collect();
    format!("not shown: {}", parts.join(", "))
}

/// Prints flows to standard output. Beside a table, losses and problems go to standard error.
struct Output {
    format: Format,
    layout: Layout,
}

impl Output {
    fn is_table(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    fn header(&self) -> anyhow::Result<()> {
        if self.is_table() { text_to_stdout(&self.layout.header()) } else { Ok(()) }
    }

    fn table(&self, flows: &[ObservedFlow]) -> anyhow::Result<()> {
        if self.is_table() {
            text_to_stdout(&self.layout.table(flows))
        } else {
            self.lines(flows.iter().map(Line::Flow)).map(drop)
        }
    }

    fn lines<'a>(&self, lines: impl IntoIterator<Item = Line<'a>>) -> anyhow::Result<ControlFlow<()>> {
        let mut text = String::new();
        for line in lines {
            text += &stream_item(self.format, &line, |line, _| self.row(line))?;
        }
        to_stdout(&text)
    }

    fn row(&self, line: &Line<'_>) -> String {
        let notice = match line {
            Line::Flow(flow) => return self.layout.row(flow),
            Line::Loss { node, lost } => format!("{node}: {}", describe(*lost)),
            Line::Warning { node, message } => format!("{node}: {message}"),
            Line::Error { node, message } => format!("cannot read {node}: {message}"),
        };
        eprintln!("{}", sanitize(&notice));
        String::new()
    }
}
