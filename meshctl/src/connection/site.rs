//! Access to one mesh, through the local socket or through `kubectl exec`.

use std::io::{self, Read};
use std::time::Duration;

use anyhow::Context;
use meshwork_api::client::{Client, ClientError};
use meshwork_api::connection::{ConnectRequest, Offer, Profile};
use meshwork_api::credentials::TokenRequest;
use meshwork_api::model::Peer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::membership::addresses;
use crate::output::text_to_stdout;

/// Covers the daemon's attempts at all addresses of a token.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) const MAX_CALL_BYTES: usize = 1 << 20;

/// A request to a node. The plugin sends it as JSON on standard input, which keeps secrets out of the API server's audit log.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Call {
    Status,
    Profile,
    Offer(TokenRequest),
    Inspect(Offer),
    Connect(Box<ConnectRequest>),
    Disconnect { name: String, release: bool },
}

/// A change to a cluster's DNS server.
pub(crate) struct DnsChange<'a> {
    pub(crate) description: String,
    pub(crate) apply: Box<dyn FnOnce() -> anyhow::Result<()> + 'a>,
}

pub(crate) trait Site {
    fn label(&self) -> String;

    fn send(&self, call: Call) -> anyhow::Result<Value>;

    /// What it takes to make the cluster's DNS server forward the mesh's zones, or to undo that.
    fn dns_change(&self, _forwards: bool) -> anyhow::Result<Option<DnsChange<'_>>> {
        Ok(None)
    }
}

impl dyn Site + '_ {
    pub(crate) fn call<A: DeserializeOwned>(&self, call: Call) -> anyhow::Result<A> {
        serde_json::from_value(self.send(call)?)
            .context("cannot read the node's response; use the same version on both")
    }
}

impl Site for Client {
    fn label(&self) -> String {
        "this mesh".to_owned()
    }

    fn send(&self, call: Call) -> anyhow::Result<Value> {
        let patient = self.clone().with_timeout(CALL_TIMEOUT);
        Ok(match call {
            Call::Status => self.get("/v1/status")?,
            Call::Profile => {
                let mut profile: Profile = self.get("/v1/clusters/profile").map_err(|error| match error {
                    ClientError::Api { status: 404, .. } => {
                        anyhow::anyhow!("this meshd does not support connections; upgrade it")
                    }
                    error => error.into(),
                })?;
                profile.addresses = addresses::of_mesh(self, &self.get("/v1/status")?)?;
                json!(profile)
            }
            Call::Offer(request) => self.post("/v1/clusters/offer", &request)?,
            Call::Inspect(offer) => patient.post("/v1/clusters/inspect", &offer)?,
            Call::Connect(request) => patient.post("/v1/clusters/connect", &request)?,
            Call::Disconnect { name, release } => {
                self.post("/v1/clusters/disconnect", &json!({ "name": name, "release": release }))?
            }
        })
    }
}

/// Drops the nodes of connected meshes. An older daemon has no profile, and no connections.
pub(crate) fn own_mesh(client: &Client, mut peers: Vec<Peer>) -> Vec<Peer> {
    if peers.windows(2).any(|pair| pair[0].cluster != pair[1].cluster)
        && let Ok(profile) = client.get::<Profile>("/v1/clusters/profile")
    {
        peers.retain(|peer| !profile.connections.iter().any(|it| it.terms.remote.includes(&peer.cluster)));
    }
    peers
}

/// The node's end of a call from the plugin.
pub(crate) fn serve(client: &Client) -> anyhow::Result<()> {
    let call = serde_json::from_reader(io::stdin().take(MAX_CALL_BYTES as u64));
    let call =
        call.ok().context("cannot read the request; this command is for `kubectl meshwork` of the same version")?;
    text_to_stdout(&client.send(call)?.to_string())
}
