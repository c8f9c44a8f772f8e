//! Resolves and prints peer names. A user may give a nickname, an id, an id prefix, a table label such as `4b29029f(h3)`,
//! or the UID of a Kubernetes Node.

use std::collections::BTreeSet;

use meshwork_wire::PeerId;
use meshwork_wire::record::{Ring, WitnessSets};

use super::Mesh;

/// Digits of the short ids that tables print, and the minimum for an id prefix.
const SHORT_ID: usize = 8;

/// Why a name does not identify a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// No peer has the name.
    #[error("unknown peer {0}")]
    Unknown(String),
    /// Several peers have the name.
    #[error("{name} matches several peers: {}", among.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Ambiguous {
        /// The name.
        name: String,
        /// The matching peers.
        among: Vec<PeerId>,
    },
}

pub(super) fn label(peer: PeerId, nickname: &str) -> String {
    if nickname.is_empty() { peer.short() } else { format!("{}({nickname})", peer.short()) }
}

/// Finds a peer other than this node. A removed peer is found only if no other has the name.
pub(crate) fn find_peer(mesh: &Mesh, name: &str) -> Result<PeerId, NameError> {
    find_any(mesh, name).or_else(|error| {
        let NameError::Ambiguous { name, mut among } = error else { return Err(error) };
        among.retain(|peer| mesh.is_active(*peer));
        only_one(&name, among)
    })
}

/// Finds a peer among all that this node knows, including the removed ones.
fn find_any(mesh: &Mesh, name: &str) -> Result<PeerId, NameError> {
    let peers = mesh.gossip().members().map(|member| {
        let names = mesh.record(member.id).map(|record| [&*record.nickname, &*record.node_uid]);
        (member.id, names.unwrap_or_default())
    });
    let remembered = mesh.remembered().iter().map(|(id, known)| (*id, [&*known.nickname, &*known.node_uid]));
    // Connected meshes often use the same host names.
    let (theirs, ours): (Vec<_>, Vec<_>) = peers.chain(remembered).partition(|(id, _)| mesh.is_in_other_mesh(*id));
    let found = match resolve(name, ours) {
        Err(NameError::Unknown(_)) => resolve(name, theirs),
        found => found,
    };
    found.or_else(|error| {
        // Refused peers come last, so that they cannot make the name of an admitted peer ambiguous.
        let refused = mesh.trust().refusals().map(|(peer, refusal)| (*peer, [&*refusal.nickname, ""]));
        // Only the keyring knows a revoked peer after all nodes have restarted, and its revocation may have to be repeated.
        let revoked = mesh.trust().revoked_identities().iter().map(|peer| (*peer, ["", ""]));
        if matches!(error, NameError::Unknown(_)) { resolve(name, refused.chain(revoked)) } else { Err(error) }
    })
}

/// Finds a peer or this node.
pub(crate) fn find_node(mesh: &Mesh, name: &str) -> Result<PeerId, NameError> {
    let own = (mesh.me(), [&*mesh.config().nickname, &*mesh.config().node_uid]);
    resolve(name, [own]).or_else(|_| find_peer(mesh, name))
}

/// A node of another mesh is revoked or removed only by its ID, because a repeated command must not hit a namesake there.
pub(crate) fn unless_namesake(mesh: &Mesh, name: &str, peer: PeerId) -> Result<PeerId, NameError> {
    if mesh.is_in_other_mesh(peer) { find_id(&[peer].into(), name) } else { Ok(peer) }
}

/// Finds one of `ids`, which have no names.
pub(crate) fn find_id(ids: &BTreeSet<PeerId>, name: &str) -> Result<PeerId, NameError> {
    resolve(name, ids.iter().map(|id| (*id, ["", ""])))
}

/// Finds the target of `peer remove`, which may be this node. If a host was rebuilt under the name of a lost one, the
/// unreachable peer is meant until it has been removed.
pub(crate) fn find_removal_target(mesh: &Mesh, name: &str, force: bool) -> Result<PeerId, NameError> {
    find_any(mesh, name).or_else(|error| match error {
        NameError::Unknown(_) => {
            let own = (mesh.me(), [&*mesh.config().nickname, &*mesh.config().node_uid]);
            // A database from an older release has the witnesses' ids, but no names.
            let witnesses = mesh.gossip().entries::<WitnessSets>().flat_map(|(_, (), record)| record.witnesses);
            // After all nodes have restarted, only IPAM may know a peer whose removal is unfinished.
            let owners = mesh.gossip().entries::<Ring>().map(|(.., block)| block.owner);
            let ids = witnesses.chain(owners).chain(mesh.removals().ever_removed());
            resolve(name, ids.map(|id| (id, ["", ""])).chain([own]))
        }
        NameError::Ambiguous { among, .. } => {
            let (removed, others): (Vec<_>, Vec<_>) =
                among.into_iter().partition(|peer| mesh.removals().contains(*peer));
            let unreachable: Vec<PeerId> = others.iter().copied().filter(|peer| !mesh.is_alive(*peer)).collect();
            // Repeating the command succeeds, and concerns the peer that was lost last.
            let latest = removed.into_iter().max_by_key(|peer| mesh.gossip().member(*peer).map(|member| member.since));
            match (&unreachable[..], latest) {
                (&[peer], _) => Ok(peer),
                (_, Some(peer)) if others.is_empty() => Ok(peer),
                // A repeated forced removal must not reach the host that has replaced the peer.
                (&[], Some(peer)) if force => only_one(name, [others, vec![peer]].concat()),
                _ => only_one(name, others),
            }
        }
    })
}

/// Adds nicknames to the peer ids in a message from a component that knows ids only.
pub(crate) fn with_nicknames(mesh: &Mesh, text: &str) -> String {
    replace_ids(text, |id| {
        let lowest = format!("{id:0<32}").parse::<PeerId>().ok()?;
        let remembered = mesh.remembered().range(lowest..).next().map(|(peer, _)| peer);
        let peer = mesh.records().range(lowest..).take(1).map(|(peer, _)| peer).chain(remembered).min()?;
        peer.to_string().starts_with(id).then(|| mesh.label(*peer))
    })
}

/// Replaces full and short ids by their labels. An id that is repeated in a quoted command stays, so that the command can
/// be pasted into a shell.
fn replace_ids(text: &str, label: impl Fn(&str) -> Option<String>) -> String {
    let (mut output, mut in_command) = (String::with_capacity(text.len()), false);
    for piece in text.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric()) {
        let word = piece.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
        let is_id = [SHORT_ID, 32].contains(&word.len()) && word.bytes().all(|digit| digit.is_ascii_hexdigit());
        match is_id.then(|| label(word)).flatten().filter(|label| !(in_command && output.contains(label))) {
            Some(label) => output.extend([label.as_str(), piece.get(word.len()..).unwrap_or_default()]),
            None => output.push_str(piece),
        }
        in_command ^= piece.ends_with('`');
    }
    output
}

/// `peers` have a nickname and a Node UID, each of which may be empty.
fn resolve<'a>(name: &str, peers: impl IntoIterator<Item = (PeerId, [&'a str; 2])>) -> Result<PeerId, NameError> {
    let mut found = BTreeSet::new();
    for (id, names @ [nickname, _]) in peers {
        let digits = id.to_string();
        if digits == name {
            return Ok(id);
        }
        let prefix = name.strip_suffix(&format!("({nickname})")).unwrap_or(name);
        // Peers choose their nicknames, so one that looks like another peer's id is ambiguous.
        if !name.is_empty() && names.contains(&name) || prefix.len() >= SHORT_ID && digits.starts_with(prefix) {
            found.insert(id);
        }
    }
    only_one(name, Vec::from_iter(found))
}

fn only_one(name: &str, among: Vec<PeerId>) -> Result<PeerId, NameError> {
    match among[..] {
        [] => Err(NameError::Unknown(name.to_owned())),
        [id] => Ok(id),
        _ => Err(NameError::Ambiguous { name: name.to_owned(), among }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_a_message_get_nicknames() {
        let named = |text| replace_ids(text, |id| "1a2b3c4d99".starts_with(id).then(|| "1a2b3c4d(h3)".to_owned()));
        assert_eq!(named("1a2b3c4d is down: `rmpeer 1a2b3c4d`"), "1a2b3c4d(h3) is down: `rmpeer 1a2b3c4d`");
        assert_eq!(named("known to 1a2b3c4d, 1a2b3c4e: wait"), "known to 1a2b3c4d(h3), 1a2b3c4e: wait");
        for text in ["", "1a2b", "no id, é", "10.32.0.0/12"] {
            assert_eq!(named(text), text);
        }
    }

    #[test]
    fn a_name_resolves_to_exactly_one_peer() {
        let ids = [[0x11; 16], [0x22; 16], [0x23; 16]].map(PeerId);
        let similar = PeerId([[0x11; 8], [0x99; 8]].concat().try_into().unwrap());
        let all =
            [(ids[0], ["a", "uid-a"]), (ids[1], ["b", ""]), (ids[2], ["b", "uid-b"]), (similar, ["22222222", ""])];
        let named = |name: &str| resolve(name, all);
        for name in ["a", &ids[0].to_string(), "11111111(a)"] {
            assert_eq!(named(name), Ok(ids[0]));
        }
        assert!(named("23232323(a)").is_err());
        assert_eq!(find_id(&ids.into(), "23232323"), Ok(ids[2]));
        assert_eq!(named("23232323"), Ok(ids[2]));
        assert_eq!(named("uid-b"), Ok(ids[2]));
        assert!(matches!(named("22222222"), Err(NameError::Ambiguous { .. })), "a nickname may look like an id");
        assert!(matches!(named("b"), Err(NameError::Ambiguous { among, .. }) if among == ids[1..]));
        assert!(matches!(named("11111111"), Err(NameError::Ambiguous { .. })));
        for unknown in ["c", "2323", ""] {
            assert_eq!(named(unknown), Err(NameError::Unknown(unknown.to_owned())));
        }
    }
}
