//! A map from key ranges to values that finds the ranges containing any of a list of keys.
//!
//! It is an interval tree: an AVL tree ordered by range, in which each node has the highest end of its subtree. A search skips each
//! subtree that cannot contain a key, and visits no node twice.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::state::log::command::KeySpan;
use crate::state::work;

/// The exclusive end of a range.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Open,
}

impl End {
    fn of(span: &KeySpan) -> End {
        span.end.clone().map_or(End::Open, End::Before)
    }

    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < &end[..],
            End::Open => true,
        }
    }
}

type Link<T> = Option<Box<Node<T>>>;

const LEFT: usize = 0;
const RIGHT: usize = 1;

struct Node<T> {
    span: KeySpan,
    value: T,
    children: [Link<T>; 2],
    height: u8,
    highest_end: End,
}

pub(super) struct RangeMap<T>(Link<T>);

impl<T> Default for RangeMap<T> {
    fn default() -> RangeMap<T> {
        RangeMap(None)
    }
}

impl<T> RangeMap<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn get(&self, span: &KeySpan) -> Option<&T> {
        let mut node = self.0.as_ref()?;
        while let Some(side) = node.side_of(span) {
            node = node.children[side].as_ref()?;
        }
        Some(&node.value)
    }

    pub(super) fn insert(&mut self, span: KeySpan, value: T) {
        self.0 = Some(insert(self.0.take(), span, value));
    }

    pub(super) fn remove(&mut self, span: &KeySpan) {
        self.0 = remove(self.0.take(), span);
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        let mut pending = Vec::from_iter(&self.0);
        std::iter::from_fn(move || {
            let node = pending.pop()?;
            pending.extend(node.children.iter().flatten());
            Some(&node.value)
        })
    }

    /// Calls `visit` once for each range that contains at least one of the sorted `keys`.
    pub(super) fn containing(&self, keys: &[&[u8]], visit: &mut impl FnMut(&T)) {
        search(&self.0, keys, visit);
    }
}

impl<T> Node<T> {
    /// Returns the child below which `span` belongs, or `None` if it is the range of this node.
    fn side_of(&self, span: &KeySpan) -> Option<usize> {
        work::step();
        match (&span.start, &span.end).cmp(&(&self.span.start, &self.span.end)) {
            Ordering::Less => Some(LEFT),
            Ordering::Equal => None,
            Ordering::Greater => Some(RIGHT),
        }
    }

    fn height_of(&self, side: usize) -> u8 {
        self.children[side].as_ref().map_or(0, |child| child.height)
    }

    fn update(&mut self) {
        self.height = 1 + self.height_of(LEFT).max(self.height_of(RIGHT));
        let ends = self.children.iter().flatten().map(|child| child.highest_end.clone());
        self.highest_end = ends.fold(End::of(&self.span), End::max);
    }

    /// Makes the child on `side` the root of this subtree.
    fn rotate(mut self: Box<Self>, side: usize) -> Box<Self> {
        let Some(mut root) = self.children[side].take() else { return self };
        self.children[side] = root.children[1 - side].take();
        self.update();
        root.children[1 - side] = Some(self);
        root.update();
        root
    }

    /// Restores the invariants after a child has changed.
    fn balance(mut self: Box<Self>) -> Box<Self> {
        for (side, other) in [(LEFT, RIGHT), (RIGHT, LEFT)] {
            if self.height_of(side) > self.height_of(other) + 1 {
                let straighten = |child: Box<Self>| match child.height_of(other) > child.height_of(side) {
                    true => child.rotate(other),
                    false => child,
                };
                self.children[side] = self.children[side].take().map(straighten);
                return self.rotate(side);
            }
        }
        self.update();
        self
    }

    /// Returns the first node of this subtree, and the subtree without it.
    fn split_first(mut self: Box<Self>) -> (Box<Self>, Link<T>) {
        let Some(left) = self.children[LEFT].take() else {
            let rest = self.children[RIGHT].take();
            return (self, rest);
        };
        let (first, rest) = left.split_first();
        self.children[LEFT] = rest;
        (first, Some(self.balance()))
    }
}

fn insert<T>(link: Link<T>, span: KeySpan, value: T) -> Box<Node<T>> {
    let Some(mut node) = link else {
        return Box::new(Node {
            highest_end: End::of(&span),
            span,
            value,
            children: [None, None],
            height: 1,
        });
    };
    match node.side_of(&span) {
        Some(side) => node.children[side] = Some(insert(node.children[side].take(), span, value)),
        None => node.value = value,
    }
    node.balance()
}

fn remove<T>(link: Link<T>, span: &KeySpan) -> Link<T> {
    let mut node = link?;
    if let Some(side) = node.side_of(span) {
        node.children[side] = remove(node.children[side].take(), span);
        return Some(node.balance());
    }
    let [left, right] = node.children;
    let Some(right) = right else { return left };
    let (mut successor, right) = right.split_first();
    successor.children = [left, right];
    Some(successor.balance())
}

fn search<T>(link: &Link<T>, keys: &[&[u8]], visit: &mut impl FnMut(&T)) {
    let Some(node) = link else { return };
    work::step();
    let keys = &keys[..keys.partition_point(|key| node.highest_end.is_after(key))];
    if keys.is_empty() {
        return;
    }
    search(&node.children[LEFT], keys, visit);
    let keys = &keys[keys.partition_point(|key| *key < &node.span.start[..])..];
    let Some(first) = keys.first() else { return };
    if node.span.contains(first) {
        visit(&node.value);
    }
    search(&node.children[RIGHT], keys, visit);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Returns the height of a subtree.
    fn check_balance<T>(link: &Link<T>) -> u8 {
        let Some(node) = link else { return 0 };
        let [left, right] = node.children.each_ref().map(check_balance);
        assert!(left.abs_diff(right) <= 1);
        1 + left.max(right)
    }

    proptest! {
        #[test]
        fn search_equals_a_test_of_each_range(
            toggled in proptest::collection::vec((0u8..12, proptest::option::weighted(0.9, 0u8..12)), 0..150),
            keys in proptest::collection::btree_set(0u8..13, 0..4),
        ) {
            let span = |(start, end): (u8, Option<u8>)| KeySpan { start: vec![start].into(), end: end.map(|end| vec![end].into()) };
            let (mut map, mut model) = (RangeMap::default(), BTreeSet::new());
            for range in toggled {
                prop_assert_eq!(map.get(&span(range)), model.get(&range));
                if model.remove(&range) {
                    map.remove(&span(range));
                } else {
                    model.insert(range);
                    map.insert(span(range), range);
                }
                check_balance(&map.0);
            }
            prop_assert_eq!(&map.values().copied().collect::<BTreeSet<_>>(), &model);
            let keys: Vec<&[u8]> = keys.iter().map(std::slice::from_ref).collect();
            let mut found = Vec::new();
            map.containing(&keys, &mut |range| found.push(*range));
            model.retain(|range| keys.iter().any(|key| span(*range).contains(key)));
            prop_assert_eq!(found, Vec::from_iter(model));
        }
    }
}
