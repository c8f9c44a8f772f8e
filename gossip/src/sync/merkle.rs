//! A 16-ary Merkle trie over peer IDs that indexes and hashes the member table (R. Merkle, 1987).
//!
//! IDs are already hashes, so their hexadecimal digits form the path. An empty subtree hashes to zero, a single leaf to
//! the leaf's hash, and any other subtree to the hash of its 16 children. A prefix's hash therefore depends only on the
//! leaves under it, not on other leaves or insertion order. Leaves that hash to [`EMPTY_SUBTREE`] are indexed but not
//! hashed. Updates mark their path stale, and hashes are recomputed lazily.

use meshwork_wire::PeerId;

use crate::hash::{ShortHash, sha256, short_hash};
use crate::membership::grow_slowly;

/// The hash of an empty subtree.
pub(crate) const EMPTY_SUBTREE: ShortHash = [0; 16];

/// Domain separation label that distinguishes inner nodes from leaves (RFC 9162, section 2.1).
const INNER: &[u8] = b"meshwork node v1";

/// Hexadecimal digits in an ID.
pub(crate) const DEPTH: usize = 32;

/// Tags a child as a leaf. Zero means no child, because the root is never one.
const LEAF: u32 = 1 << 31;

/// Provides each leaf's ID and hash.
pub(crate) trait Leaves {
    fn id(&self, leaf: u32) -> PeerId;
    fn hash(&self, leaf: u32) -> ShortHash;
}

/// A subtree's hash and leaf count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubtreeHash {
    pub(crate) hash: ShortHash,
    pub(crate) count: u32,
}

impl SubtreeHash {
    const NONE: Self = Self { hash: EMPTY_SUBTREE, count: 0 };
}

#[derive(Debug)]
struct Node {
    children: [u32; 16],
    subtree: SubtreeHash,
    stale: bool,
}

impl Node {
    const fn new() -> Self {
        Self { children: [0; 16], subtree: SubtreeHash::NONE, stale: false }
    }
}

/// The inner nodes. Leaves are stored externally, behind [`Leaves`].
#[derive(Debug)]
pub(crate) struct Trie {
    nodes: Vec<Node>,
}

/// Returns an ID's hexadecimal digit at `level`.
pub(crate) fn digit(id: PeerId, level: usize) -> u8 {
    let byte = id.0.get(level / 2).copied().unwrap_or_default();
    if level.is_multiple_of(2) { byte >> 4 } else { byte & 0xf }
}

fn starts_with(id: PeerId, path: &[u8]) -> bool {
    path.iter().enumerate().all(|(level, wanted)| digit(id, level) == *wanted)
}

/// The result of a descent.
enum End {
    Nothing,
    Leaf(u32),
    Inner(usize),
}

impl Trie {
    pub(crate) fn new() -> Self {
        Self { nodes: vec![Node::new()] }
    }

    fn child(&self, node: usize, digit: u8) -> End {
        match self.nodes.get(node).and_then(|node| node.children.get(usize::from(digit))) {
            None | Some(0) => End::Nothing,
            Some(child) if child & LEAF != 0 => End::Leaf(child & !LEAF),
            Some(child) => End::Inner(*child as usize),
        }
    }

    fn set_child(&mut self, node: usize, digit: u8, child: u32) {
        if let Some(place) = self.nodes.get_mut(node).and_then(|node| node.children.get_mut(usize::from(digit))) {
            *place = child;
        }
    }

    pub(crate) fn find(&self, id: PeerId, leaves: &impl Leaves) -> Option<u32> {
        let mut node = 0;
        for level in 0..DEPTH {
            match self.child(node, digit(id, level)) {
                End::Nothing => return None,
                End::Leaf(leaf) => return (leaves.id(leaf) == id).then_some(leaf),
                End::Inner(next) => node = next,
            }
        }
        None
    }

    /// Inserts a leaf. Its ID must not be present yet.
    pub(crate) fn insert(&mut self, leaf: u32, leaves: &impl Leaves) {
        let id = leaves.id(leaf);
        let mut node = 0;
        for level in 0..DEPTH {
            self.make_stale(node);
            match self.child(node, digit(id, level)) {
                End::Inner(next) => node = next,
                End::Nothing => return self.set_child(node, digit(id, level), LEAF | leaf),
                End::Leaf(other) => {
                    // Split the leaf. The IDs differ, so some deeper level separates them.
                    let below = self.nodes.len();
                    grow_slowly(&mut self.nodes);
                    self.nodes.push(Node::new());
                    self.set_child(below, digit(leaves.id(other), level + 1), LEAF | other);
                    self.set_child(node, digit(id, level), u32::try_from(below).unwrap_or(0));
                    node = below;
                }
            }
        }
    }

    /// Removes a leaf that is present and hashes to [`EMPTY_SUBTREE`], so that no hash changes.
    pub(crate) fn remove(&mut self, id: PeerId) {
        let mut node = 0;
        for level in 0..DEPTH {
            match self.child(node, digit(id, level)) {
                End::Inner(next) => node = next,
                _ => return self.set_child(node, digit(id, level), 0),
            }
        }
    }

    fn make_stale(&mut self, node: usize) {
        if let Some(node) = self.nodes.get_mut(node) {
            node.stale = true;
        }
    }

    /// Invalidates the cached hashes above a leaf.
    pub(crate) fn touch(&mut self, id: PeerId) {
        let mut node = 0;
        for level in 0..DEPTH {
            self.make_stale(node);
            match self.child(node, digit(id, level)) {
                End::Inner(next) => node = next,
                _ => return,
            }
        }
    }

    /// Returns the root hash.
    pub(crate) fn root(&mut self, leaves: &impl Leaves) -> ShortHash {
        self.subtree(0, leaves).hash
    }

    fn subtree(&mut self, node: usize, leaves: &impl Leaves) -> SubtreeHash {
        if let Some(fresh) = self.nodes.get(node).filter(|node| !node.stale) {
            return fresh.subtree;
        }
        let hashes = self.children(node, leaves);
        let count = hashes.iter().map(|subtree| subtree.count).sum();
        let hash = match hashes.iter().find(|subtree| subtree.count > 0) {
            None => EMPTY_SUBTREE,
            Some(only) if count == 1 => only.hash,
            Some(_) => short_hash(&sha256(&[INNER, hashes.map(|subtree| subtree.hash).as_flattened()])),
        };
        let subtree = SubtreeHash { hash, count };
        if let Some(node) = self.nodes.get_mut(node) {
            (node.subtree, node.stale) = (subtree, false);
        }
        subtree
    }

    fn children(&mut self, node: usize, leaves: &impl Leaves) -> [SubtreeHash; 16] {
        let mut digit = 0;
        [(); 16].map(|()| {
            let child = self.child(node, digit);
            digit += 1;
            match child {
                End::Nothing => SubtreeHash::NONE,
                End::Leaf(leaf) => leaf_hash(leaves.hash(leaf)),
                End::Inner(child) => self.subtree(child, leaves),
            }
        })
    }

    fn descend(&self, path: &[u8]) -> End {
        let mut node = 0;
        for digit in path {
            match self.child(node, *digit) {
                End::Inner(next) => node = next,
                end => return end,
            }
        }
        End::Inner(node)
    }

    /// Returns the hashes of the 16 subtrees below `path`.
    pub(crate) fn hashes_below(&mut self, path: &[u8], leaves: &impl Leaves) -> [SubtreeHash; 16] {
        match self.descend(path) {
            End::Nothing => [SubtreeHash::NONE; 16],
            End::Inner(node) => self.children(node, leaves),
            End::Leaf(leaf) => {
                let mut hashes = [SubtreeHash::NONE; 16];
                let id = leaves.id(leaf);
                if let Some(subtree) =
                    hashes.get_mut(usize::from(digit(id, path.len()))).filter(|_| starts_with(id, path))
                {
                    *subtree = leaf_hash(leaves.hash(leaf));
                }
                hashes
            }
        }
    }

    /// Returns the leaves below `path`, in ID order.
    pub(crate) fn below(&self, path: &[u8], leaves: &impl Leaves) -> Vec<u32> {
        let mut found = Vec::new();
        match self.descend(path) {
            End::Nothing => {}
            End::Inner(node) => self.collect(node, &mut found),
            End::Leaf(leaf) => found.extend(starts_with(leaves.id(leaf), path).then_some(leaf)),
        }
        found
    }

    fn collect(&self, node: usize, found: &mut Vec<u32>) {
        for digit in 0..16 {
            match self.child(node, digit) {
                End::Nothing => {}
                End::Leaf(leaf) => found.push(leaf),
                End::Inner(child) => self.collect(child, found),
            }
        }
    }
}

fn leaf_hash(hash: ShortHash) -> SubtreeHash {
    if hash == EMPTY_SUBTREE { SubtreeHash::NONE } else { SubtreeHash { hash, count: 1 } }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    struct Model(Vec<(PeerId, ShortHash)>);

    impl Leaves for Model {
        fn id(&self, leaf: u32) -> PeerId {
            self.0[leaf as usize].0
        }

        fn hash(&self, leaf: u32) -> ShortHash {
            self.0[leaf as usize].1
        }
    }

    /// Generates IDs with long common prefixes.
    fn id(number: u16) -> PeerId {
        let mut id = [0; 16];
        [id[0], id[9], id[15]] = [(number % 3) as u8, (number / 3 % 5) as u8, (number / 15) as u8];
        PeerId(id)
    }

    fn grown(numbers: &[u16]) -> (Trie, Model) {
        let (mut trie, mut model) = (Trie::new(), Model(Vec::new()));
        for number in numbers {
            if trie.find(id(*number), &model).is_none() {
                model.0.push((id(*number), [1; 16]));
                trie.insert(model.0.len() as u32 - 1, &model);
            }
        }
        (trie, model)
    }

    proptest! {
        #[test]
        fn root_is_independent_of_insertion_order(mut numbers in proptest::collection::vec(0u16..200, 1..60)) {
            let (mut trie, model) = grown(&numbers);
            for number in 0..200 {
                prop_assert_eq!(trie.find(id(number), &model).is_some(), numbers.contains(&number));
            }
            numbers.reverse();
            let (mut other, mut changed) = grown(&numbers);
            prop_assert_eq!(other.root(&changed), trie.root(&model));
            changed.0[0].1 = [2; 16];
            other.touch(changed.0[0].0);
            prop_assert_ne!(other.root(&changed), trie.root(&model));
        }

        #[test]
        fn an_empty_leaf_does_not_affect_the_root(numbers in proptest::collection::vec(0u16..200, 2..60)) {
            let (mut all, mut model) = grown(&numbers);
            model.0.last_mut().expect("one at least").1 = EMPTY_SUBTREE;
            all.touch(model.0.last().expect("one at least").0);
            let kept: Vec<u16> = numbers.iter().copied().filter(|number| id(*number) != model.0.last().expect("one").0).collect();
            let (mut fewer, rest) = grown(&kept);
            prop_assert_eq!(all.root(&model), fewer.root(&rest));
        }

        #[test]
        fn subtree_counts_match_their_leaves(numbers in proptest::collection::vec(0u16..200, 1..60), level in 0usize..32) {
            let (mut trie, model) = grown(&numbers);
            let path: Vec<u8> = (0..level).map(|level| digit(id(numbers[0]), level)).collect();
            let below = trie.below(&path, &model);
            prop_assert!(below.iter().all(|leaf| starts_with(model.id(*leaf), &path)));
            prop_assert!(below.iter().any(|leaf| model.id(*leaf) == id(numbers[0])));
            let counted: u32 = trie.hashes_below(&path, &model).iter().map(|subtree| subtree.count).sum();
            prop_assert_eq!(counted as usize, below.len());
        }
    }
}
