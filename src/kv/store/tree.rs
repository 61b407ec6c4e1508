//! An ordered map whose clone is a point in time.
//!
//! It is a B+-tree: items lie in leaves, branches only lead to them. Every node is under an
//! [`Arc`], and a change copies the nodes on its path that somebody else still holds
//! ([`Arc::make_mut`]). So a clone takes one reference, whatever the size, and shows no later
//! change; the first change of a leaf after it copies that leaf and the two or three branches
//! above. This is how a snapshot is taken between two turns of the event loop, and written out by another
//! thread while writes go on.
//!
//! What a leaf is made of is its own affair ([`Leaf`]): the rows of the store lie packed in one
//! piece of memory ([`super::key_values`]), those of small maps in a vector.
//!
//! The price is paid at the end: dropping a clone frees, all at once, what was replaced meanwhile
//! and only the clone still held. So that is no work for the event loop either.
//!
//! Why not the standard `BTreeMap`: its clone copies every item, which stops the loop for as long
//! as there are keys.
//!
//! What is left out: nodes keep no link to their parent or siblings (a shared node has many), so an
//! iterator carries the path to where it stands. And two neighbours are joined only where one node
//! holds both, so that no change moves more than one node's worth.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Bound;
use std::slice;
use std::sync::Arc;
use std::vec;

/// The most children of a branch, and items in a vector that is a leaf: few enough to be copied within
/// microseconds, enough that four levels hold ten million items.
const MAX_WIDTH: usize = 64;

/// A node that a removal leaves below this is joined with a neighbour, if one node holds both.
const MIN_WIDTH: usize = 16;

/// A run of items that ascend strictly by their keys.
pub(crate) trait Leaf: Clone + Default {
    /// What items are ordered by and found by.
    type Key: Ord + ?Sized;
    /// A key of its own, without the rest of the item, as branches hold it.
    type Separator: Borrow<Self::Key> + Clone;

    /// How many items there are.
    fn len(&self) -> usize;

    /// The key of an item. It never changes while the item is in a tree.
    fn key(&self, at: usize) -> &Self::Key;

    /// A copy of the key of the first item, that keeps nothing else of the leaf alive.
    fn separator(&self) -> Self::Separator;

    /// Gives up a part at the end if there is too much for one leaf. The item at `changed` is what
    /// grew: where that is the last one, keys may be coming in ascending order, and would leave a trail of
    /// half-empty leaves if those were split in the middle.
    fn split(&mut self, changed: usize) -> Option<Self>;

    /// Whether there is so little that it should be joined with a neighbour.
    fn is_sparse(&self) -> bool;

    /// Whether one leaf holds this one's items and those of the next.
    fn fits(&self, next: &Self) -> bool;

    /// Takes over the items of the next leaf.
    fn append(&mut self, next: Self);
}

/// The ordered map.
///
/// Invariants:
/// - All leaves are equally deep, and none is empty but for the only one of an empty tree.
/// - A branch has 1 to [`MAX_WIDTH`] children; at least 2 if it is the root.
/// - `len` is the number of items in all leaves.
#[derive(Clone)]
pub(crate) struct Tree<L: Leaf> {
    root: Arc<TreeNode<L>>,
    len: usize,
}

#[derive(Clone)]
enum TreeNode<L: Leaf> {
    Leaf(L),
    Branch(Branch<L>),
}

/// Invariants:
/// - There is one separator fewer than there are children, and separators ascend strictly.
/// - Keys below `children[i]` are at or above `separators[i - 1]` and below `separators[i]`.
#[derive(Clone)]
struct Branch<L: Leaf> {
    separators: Vec<L::Separator>,
    children: Vec<Arc<TreeNode<L>>>,
}

/// What a branch gives up when it has too many children: the upper ones, and the lowest key that may lie
/// there.
type Split<L> = (<L as Leaf>::Separator, TreeNode<L>);

/// The items from some key on, ascending: each as its leaf and its place there.
pub(crate) struct Iter<'a, L: Leaf> {
    leaf: &'a L,
    at: usize,
    /// The children still to be visited of each branch on the path, the root's first.
    above: Vec<slice::Iter<'a, Arc<TreeNode<L>>>>,
}

/// A tree that is being taken apart, leaf by leaf and ascending. What only it still held is freed
/// with each leaf, so that no call takes long.
pub(crate) struct Leaves<L: Leaf> {
    /// The children still to be visited of each branch on the path, the root's first.
    above: Vec<vec::IntoIter<Arc<TreeNode<L>>>>,
}

/// A leaf that stays as it is for as long as this lives.
pub(crate) struct SharedLeaf<L: Leaf>(Arc<TreeNode<L>>);

impl<L: Leaf> std::ops::Deref for SharedLeaf<L> {
    type Target = L;

    fn deref(&self) -> &L {
        match &*self.0 {
            TreeNode::Leaf(leaf) => leaf,
            TreeNode::Branch(_) => unreachable!("only leaves are given out"),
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
                // Of a branch that is shared this copies some references.
                TreeNode::Branch(_) => match Arc::unwrap_or_clone(node) {
                    TreeNode::Branch(branch) => self.above.push(branch.children.into_iter()),
                    TreeNode::Leaf(_) => unreachable!("it was a branch a moment ago"),
                },
            }
        }
    }
}

impl<L: Leaf> Default for Tree<L> {
    fn default() -> Self {
        Self { root: Arc::new(TreeNode::Leaf(L::default())), len: 0 }
    }
}

impl<L: Leaf> Tree<L> {
    /// How many items there are.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Where the item with this key is: its leaf, and its place there.
    pub(crate) fn find(&self, key: &L::Key) -> Option<(&L, usize)> {
        match &**self.leaf_with(key) {
            TreeNode::Leaf(leaf) => position(leaf, key).ok().map(|at| (leaf, at)),
            TreeNode::Branch(_) => unreachable!("the way ends at a leaf"),
        }
    }

    /// The leaf where the item with this key is, if there is one. The next change of it copies it.
    pub(crate) fn share(&self, key: &L::Key) -> SharedLeaf<L> {
        SharedLeaf(Arc::clone(self.leaf_with(key)))
    }

    fn leaf_with(&self, key: &L::Key) -> &Arc<TreeNode<L>> {
        let mut node = &self.root;
        while let TreeNode::Branch(branch) = &**node {
            node = &branch.children[branch.child_with(key)];
        }
        node
    }

    /// Changes the leaf where the item with this key is (`Ok`: its place) or would be (`Err`). `act` may
    /// put that item in, change all of it but its key, or take it out, and nothing else.
    pub(crate) fn change<R>(
        &mut self,
        key: &L::Key,
        act: impl FnOnce(&mut L, Result<usize, usize>) -> R,
    ) -> R {
        self.change_at(Some(key), act)
    }

    /// Changes the last leaf, without looking for a place: `act` may append an item whose key is above all
    /// that are there, and nothing else.
    pub(crate) fn push<R>(&mut self, act: impl FnOnce(&mut L) -> R) -> R {
        self.change_at(None, |leaf, _| act(leaf))
    }

    /// Without a key: at the end.
    fn change_at<R>(
        &mut self,
        key: Option<&L::Key>,
        act: impl FnOnce(&mut L, Result<usize, usize>) -> R,
    ) -> R {
        let mut node = Arc::make_mut(&mut self.root);
        let leaf = loop {
            match node {
                TreeNode::Branch(branch) => {
                    let at = branch.way_to(key);
                    node = Arc::make_mut(&mut branch.children[at]);
                }
                TreeNode::Leaf(leaf) => break leaf,
            }
        };
        let before = leaf.len();
        let at = key.map_or(Err(before), |key| position(leaf, key));
        let result = act(leaf, at);
        let after = leaf.len();
        self.len = self.len - before + after;
        // Few changes concern more than a leaf: then the way is gone once more.
        if let Some(right) = leaf.split(at.unwrap_or_else(|at| at)) {
            self.add_leaf(key, right);
        } else if after < before {
            self.tidy(key);
        }
        result
    }

    /// Puts in what the leaf on the way to `key` gave up.
    fn add_leaf(&mut self, key: Option<&L::Key>, leaf: L) {
        let added = (leaf.separator(), TreeNode::Leaf(leaf));
        let upper = match Arc::make_mut(&mut self.root) {
            TreeNode::Branch(branch) => branch.add_leaf(key, added),
            TreeNode::Leaf(_) => Some(added),
        };
        if let Some((separator, upper)) = upper {
            let children = vec![Arc::clone(&self.root), Arc::new(upper)];
            self.root = Arc::new(TreeNode::Branch(Branch { separators: vec![separator], children }));
        }
    }

    /// Something was taken out of the leaf on the way to `key`.
    fn tidy(&mut self, key: Option<&L::Key>) {
        if let TreeNode::Branch(branch) = Arc::make_mut(&mut self.root) {
            branch.tidy(key);
        }
        while let TreeNode::Branch(Branch { children, .. }) = &*self.root
            && let [only] = &children[..]
        {
            self.root = Arc::clone(only);
        }
    }

    /// The items from `lower` on, ascending.
    pub(crate) fn range(&self, lower: Bound<&L::Key>) -> Iter<'_, L> {
        let mut above = Vec::new();
        let mut node = &*self.root;
        loop {
            match node {
                TreeNode::Branch(branch) => {
                    let at = match lower {
                        Bound::Included(key) | Bound::Excluded(key) => branch.child_with(key),
                        Bound::Unbounded => 0,
                    };
                    above.push(branch.children[at + 1..].iter());
                    node = &branch.children[at];
                }
                TreeNode::Leaf(leaf) => {
                    let at = match lower {
                        Bound::Included(key) => position(leaf, key).unwrap_or_else(|at| at),
                        Bound::Excluded(key) => position(leaf, key).map_or_else(|at| at, |at| at + 1),
                        Bound::Unbounded => 0,
                    };
                    return Iter { leaf, at, above };
                }
            }
        }
    }

    /// Takes the tree apart.
    pub(crate) fn into_leaves(self) -> Leaves<L> {
        Leaves { above: vec![vec![self.root].into_iter()] }
    }
}

impl<L: Leaf> TreeNode<L> {
    /// Items of a leaf, children of a branch.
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

    /// Takes over what lies in the next sibling, from `separator` on.
    fn append(&mut self, separator: L::Separator, next: TreeNode<L>) {
        match (self, next) {
            (TreeNode::Leaf(leaf), TreeNode::Leaf(next)) => leaf.append(next),
            (TreeNode::Branch(branch), TreeNode::Branch(next)) => {
                branch.separators.push(separator);
                branch.separators.extend(next.separators);
                branch.children.extend(next.children);
            }
            _ => unreachable!("siblings are equally deep"),
        }
    }
}

impl<L: Leaf> Branch<L> {
    /// Which child has `key`, if any has.
    fn child_with(&self, key: &L::Key) -> usize {
        self.separators.partition_point(|separator| separator.borrow() <= key)
    }

    /// The same; without a key it is the last one.
    fn way_to(&self, key: Option<&L::Key>) -> usize {
        key.map_or(self.children.len() - 1, |key| self.child_with(key))
    }

    /// Puts a leaf in behind the one on the way to `key`, and gives up the upper half of the children if
    /// there are too many.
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
        let separator = self.separators.pop().expect("a separator stands before each child but the first");
        Some((separator, TreeNode::Branch(Branch { separators, children })))
    }

    /// On the way to `key`, from below: removes a child that has nothing left, or joins one that has little with
    /// a neighbour. Whether there is one child less.
    fn tidy(&mut self, key: Option<&L::Key>) -> bool {
        let (at, before) = (self.way_to(key), self.children.len());
        if let TreeNode::Branch(branch) = Arc::make_mut(&mut self.children[at])
            && !branch.tidy(key)
        {
            return false;
        }
        if self.children[at].width() == 0 && before > 1 {
            self.children.remove(at);
            self.separators.remove(at.saturating_sub(1));
        } else if self.children[at].is_sparse() {
            let pairs = [at.checked_sub(1), Some(at)].into_iter().flatten();
            let fits = |left: &usize| {
                self.children.get(left + 1).is_some_and(|next| self.children[*left].fits(next))
            };
            if let Some(left) = pairs.into_iter().find(fits) {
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
                Some(TreeNode::Leaf(leaf)) => (self.leaf, self.at) = (leaf, 0),
                None => drop(self.above.pop()),
            }
        }
    }
}

/// Where in a leaf the key is, or would be.
fn position<L: Leaf>(leaf: &L, key: &L::Key) -> Result<usize, usize> {
    let (mut low, mut high) = (0, leaf.len());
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

/// An item of a small map, which carries its own key. Cloning one must be cheap: a reference or a few
/// words.
pub(crate) trait Keyed: Clone {
    /// What items are ordered by and found by.
    type Key: Ord + Clone;

    /// The item's key. It never changes while the item is in a tree.
    fn key(&self) -> &Self::Key;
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
    /// The item with this key.
    pub(crate) fn get(&self, key: &T::Key) -> Option<&T> {
        self.find(key).map(|(items, at)| &items[at])
    }

    /// Changes the item with this key in place, if there is one; its key must stay what it is.
    pub(crate) fn update<R>(&mut self, key: &T::Key, act: impl FnOnce(&mut T) -> R) -> Option<R> {
        self.change(key, |items, at| at.ok().map(|at| act(&mut items[at])))
    }

    /// Puts an item in, and gives back the one that had the same key.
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

    /// Takes the item with this key out. Nothing is copied if there is none.
    pub(crate) fn remove(&mut self, key: &T::Key) -> Option<T> {
        self.find(key)?;
        self.change(key, |items, at| at.ok().map(|at| items.remove(at)))
    }

    /// All items, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.range(Bound::Unbounded).map(|(items, at)| &items[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    impl Keyed for (u16, u32) {
        type Key = u16;

        fn key(&self) -> &u16 {
            &self.0
        }
    }

    type Pairs = Tree<Vec<(u16, u32)>>;

    /// Asserts the invariants of a node and gives its depth.
    fn check(node: &TreeNode<Vec<(u16, u32)>>, root: bool, keys: (Bound<u16>, Bound<u16>)) -> usize {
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
                let resource = |at: usize| branch.separators.get(at).copied();
                let depths: Vec<usize> = (0..branch.children.len())
                    .map(|at| {
                        let low = at.checked_sub(1).and_then(resource).map_or(keys.0, Bound::Included);
                        let high = resource(at).map_or(keys.1, Bound::Excluded);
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

    /// A pass over many keys: a run that ascends or descends, or a scatter; in or out.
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
        let pass = pass.prop_map(|(insert, first, step, count)| Pass { insert, first, step, count });
        prop::collection::vec(pass, 1..8)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn tree_after_any_passes_equals_the_model_and_its_clones_stay_what_they_were(passes in passes()) {
            let (mut tree, mut model) = (Pairs::default(), BTreeMap::new());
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
        fn range_from_any_bound_equals_the_model(keys in prop::collection::btree_set(0..2000_u16, 0..600), from in 0..2000_u16) {
            let mut tree = Pairs::default();
            for key in &keys {
                tree.insert((*key, 0));
            }
            for lower in [Bound::Included(&from), Bound::Excluded(&from), Bound::Unbounded] {
                let expected = keys.range((lower, Bound::Unbounded)).copied();
                prop_assert!(tree.range(lower).map(|(items, at)| items[at].0).eq(expected));
            }
            prop_assert_eq!(tree.get(&from).is_some(), keys.contains(&from));
        }
    }

    #[test]
    fn item_changed_in_place_changes_in_no_clone() {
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
    fn tree_taken_apart_gives_every_item_and_leaves_its_clones_whole() {
        for count in [0, 1, 64, 65, 10_000] {
            let mut tree = Pairs::default();
            let model: BTreeMap<u16, u32> = (0..count).map(|key| (key, u32::from(key) * 3)).collect();
            model.iter().for_each(|(key, value)| _ = tree.insert((*key, *value)));
            let clone = tree.clone();
            let items: Vec<_> = tree.into_leaves().flat_map(|leaf| leaf.to_vec()).collect();
            assert!(items.iter().copied().eq(model.iter().map(|(key, value)| (*key, *value))));
            assert_same(&clone, &model);
        }
    }

    #[test]
    fn tree_of_which_little_is_left_has_few_leaves() {
        let mut tree = Pairs::default();
        let mut model: BTreeMap<u16, u32> = (0..6000).map(|key| (key, 0)).collect();
        model.iter().for_each(|(key, value)| _ = tree.insert((*key, *value)));
        for key in (0..6000).filter(|key| key % 50 != 0) {
            tree.remove(&key);
            model.remove(&key);
        }
        assert_same(&tree, &model);
        let leaves = tree.into_leaves().count();
        assert!(leaves <= model.len() / MIN_WIDTH + 1, "{leaves} leaves of {} items", model.len());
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
