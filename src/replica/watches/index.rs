//! An interval tree that finds the key ranges containing a key.
//!
//! It is an AVL tree ordered by the start of the range, in which each node also knows the furthest
//! end in its subtree (Cormen et al., "Introduction to Algorithms", "Interval trees"). Every
//! operation takes logarithmic time, whichever ranges the clients choose.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use kvstore_store::{End, Span};

use super::WatchId;

/// A set of ids for each interval.
///
/// Invariants: no set is empty, and the heights of a node's children differ by at most 1.
#[derive(Default)]
pub(super) struct RangeIndex {
    root: Tree,
}

type Tree = Option<Box<Node>>;

const LEFT: usize = 0;
const RIGHT: usize = 1;

struct Node {
    interval: Span,
    ids: BTreeSet<WatchId>,
    children: [Tree; 2],
    height: u8,
    /// The highest end of any interval in this subtree.
    furthest: End,
}

impl RangeIndex {
    pub(super) fn insert(&mut self, interval: &Span, id: WatchId) {
        edit(&mut self.root, interval, |ids| {
            ids.insert(id);
        });
    }

    pub(super) fn remove(&mut self, interval: &Span, id: &WatchId) {
        edit(&mut self.root, interval, |ids| {
            ids.remove(id);
        });
    }

    /// Removes one interval that contains `key` and returns it with its ids, or `None` if there is
    /// none.
    pub(super) fn take_containing(&mut self, key: &[u8]) -> Option<(Span, BTreeSet<WatchId>)> {
        let mut node = self.root.as_ref()?;
        while !node.interval.contains(key) {
            // If an interval on the left ends after the key and does not contain it, that interval
            // starts after the key, and so does every interval on the right. One path is therefore
            // enough.
            let left = node.children[LEFT].as_ref().filter(|left| left.furthest.is_after(key));
            node = left.or(node.children[RIGHT].as_ref())?;
        }
        let interval = node.interval.clone();
        let mut taken = BTreeSet::new();
        edit(&mut self.root, &interval, |ids| taken = std::mem::take(ids));
        Some((interval, taken))
    }
}

/// Applies `change` to the ids of `interval`, and adds or removes its node as needed. Returns
/// whether the shape of the tree has changed.
fn edit(tree: &mut Tree, interval: &Span, change: impl FnOnce(&mut BTreeSet<WatchId>)) -> bool {
    let Some(node) = tree else {
        let mut ids = BTreeSet::new();
        change(&mut ids);
        if !ids.is_empty() {
            let furthest = interval.end.clone();
            let interval = interval.clone();
            *tree =
                Some(Box::new(Node { interval, ids, children: [None, None], height: 1, furthest }));
        }
        return tree.is_some();
    };
    let is_reshaped = match interval.cmp(&node.interval) {
        Ordering::Less => edit(&mut node.children[LEFT], interval, change),
        Ordering::Greater => edit(&mut node.children[RIGHT], interval, change),
        Ordering::Equal => {
            change(&mut node.ids);
            if !node.ids.is_empty() {
                return false;
            }
            match take_first(&mut node.children[RIGHT]) {
                Some(next) => {
                    node.interval = next.interval;
                    node.ids = next.ids;
                }
                None => *tree = node.children[LEFT].take(),
            }
            true
        }
    };
    if is_reshaped && let Some(node) = tree {
        rebalance(node);
    }
    is_reshaped
}

/// Removes and returns the node with the lowest interval.
fn take_first(tree: &mut Tree) -> Tree {
    let node = tree.as_mut()?;
    if let Some(first) = take_first(&mut node.children[LEFT]) {
        rebalance(node);
        return Some(first);
    }
    let right = node.children[RIGHT].take();
    std::mem::replace(tree, right)
}

fn height(tree: &Tree) -> u8 {
    tree.as_ref().map_or(0, |node| node.height)
}

/// Restores the invariants of a node after the height of one of its children has changed by 1.
fn rebalance(node: &mut Box<Node>) {
    for (side, other) in [(LEFT, RIGHT), (RIGHT, LEFT)] {
        if height(&node.children[side]) > height(&node.children[other]) + 1 {
            if let Some(child) = &mut node.children[side]
                && height(&child.children[other]) > height(&child.children[side])
            {
                rotate(child, other);
            }
            return rotate(node, side);
        }
    }
    summarize(node);
}

/// Makes the child on `side` the root of this subtree.
fn rotate(node: &mut Box<Node>, side: usize) {
    let mut child = node.children[side].take().expect("the higher side has a node");
    node.children[side] = child.children[1 - side].take();
    summarize(node);
    let parent = std::mem::replace(node, child);
    node.children[1 - side] = Some(parent);
    summarize(node);
}

/// Computes a node's `height` and `furthest` from its children.
fn summarize(node: &mut Node) {
    node.height = 1 + height(&node.children[LEFT]).max(height(&node.children[RIGHT]));
    let ends = node.children.iter().flatten().map(|child| &child.furthest);
    let furthest = ends.fold(&node.interval.end, Ord::max);
    if *furthest != node.furthest {
        node.furthest = furthest.clone();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvstore_protocol::client::{KeyRange, RangeEnd};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::replica::ClientConnection;

    fn key(random: &mut StdRng) -> Bytes {
        (0..random.random_range(0..4)).map(|_| random.random_range(0..4u8)).collect()
    }

    /// Asserts that `tree` is balanced, and returns its height.
    fn balanced_height(tree: &Tree) -> u8 {
        let Some(node) = tree else { return 0 };
        let [left, right] = node.children.each_ref().map(balanced_height);
        assert!(left.abs_diff(right) <= 1, "children of heights {left} and {right}");
        1 + left.max(right)
    }

    #[test]
    fn index_finds_the_same_ranges_as_a_linear_search() {
        let mut random = StdRng::seed_from_u64(1);
        let mut index = RangeIndex::default();
        let mut all = Vec::<(WatchId, KeyRange)>::new();
        for request in 0..5_000 {
            let id = (ClientConnection(1), request);
            let end = match random.random_range(0..20) {
                0 => RangeEnd::Unbounded,
                1..10 => RangeEnd::Single,
                _ => RangeEnd::Before(key(&mut random)),
            };
            let keys = KeyRange { start: key(&mut random), end };
            index.insert(&Span::of(&keys), id);
            all.push((id, keys));
            if request % 3 == 0 {
                let (id, keys) = all.remove(random.random_range(0..all.len()));
                index.remove(&Span::of(&keys), &id);
            }
            if request % 10 == 0 {
                let key = key(&mut random);
                let found =
                    std::iter::from_fn(|| index.take_containing(&key)).flat_map(|(_, ids)| ids);
                let expected =
                    all.extract_if(.., |(_, keys)| keys.contains(&key)).map(|(id, _)| id);
                assert_eq!(BTreeSet::from_iter(found), BTreeSet::from_iter(expected), "{key:?}");
            }
            balanced_height(&index.root);
        }
    }
}
