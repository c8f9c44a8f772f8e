//! What the containers of the chart may do on their node and on the API server.

mod admission;
mod containers;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");
