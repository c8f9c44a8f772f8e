//! `meshctl peer map`: draws the mesh as SVG.
//!
//! The map shows clusters, nodes, all control links, and this node's data paths.

mod layout;
mod svg;

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use meshwork_api::client::Client;
use meshwork_api::model::{MeshLinks, Paths, Peers};
use serde::Serialize;

use crate::cli::Global;
use crate::output::print;

/// The data to draw.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Map {
    peers: Peers,
    links: MeshLinks,
    paths: Paths,
}

/// Writes the map to a file or to standard output.
pub(crate) fn map(global: &Global, client: &Client, file: Option<&Path>) -> anyhow::Result<bool> {
    let map = Map { peers: client.get("/v1/peers")?, links: client.get("/v1/links")?, paths: client.get("/v1/paths")? };
    match file {
        Some(file) => fs::write(file, svg::draw(&map)).with_context(|| format!("cannot write {}", file.display()))?,
        None => print(global.output, &map, |map, _| svg::draw(map))?,
    }
    Ok(true)
}
