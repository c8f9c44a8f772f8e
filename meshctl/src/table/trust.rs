//! `meshctl trust status`.

use meshwork_api::trust::{NodeTrust, TrustReport};

use super::{Width, columns, peer, variant_name};
use crate::units::sanitize;

pub(crate) fn trust(report: &TrustReport, width: Width) -> String {
    let name = |node: &NodeTrust| peer(width, &node.peer.id, &node.peer.nickname);
    let problems = report
        .nodes
        .iter()
        .flat_map(|node| node.problems.iter().map(move |it| format!("Problem: {}: {it}", name(node))));
    let notes = problems.chain(report.warnings.iter().map(|warning| format!("Warning: {warning}")));
    let notes = String::from_iter(notes.map(|line| sanitize(&line) + "\n"));
    let Some((root, edge_range)) = report.root.as_ref().zip(report.edge_range) else {
        return format!(
            "This node has no root, so it treats the mesh as open. `meshctl trust enable` locks an open mesh.\n{notes}"
        );
    };
    let administrators = report
        .administrators
        .iter()
        .map(|it| peer(width, &it.id, if it.nickname.is_empty() { "key" } else { &it.nickname }));
    let rows = report.nodes.iter().map(|node| {
        let state = match &node.root {
            _ if !node.alive => "offline",
            None => "none",
            Some(own) if own != root => own,
            Some(_) if node.current => "current",
            Some(_) => "syncing",
        };
        let claims = node.claims.as_ref().map_or("none".to_owned(), ToString::to_string);
        [name(node), state.to_owned(), node.signer.map(|id| id.short()).unwrap_or_default(), claims]
    });
    format!(
        "Mode:           {}\nRoot:           {root}\nAdministrators: {}\nEdge range:     {edge_range}\nRevoked:        {}\n\n{}{notes}",
        variant_name(&report.mode),
        sanitize(&Vec::from_iter(administrators).join(", ")),
        report.revoked,
        columns(["NODE", "ROOT", "SIGNER", "CERTIFICATE"], rows)
    )
}
