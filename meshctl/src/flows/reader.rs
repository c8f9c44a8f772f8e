//! Reads one node's flows, page by page.

use std::time::Duration;

use meshwork_api::client::{Client, ClientError};
use meshwork_api::flows::{FlowPage, FlowQuery};

use super::nodes::Node;

/// A node refreshes its flows about once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Stays below the 50 requests a second that a node accepts from one peer.
const PAGE_INTERVAL: Duration = Duration::from_millis(25);

const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The error code of a daemon that lacks a route.
const UNKNOWN_ROUTE: &str = "unknown_noun";

/// The result of one request.
pub(super) struct Batch {
    /// Index of the node.
    pub(super) node: usize,
    /// A page has only the warnings that the previous page did not have.
    pub(super) result: Result<FlowPage, Failure>,
}

/// Why a node could not be read.
pub(super) struct Failure(pub(super) ClientError);

impl Failure {
    fn code(&self) -> &str {
        match &self.0 {
            ClientError::Api { error, .. } => &error.code,
            _ => "",
        }
    }

    fn is_permanent(&self) -> bool {
        [UNKNOWN_ROUTE, "forbidden", "peer_too_old", "unknown_peer", "ambiguous_peer"].contains(&self.code())
    }

    pub(super) fn message(&self) -> String {
        match &self.0 {
            _ if self.code() == UNKNOWN_ROUTE => "the local meshd does not support flows; upgrade it".to_owned(),
            ClientError::Api { error, .. } if error.hint.is_empty() => error.message.clone(),
            ClientError::Api { error, .. } => format!("{}; {}", error.message, error.hint),
            other => other.to_string(),
        }
    }

    /// Keeps the type of an unreachable daemon, which decides the exit code.
    pub(super) fn into_error(self) -> anyhow::Error {
        match self.0 {
            ClientError::Api { .. } => anyhow::anyhow!("cannot read flows: {}", self.message()),
            other => other.into(),
        }
    }
}

pub(super) struct Reader {
    client: Client,
    node: usize,
    query: FlowQuery,
    warnings: Vec<String>,
}

impl Reader {
    pub(super) fn new(client: &Client, index: usize, node: &Node, query: &FlowQuery) -> Self {
        let query = FlowQuery { node: node.address.clone(), ..query.clone() };
        Self { client: client.clone(), node: index, query, warnings: Vec::new() }
    }

    /// Requests the next page. Also returns the pause before the one after it, if there is one.
    pub(super) fn step(&mut self) -> (Batch, Option<Duration>) {
        let result = self.client.post("/v1/flows", &self.query).map(|page| self.advance(page)).map_err(Failure);
        let pause = match &result {
            Ok(page) if page.more => Some(PAGE_INTERVAL),
            Ok(_) => self.query.follow.then_some(POLL_INTERVAL),
            Err(failure) => (self.query.follow && !failure.is_permanent()).then_some(RETRY_INTERVAL),
        };
        (Batch { node: self.node, result }, pause)
    }

    fn advance(&mut self, mut page: FlowPage) -> FlowPage {
        let known = std::mem::replace(&mut self.warnings, page.warnings.clone());
        page.warnings.retain(|warning| !known.contains(warning));
        if self.query.cursor.replace(page.cursor).is_some_and(|previous| previous.session != page.cursor.session) {
            page.warnings.push("collection restarted, so flows may be missing or repeated".to_owned());
        }
        page
    }
}
