//! A copy-on-write B+ tree: an ordered map that can be cloned in constant time.
//!
//! Items are stored in leaves, and branches hold only separator keys. Every node is behind an
//! [`Arc`], and a write copies the nodes on its path that are still shared ([`Arc::make_mut`]). So
//! a clone does not see later changes, and the first write to a leaf after cloning copies only that
//! leaf and the two or three branches above it. This lets the event loop take a snapshot instantly
//! and keep writing while another thread saves it. Cloning a `BTreeMap` would instead block the
//! loop while every item is copied.
//!
//! Each branch knows how many items are below it, so the number of items in any range takes two
//! descents.
//!
//! The [`Leaf`] trait defines how items are stored: packed into one buffer for the key-value data
//! ([`super::key_values`]), or in a vector for small maps.
//!
//! Dropping a clone frees every node that was replaced since it was made. That can be slow, so it
//! should not happen on the event loop.
//!
//! Nodes have no parent or sibling pointers, because a shared node has several parents. An iterator
//! stores its path from the root instead. Neighbours are merged only if they fit in one node, so no
//! change moves more than one node's contents.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;
use std::{slice, vec};

use smallvec::SmallVec;

/// The maximum number of children in a branch, or items in a `Vec` leaf. At this width, a node can
/// be copied in microseconds, and a tree of depth four holds ten million items.
const MAX_WIDTH: usize = 64;

/// A node with fewer children or items than this is merged with a neighbour, if both fit in one
/// node.
const MIN_WIDTH: usize = 16;

/// The contents of a leaf node: items in strictly ascending key order.
pub(crate) trait Leaf: Clone + Default {
    /// The type that items are sorted and looked up by.
    type Key: Ord + ?Sized;
    /// An owned key, as stored in branches.
    type Separator: Borrow<Self::Key> + Clone;

    /// Returns the number of items.
    fn len(&self) -> usize;

    /// Returns the key of the item at position `at`. A key must not change while its item is in a
    /// tree.
    fn key(&self, at: usize) -> &Self::Key;

    /// Returns an owned copy of the leaf's first key, for use in a branch. The key must not share
    /// the leaf's memory, which would keep that memory alive.
    fn separator(&self) -> Self::Separator;

    /// Splits off and returns the upper part of the leaf if the leaf is too large.
    ///
    /// `changed` is the position of the item that grew. If it is the last item, only that item is
    /// split off. Splitting in the middle would leave every leaf half empty when keys are inserted
    /// in ascending order.
    fn split(&mut self, changed: usize) -> Option<Self>;

    /// Returns whether the leaf is so small that it should be merged with a neighbour.
    fn is_sparse(&self) -> bool;

    /// Returns whether the items of this leaf and `next` fit in one leaf.
    fn fits(&self, next: &Self) -> bool;

    /// Appends the items of `next`, the leaf's right neighbour.
    fn append(&mut self, next: Self);
}

/// A copy-on-write B+ tree.
///
/// Invariants:
/// - All leaves are at the same depth. Only the root of an empty tree may be an empty leaf.
/// - A branch has 1 to [`MAX_WIDTH`] children, and at least 2 if it is the root.
#[derive(Clone)]
pub(crate) struct Tree<L: Leaf> {
    root: Arc<TreeNode<L>>,
}

#[derive(Clone)]
enum TreeNode<L: Leaf> {
    Leaf(L),
    Branch(Branch<L>),
}

/// An inner node of the tree.
///
/// Invariants:
/// - There is one fewer separator than children, and separators are strictly ascending.
/// - Every key in `children[i]` is at least `separators[i - 1]` and less than `separators[i]`.
/// - `len` is the number of items in all leaves below the branch.
#[derive(Clone)]
struct Branch<L: Leaf> {
    separators: Vec<L::Separator>,
    children: Vec<Arc<TreeNode<L>>>,
    len: usize,
}

/// The result of splitting a node: a separator key, and the new node to its right.
type Split<L> = (<L as Leaf>::Separator, TreeNode<L>);

/// An iterator over items in ascending key order. It yields each item's leaf and position.
pub(crate) struct Iter<'a, L: Leaf> {
    leaf: &'a L,
    at: usize,
    /// For each branch on the path from the root, the children that remain to be visited.
    above: Vec<slice::Iter<'a, Arc<TreeNode<L>>>>,
}

/// A consuming iterator over a tree's leaves, in key order. It frees unshared nodes as it goes, so
/// no single call takes long.
pub(crate) struct Leaves<L: Leaf> {
    /// For each branch on the path from the root, the children that remain to be visited.
    above: Vec<vec::IntoIter<Arc<TreeNode<L>>>>,
}

/// A shared reference to a leaf. Later writes to the tree do not change it.
pub(crate) struct SharedLeaf<L: Leaf>(Arc<TreeNode<L>>);

impl<L: Leaf> std::ops::Deref for SharedLeaf<L> {
    type Target = L;

    fn deref(&self) -> &L {
        match &*self.0 {
            TreeNode::Leaf(leaf) => leaf,
            TreeNode::Branch(_) => unreachable!("a SharedLeaf always holds a leaf"),
        }
    }
}

impl<L: Leaf> Iterator for Leaves<L> {
    type Item = SharedLeaf<L>;

    fn next(&mut self) -> Option<SharedLeaf<L>> {
        loop {
            let Some(node) = self.above.last_mut()?.next() else {
                self.above.pop();
                continue;
            };
            match &*node {
                TreeNode::Leaf(_) => return Some(SharedLeaf(node)),
                // This clones only the child pointers.
                TreeNode::Branch(branch) => self.above.push(branch.children.clone().into_iter()),
            }
        }
    }
}

impl<L: Leaf> Default for Tree<L> {
    fn default() -> Self {
        Self { root: Arc::new(TreeNode::Leaf(L::default())) }
    }
}

impl<L: Leaf> Tree<L> {
    /// Returns the number of items.
    pub(crate) fn len(&self) -> usize {
        self.root.len()
    }

    /// Returns the number of items whose keys are less than `key`.
    pub(crate) fn rank(&self, key: &L::Key) -> usize {
        let mut node = &*self.root;
        let mut rank = 0;
        loop {
            match node {
                TreeNode::Branch(branch) => {
                    let at = branch.child_with(key);
                    rank += count(&branch.children[..at]);
                    node = &branch.children[at];
                }
                TreeNode::Leaf(leaf) => return rank + position(leaf, key).unwrap_or_else(|at| at),
            }
        }
    }

    /// Returns the leaf and position of the item that has `rank` items before it.
    pub(crate) fn nth(&self, mut rank: usize) -> Option<(&L, usize)> {
        let mut nodes = slice::from_ref(&self.root).iter();
        loop {
            match &**nodes.next()? {
                node if rank >= node.len() => rank -= node.len(),
                TreeNode::Branch(branch) => nodes = branch.children.iter(),
                TreeNode::Leaf(leaf) => return Some((leaf, rank)),
            }
        }
    }

    /// Returns the leaf that contains `key`, and the item's position in that leaf.
    pub(crate) fn find(&self, key: &L::Key) -> Option<(&L, usize)> {
        let mut node = &*self.root;
        loop {
            match node {
                TreeNode::Branch(branch) => node = &branch.children[branch.child_with(key)],
                TreeNode::Leaf(leaf) => return position(leaf, key).ok().map(|at| (leaf, at)),
            }
        }
    }

    /// Calls `act` with the leaf where `key` belongs, and the item's position (`Ok`) or insertion
    /// point (`Err`).
    ///
    /// `act` may insert or modify that one item, or remove any items. It must not change a key.
    pub(crate) fn change<R>(
        &mut self,
        key: &L::Key,
        act: impl FnOnce(&mut L, Result<usize, usize>) -> R,
    ) -> R {
        self.change_at(Some(key), act)
    }

    /// Calls `act` with the last leaf, skipping the search. `act` may only append an item whose key
    /// sorts after all existing keys.
    pub(crate) fn push<R>(&mut self, act: impl FnOnce(&mut L) -> R) -> R {
        self.change_at(None, |leaf, _| act(leaf))
    }

    /// Calls `act` with the leaf for `key`, or the last leaf if `key` is `None`, and then
    /// rebalances the tree.
    fn change_at<R>(
        &mut self,
        key: Option<&L::Key>,
        act: impl FnOnce(&mut L, Result<usize, usize>) -> R,
    ) -> R {
        let mut path = SmallVec::<usize, 8>::new();
        let mut node = Arc::make_mut(&mut self.root);
        let leaf = loop {
            match node {
                TreeNode::Branch(branch) => {
                    let at = branch.way_to(key);
                    path.push(at);
                    node = Arc::make_mut(&mut branch.children[at]);
                }
                TreeNode::Leaf(leaf) => break leaf,
            }
        };
        let before = leaf.len();
        let at = key.map_or(Err(before), |key| position(leaf, key));
        let result = act(leaf, at);
        let after = leaf.len();
        let right = leaf.split(at.unwrap_or_else(|at| at));
        // Most changes affect only the leaf. A change that also affects the branches descends from
        // the root again to update them.
        if after != before {
            self.recount(&path, before, after);
        }
        if let Some(right) = right {
            self.add_leaf(key, right);
        } else if after < before {
            self.tidy(key);
        }
        result
    }

    /// Updates the branches on `path` after the leaf at its end went from `before` to `after`
    /// items.
    fn recount(&mut self, path: &[usize], before: usize, after: usize) {
        let mut node = &mut self.root;
        for at in path {
            let TreeNode::Branch(branch) = Arc::make_mut(node) else {
                unreachable!("a path leads through branches")
            };
            branch.len = branch.len + after - before;
            node = &mut branch.children[*at];
        }
    }

    /// Inserts `leaf`, which was split off the leaf for `key`. Adds a new root if the old root
    /// splits.
    fn add_leaf(&mut self, key: Option<&L::Key>, leaf: L) {
        let added = (leaf.separator(), TreeNode::Leaf(leaf));
        let upper = match Arc::make_mut(&mut self.root) {
            TreeNode::Branch(branch) => branch.add_leaf(key, added),
            TreeNode::Leaf(_) => Some(added),
        };
        if let Some((separator, upper)) = upper {
            let children = vec![Arc::clone(&self.root), Arc::new(upper)];
            self.root = Arc::new(TreeNode::Branch(Branch::new(vec![separator], children)));
        }
    }

    /// Rebalances the path to `key` after an item was removed.
    fn tidy(&mut self, key: Option<&L::Key>) {
        if let TreeNode::Branch(branch) = Arc::make_mut(&mut self.root) {
            branch.tidy(key);
        }
        // Remove roots that have only one child.
        while let TreeNode::Branch(Branch { children, .. }) = &*self.root
            && let [only] = &children[..]
        {
            self.root = Arc::clone(only);
        }
    }

    /// Returns an iterator over the items from `lower` onwards, or over all items, in ascending
    /// order.
    pub(crate) fn range(&self, lower: Option<&L::Key>) -> Iter<'_, L> {
        let mut above = Vec::new();
        let mut node = &*self.root;
        loop {
            match node {
                TreeNode::Branch(branch) => {
                    let at = lower.map_or(0, |key| branch.child_with(key));
                    above.push(branch.children[at + 1..].iter());
                    node = &branch.children[at];
                }
                TreeNode::Leaf(leaf) => {
                    let at = lower.map_or(0, |key| position(leaf, key).unwrap_or_else(|at| at));
                    return Iter { leaf, at, above };
                }
            }
        }
    }

    /// Consumes the tree and returns its leaves in key order.
    pub(crate) fn into_leaves(self) -> Leaves<L> {
        Leaves { above: vec![vec![self.root].into_iter()] }
    }
}

/// Returns the number of items in and below `nodes`.
fn count<L: Leaf>(nodes: &[Arc<TreeNode<L>>]) -> usize {
    nodes.iter().map(|node| node.len()).sum()
}

impl<L: Leaf> TreeNode<L> {
    /// Returns the number of items in or below this node.
    fn len(&self) -> usize {
        match self {
            TreeNode::Leaf(leaf) => leaf.len(),
            TreeNode::Branch(branch) => branch.len,
        }
    }

    /// Returns the number of items in a leaf, or of children in a branch.
    fn width(&self) -> usize {
        match self {
            TreeNode::Leaf(leaf) => leaf.len(),
            TreeNode::Branch(branch) => branch.children.len(),
        }
    }

    fn is_sparse(&self) -> bool {
        match self {
            TreeNode::Leaf(leaf) => leaf.is_sparse(),
            TreeNode::Branch(branch) => branch.children.len() < MIN_WIDTH,
        }
    }

    fn fits(&self, next: &Self) -> bool {
        match (self, next) {
            (TreeNode::Leaf(leaf), TreeNode::Leaf(next)) => leaf.fits(next),
            _ => self.width() + next.width() <= MAX_WIDTH,
        }
    }

    /// Merges the right sibling `next` into this node. `separator` is the key between the two.
    fn append(&mut self, separator: L::Separator, next: TreeNode<L>) {
        match (self, next) {
            (TreeNode::Leaf(leaf), TreeNode::Leaf(next)) => leaf.append(next),
            (TreeNode::Branch(branch), TreeNode::Branch(next)) => {
                branch.separators.push(separator);
                branch.separators.extend(next.separators);
                branch.children.extend(next.children);
                branch.len += next.len;
            }
            _ => unreachable!("siblings are at the same depth"),
        }
    }
}

impl<L: Leaf> Branch<L> {
    fn new(separators: Vec<L::Separator>, children: Vec<Arc<TreeNode<L>>>) -> Self {
        Self { len: count(&children), separators, children }
    }

    /// Returns the index of the child whose range contains `key`.
    fn child_with(&self, key: &L::Key) -> usize {
        self.separators.partition_point(|separator| separator.borrow() <= key)
    }

    /// Returns the index of the child for `key`, or of the last child if `key` is `None`.
    fn way_to(&self, key: Option<&L::Key>) -> usize {
        key.map_or(self.children.len() - 1, |key| self.child_with(key))
    }

    /// Inserts a leaf after the leaf for `key`. If this branch overflows, splits it and returns the
    /// upper half.
    fn add_leaf(&mut self, key: Option<&L::Key>, added: Split<L>) -> Option<Split<L>> {
        let at = self.way_to(key);
        let (separator, child) = match Arc::make_mut(&mut self.children[at]) {
            TreeNode::Branch(branch) => branch.add_leaf(key, added)?,
            TreeNode::Leaf(_) => added,
        };
        self.separators.insert(at, separator);
        self.children.insert(at + 1, Arc::new(child));
        if self.children.len() <= MAX_WIDTH {
            return None;
        }
        let middle = self.children.len() / 2;
        let children = self.children.split_off(middle);
        let separators = self.separators.split_off(middle);
        let separator =
            self.separators.pop().expect("every child except the first has a separator");
        let upper = Branch::new(separators, children);
        self.len -= upper.len;
        Some((separator, TreeNode::Branch(upper)))
    }

    /// Rebalances the path to `key` from the bottom up: removes an empty child, or merges a sparse
    /// child with a neighbour. Returns whether this branch lost a child.
    ///
    /// A branch that loses its last child is removed by its parent in turn. The root has at least
    /// two children, so it never becomes empty.
    fn tidy(&mut self, key: Option<&L::Key>) -> bool {
        let at = self.way_to(key);
        let before = self.children.len();
        if let TreeNode::Branch(branch) = Arc::make_mut(&mut self.children[at])
            && !branch.tidy(key)
        {
            return false;
        }
        if self.children[at].width() == 0 {
            self.children.remove(at);
            // An only child has no separator.
            if before > 1 {
                self.separators.remove(at.saturating_sub(1));
            }
        } else if self.children[at].is_sparse() {
            let fits = |left: &usize| {
                self.children.get(left + 1).is_some_and(|next| self.children[*left].fits(next))
            };
            if let Some(left) = (at.saturating_sub(1)..=at).find(fits) {
                let next = Arc::unwrap_or_clone(self.children.remove(left + 1));
                let separator = self.separators.remove(left);
                Arc::make_mut(&mut self.children[left]).append(separator, next);
            }
        }
        self.children.len() < before
    }
}

impl<'a, L: Leaf> Iterator for Iter<'a, L> {
    type Item = (&'a L, usize);

    fn next(&mut self) -> Option<(&'a L, usize)> {
        loop {
            if self.at < self.leaf.len() {
                self.at += 1;
                return Some((self.leaf, self.at - 1));
            }
            match self.above.last_mut()?.next().map(|child| &**child) {
                Some(TreeNode::Branch(branch)) => self.above.push(branch.children.iter()),
                Some(TreeNode::Leaf(leaf)) => {
                    self.leaf = leaf;
                    self.at = 0;
                }
                None => {
                    self.above.pop();
                }
            }
        }
    }
}

/// Binary searches `leaf` for `key`, and returns its position (`Ok`) or insertion point (`Err`).
fn position<L: Leaf>(leaf: &L, key: &L::Key) -> Result<usize, usize> {
    let mut low = 0;
    let mut high = leaf.len();
    while low < high {
        let middle = low.midpoint(high);
        match leaf.key(middle).cmp(key) {
            Ordering::Less => low = middle + 1,
            Ordering::Equal => return Ok(middle),
            Ordering::Greater => high = middle,
        }
    }
    Err(low)
}

/// An item that contains its own key. It must be cheap to clone, such as an `Arc` or a few words.
pub(crate) trait Keyed: Clone {
    /// The type that items are sorted and looked up by.
    type Key: Ord + Clone;

    /// Returns the item's key, which must not change while the item is in a tree.
    fn key(&self) -> &Self::Key;
}

/// An item that is its own key, so that a tree of such items is a set.
pub(crate) trait SelfKeyed: Ord + Clone {}

impl<T: SelfKeyed> Keyed for T {
    type Key = Self;

    fn key(&self) -> &Self {
        self
    }
}

impl<T: Keyed> Leaf for Vec<T> {
    type Key = T::Key;
    type Separator = T::Key;

    fn len(&self) -> usize {
        self.len()
    }

    fn key(&self, at: usize) -> &T::Key {
        self[at].key()
    }

    fn separator(&self) -> T::Key {
        self[0].key().clone()
    }

    fn split(&mut self, changed: usize) -> Option<Self> {
        let at = if changed + 1 == self.len() { changed } else { self.len() / 2 };
        (self.len() > MAX_WIDTH).then(|| self.split_off(at))
    }

    fn is_sparse(&self) -> bool {
        self.len() < MIN_WIDTH
    }

    fn fits(&self, next: &Self) -> bool {
        self.len() + next.len() <= MAX_WIDTH
    }

    fn append(&mut self, next: Self) {
        self.extend(next);
    }
}

impl<T: Keyed> Tree<Vec<T>> {
    /// Returns the item with this key, if any.
    pub(crate) fn get(&self, key: &T::Key) -> Option<&T> {
        self.find(key).map(|(items, at)| &items[at])
    }

    /// Modifies the item with this key in place, if it exists. `act` must not change the key.
    pub(crate) fn update<R>(&mut self, key: &T::Key, act: impl FnOnce(&mut T) -> R) -> Option<R> {
        self.change(key, |items, at| at.ok().map(|at| act(&mut items[at])))
    }

    /// Inserts `item`, and returns the item that it replaced, if any.
    pub(crate) fn insert(&mut self, item: T) -> Option<T> {
        let key = item.key().clone();
        self.change(&key, |items, at| match at {
            Ok(at) => Some(std::mem::replace(&mut items[at], item)),
            Err(at) => {
                items.insert(at, item);
                None
            }
        })
    }

    /// Removes and returns the item with this key. If there is none, no shared node is copied.
    pub(crate) fn remove(&mut self, key: &T::Key) -> Option<T> {
        self.find(key)?;
        self.change(key, |items, at| at.ok().map(|at| items.remove(at)))
    }

    /// Returns an iterator over all items in ascending key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.range(None).map(|(items, at)| &items[at])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound;

    use proptest::prelude::*;

    use super::*;

    impl Keyed for (u16, u32) {
        type Key = u16;

        fn key(&self) -> &u16 {
            &self.0
        }
    }

    type Pairs = Tree<Vec<(u16, u32)>>;

    /// Asserts the invariants of a subtree and returns its depth.
    fn check(
        node: &TreeNode<Vec<(u16, u32)>>,
        root: bool,
        keys: (Bound<u16>, Bound<u16>),
    ) -> usize {
        use std::ops::RangeBounds;
        match node {
            TreeNode::Leaf(items) => {
                assert!(items.windows(2).all(|pair| pair[0].0 < pair[1].0));
                assert!(items.iter().all(|item| keys.contains(&item.0)));
                assert!(items.len() <= MAX_WIDTH && (root || !items.is_empty()));
                1
            }
            TreeNode::Branch(branch) => {
                let least = if root { 2 } else { 1 };
                assert!((least..=MAX_WIDTH).contains(&branch.children.len()));
                assert_eq!(branch.separators.len() + 1, branch.children.len());
                assert_eq!(branch.len, count(&branch.children));
                let separator = |at: usize| branch.separators.get(at).copied();
                let depths: Vec<usize> = (0..branch.children.len())
                    .map(|at| {
                        let low =
                            at.checked_sub(1).and_then(separator).map_or(keys.0, Bound::Included);
                        let high = separator(at).map_or(keys.1, Bound::Excluded);
                        check(&branch.children[at], false, (low, high))
                    })
                    .collect();
                assert!(depths.iter().all(|depth| *depth == depths[0]));
                depths[0] + 1
            }
        }
    }

    fn assert_same(tree: &Pairs, model: &BTreeMap<u16, u32>) {
        check(&tree.root, true, (Bound::Unbounded, Bound::Unbounded));
        assert_eq!(tree.len(), model.len());
        assert!(tree.iter().copied().eq(model.iter().map(|(key, value)| (*key, *value))));
    }

    /// Returns a tree with the keys from `first` onwards, in which each leaf has one item, and each
    /// branch at depth `d` has `widths[d]` children. Inserts alone rarely produce full branches.
    fn with_widths(widths: &[usize], first: u16) -> Pairs {
        let Some((width, below)) = widths.split_first() else {
            return Tree { root: Arc::new(TreeNode::Leaf(vec![(first, 0)])) };
        };
        let starts: Vec<u16> = (first..).step_by(below.iter().product()).take(*width).collect();
        let children = starts.iter().map(|start| with_widths(below, *start).root).collect();
        Tree { root: Arc::new(TreeNode::Branch(Branch::new(starts[1..].to_vec(), children))) }
    }

    /// A series of inserts or removals over ascending, descending or scattered keys.
    #[derive(Clone, Debug)]
    struct Pass {
        insert: bool,
        first: u16,
        step: u16,
        count: u16,
    }

    fn passes() -> impl Strategy<Value = Vec<Pass>> {
        let step = prop_oneof![Just(1), Just(u16::MAX), Just(7919)];
        let pass = (any::<bool>(), 0..6000_u16, step, 0..3000_u16);
        let pass =
            pass.prop_map(|(insert, first, step, count)| Pass { insert, first, step, count });
        prop::collection::vec(pass, 1..8)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn tree_matches_the_model_and_its_clones_are_unchanged(
            starts_full: bool,
            passes in passes()
        ) {
            let mut tree =
                if starts_full { with_widths(&[MAX_WIDTH; 2], 0) } else { Pairs::default() };
            let mut model: BTreeMap<u16, u32> = tree.iter().copied().collect();
            let mut clones = Vec::new();
            for (number, pass) in passes.iter().enumerate() {
                clones.push((tree.clone(), model.clone()));
                for turn in 0..pass.count {
                    let key = pass.first.wrapping_add(pass.step.wrapping_mul(turn)) % 6000;
                    if pass.insert {
                        let replaced = model.insert(key, number as u32).map(|value| (key, value));
                        prop_assert_eq!(tree.insert((key, number as u32)), replaced);
                    } else {
                        let removed = model.remove(&key).map(|value| (key, value));
                        prop_assert_eq!(tree.remove(&key), removed);
                    }
                }
                assert_same(&tree, &model);
            }
            for (clone, model) in &clones {
                assert_same(clone, model);
            }
        }

        #[test]
        fn range_from_any_bound_equals_the_model(
            keys in prop::collection::btree_set(0..2000_u16, 0..600),
            from in 0..2000_u16
        ) {
            let mut tree = Pairs::default();
            for key in &keys {
                tree.insert((*key, 0));
            }
            for lower in [Some(&from), None] {
                let expected = keys.iter().filter(|key| Some(*key) >= lower).copied();
                prop_assert!(tree.range(lower).map(|(items, at)| items[at].0).eq(expected));
            }
            prop_assert_eq!(tree.get(&from).is_some(), keys.contains(&from));
            prop_assert_eq!(tree.rank(&from), keys.range(..from).count());
            prop_assert_eq!(
                tree.nth(tree.rank(&from)).map(|(items, at)| &items[at].0),
                keys.range(from..).next()
            );
        }
    }

    #[test]
    fn update_in_place_does_not_affect_clones() {
        let mut tree = Pairs::default();
        for key in 0..1000 {
            tree.insert((key, 1));
        }
        let clone = tree.clone();
        assert_eq!(tree.update(&500, |item| std::mem::replace(&mut item.1, 2)), Some(1));
        assert_eq!((tree.get(&500), clone.get(&500)), (Some(&(500, 2)), Some(&(500, 1))));
        assert_eq!(tree.update(&1000, |_| ()), None);
    }

    #[test]
    fn into_leaves_yields_every_item_and_does_not_affect_clones() {
        for count in [0, 1, 64, 65, 10_000] {
            let mut tree = Pairs::default();
            let model: BTreeMap<u16, u32> =
                (0..count).map(|key| (key, u32::from(key) * 3)).collect();
            model.iter().for_each(|(key, value)| _ = tree.insert((*key, *value)));
            let clone = tree.clone();
            let items: Vec<_> = tree.into_leaves().flat_map(|leaf| leaf.to_vec()).collect();
            assert!(items.iter().copied().eq(model.iter().map(|(key, value)| (*key, *value))));
            assert_same(&clone, &model);
        }
    }

    #[test]
    fn sparse_leaves_are_merged() {
        let mut tree = Pairs::default();
        let mut model: BTreeMap<u16, u32> = (0..6000).map(|key| (key, 0)).collect();
        model.iter().for_each(|(key, value)| _ = tree.insert((*key, *value)));
        for key in (0..6000).filter(|key| key % 50 != 0) {
            tree.remove(&key);
            model.remove(&key);
        }
        assert_same(&tree, &model);
        let leaves = tree.into_leaves().count();
        assert!(leaves <= model.len() / MIN_WIDTH + 1, "{leaves} leaves for {} items", model.len());
    }

    /// A branch cannot be merged into a full neighbour, so it shrinks until its last leaf is empty.
    #[test]
    fn emptied_branch_is_removed_although_its_neighbours_are_full() {
        for widths in [
            &[2, MAX_WIDTH][..],
            &[3, MAX_WIDTH],
            &[2, MAX_WIDTH, MAX_WIDTH],
            &[3, MAX_WIDTH, MAX_WIDTH],
        ] {
            let full = with_widths(widths, 0);
            let items: Vec<(u16, u32)> = full.iter().copied().collect();
            for branch in items.chunks(items.len() / widths[0]) {
                let mut tree = full.clone();
                let mut model = BTreeMap::from_iter(items.iter().copied());
                for (key, _) in branch {
                    assert_eq!(tree.remove(key), model.remove_entry(key));
                }
                assert_same(&tree, &model);
                for &(key, value) in branch {
                    tree.insert((key, value));
                    model.insert(key, value);
                }
                assert_same(&tree, &model);
            }
        }
    }

    #[test]
    fn keys_in_ascending_order_leave_full_leaves() {
        let mut tree = Pairs::default();
        for key in 0..6400 {
            tree.insert((key, 0));
        }
        let mut node = &*tree.root;
        while let TreeNode::Branch(branch) = node {
            node = &branch.children[0];
        }
        assert_eq!(node.width(), MAX_WIDTH);
    }
}
