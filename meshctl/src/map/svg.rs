//! SVG rendering of the map. Details appear as tooltips.

use meshwork_api::model::{Path, PathKind, Peer, PeerState};
use meshwork_wire::PeerId;

use super::Map;
use super::layout::{Layout, Point};
use crate::units::{percent, round_trip, sanitize};

const STYLE: &str = "text{font:12px sans-serif;text-anchor:middle}.cluster{fill:#f4f6f8;stroke:#c5ccd3}\
    .link{stroke:#c5ccd3;stroke-width:1}.way{fill:none;stroke-width:3;opacity:.8}.direct{stroke:#2b6cb0}.vxlan{stroke:#2f855a}\
    .relay{stroke:#c05621;stroke-dasharray:8 4}.down{stroke:#c53030;stroke-dasharray:2 5}.node{stroke:#2d3748;stroke-width:1.5}\
    .alive{fill:#fff}.suspect{fill:#f6e05e}.dead{fill:#fc8181}.removed{fill:#cbd5e0}.self{stroke-width:4}";
/// Height of each of the legend's two rows.
const LEGEND: f64 = 40.0;
const NODE: f64 = 9.0;

/// Renders the SVG document.
pub(super) fn draw(map: &Map) -> String {
    let layout = Layout::of(&map.peers.peers);
    let (width, height) = (layout.size.max(560.0), layout.size + 2.0 * LEGEND);
    let mut lines = vec![format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width:.0} {height:.0}\" width=\"{width:.0}\" height=\"{height:.0}\">\n\
         <style>{STYLE}</style>"
    )];
    for cluster in &layout.clusters {
        let (x, y) = cluster.center;
        let top = y - cluster.radius + 16.0;
        lines.push(format!("<circle class=\"cluster\" cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"{:.0}\"/>", cluster.radius));
        lines.push(format!("<text x=\"{x:.0}\" y=\"{top:.0}\">{}</text>", escaped(&cluster.name)));
    }
    let name = |id: &PeerId| {
        let known = map.peers.peers.iter().find(|peer| peer.id == *id).map(|peer| peer.nickname.as_str());
        known.filter(|name| !name.is_empty()).map_or_else(|| id.short(), str::to_owned)
    };
    let line = |class: &str, ids: &[PeerId], title: &str| {
        let positions: Option<Vec<Point>> = ids.iter().map(|id| layout.nodes.get(id).copied()).collect();
        let points: Vec<String> = positions?.iter().map(|(x, y)| format!("{x:.0},{y:.0}")).collect();
        let points = points.join(" ");
        Some(format!("<polyline class=\"{class}\" points=\"{points}\"><title>{}</title></polyline>", escaped(title)))
    };
    for link in &map.links.links {
        let [one, other] = &link.ends;
        let time = link.rtt_us.map(|time| format!(", {}", round_trip(time.into()))).unwrap_or_default();
        let title = format!("{} and {}: control link{time}", name(one), name(other));
        lines.extend(line("link", &link.ends, &title));
    }
    if let Some(own) = map.peers.peers.iter().find(|peer| peer.is_self) {
        for path in &map.paths.paths {
            let hops: Vec<PeerId> = [own.id].into_iter().chain(path.via.iter().copied()).chain([path.peer]).collect();
            let title = format!("{} to {}: {}", own.nickname, name(&path.peer), describe(path, &name));
            let class = format!("way {}", class_of(path));
            lines.extend(line(&class, &hops, &title));
        }
    }
    for peer in &map.peers.peers {
        layout.nodes.get(&peer.id).into_iter().for_each(|position| node(&mut lines, peer, *position, &name(&peer.id)));
    }
    legend(&mut lines, layout.size + LEGEND / 2.0);
    lines.join("\n") + "\n</svg>\n"
}

fn class_of(path: &Path) -> &'static str {
    match path.kind {
        _ if !path.up => "down",
        PathKind::Direct => "direct",
        PathKind::Vxlan => "vxlan",
        PathKind::Relay => "relay",
    }
}

/// `relay through node-2, encrypted, 1.2 ms, 3.0% lost: the reason`
fn describe(path: &Path, name: &impl Fn(&PeerId) -> String) -> String {
    let mut label = vec![match path.kind {
        PathKind::Direct => "direct".to_owned(),
        PathKind::Vxlan if path.is_native() => "native".to_owned(),
        PathKind::Vxlan => "VXLAN".to_owned(),
        PathKind::Relay => format!("relay through {}", path.via.iter().map(name).collect::<Vec<_>>().join(" and ")),
    }];
    label.push(if path.encrypted { "encrypted" } else { "unencrypted" }.to_owned());
    label.extend((!path.up).then(|| "down".to_owned()));
    label.extend(path.rtt_us.map(round_trip));
    label.extend(path.loss.filter(|loss| *loss > 0.0).map(|loss| format!("{} lost", percent(loss))));
    format!("{}: {}", label.join(", "), path.reason)
}

fn node(lines: &mut Vec<String>, peer: &Peer, (x, y): Point, name: &str) {
    let state = match peer.state {
        PeerState::Alive => "alive",
        PeerState::Suspect => "suspect",
        PeerState::Dead => "dead",
        PeerState::Removed => "removed",
    };
    let own = if peer.is_self { " self" } else { "" };
    let title = escaped(&format!("{name} ({}): {state}, version {}", peer.id.short(), peer.version));
    let circle = format!("<circle class=\"node {state}{own}\" cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"{NODE:.0}\">");
    lines.push(format!("{circle}<title>{title}</title></circle>"));
    lines.push(format!("<text x=\"{x:.0}\" y=\"{:.0}\">{}</text>", y + NODE + 14.0, escaped(name)));
}

fn legend(lines: &mut Vec<String>, y: f64) {
    let paths = [("direct", "direct"), ("vxlan", "VXLAN"), ("relay", "relayed"), ("down", "down")];
    let nodes =
        [("self", "this node"), ("alive", "alive"), ("suspect", "suspect"), ("dead", "dead"), ("removed", "removed")];
    for ((class, label), position) in nodes.into_iter().zip(0_u8..) {
        let (x, y) = (30.0 + 110.0 * f64::from(position), y + LEGEND);
        lines.push(format!("<circle class=\"node alive {class}\" cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"{NODE:.0}\"/>"));
        lines.push(format!("<text x=\"{:.0}\" y=\"{:.0}\">{label}</text>", x + 47.0, y + 4.0));
    }
    for ((class, label), position) in paths.into_iter().zip(0_u8..) {
        let x = 20.0 + 135.0 * f64::from(position);
        lines.push(format!("<polyline class=\"way {class}\" points=\"{x:.0},{y:.0} {:.0},{y:.0}\"/>", x + 40.0));
        lines.push(format!("<text x=\"{:.0}\" y=\"{:.0}\">{label}</text>", x + 75.0, y + 4.0));
    }
}

/// Escapes untrusted text, such as peers' nicknames, for XML.
fn escaped(text: &str) -> String {
    sanitize(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::{MeshLink, MeshLinks};

    use super::*;
    use crate::table::samples;

    #[test]
    fn the_map_is_well_formed_and_escapes_names() {
        let (mut peers, paths) = (samples::peers(), samples::paths());
        let ends = [peers.peers[0].id, peers.peers[1].id];
        peers.peers[1].nickname = "</text><script>&".to_owned();
        let links = MeshLinks { api: 1, links: vec![MeshLink { ends, rtt_us: Some(300) }] };
        let picture = draw(&Map { peers, links, paths });
        assert!(picture.starts_with("<svg ") && picture.ends_with("</svg>\n"));
        assert!(picture.contains("&lt;/text&gt;&lt;script&gt;&amp;") && !picture.contains("<script"));
        for (opened, closed) in [("<text", "</text>"), ("<title>", "</title>"), ("<svg", "</svg>")] {
            assert_eq!(picture.matches(opened).count(), picture.matches(closed).count(), "{opened}");
        }
        assert!(picture.contains("control link, 0.30 ms"), "{picture}");
    }
}
