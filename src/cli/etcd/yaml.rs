//! Parses YAML as etcd does: a repeated key replaces the earlier one, and only the first document counts.

use std::fmt;

use serde::de::{Deserialize, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess, VariantAccess as _, Visitor};

/// The key that inserts the entries of other mappings.
const MERGE: &str = "<<";

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Node {
    Null,
    /// A number in decimal notation.
    Number(String),
    /// A string or a boolean.
    Text(String),
    List(Vec<Node>),
    /// Entries in file order. The keys are unique.
    Map(Vec<(String, Node)>),
}

impl Node {
    pub(crate) fn parse(text: &str) -> Result<Node, serde_norway::Error> {
        serde_norway::Deserializer::from_str(text)
            .next()
            .map_or(Ok(Node::Null), Node::deserialize)
    }

    pub(crate) fn scalar(&self) -> Option<&str> {
        match self {
            Node::Number(text) | Node::Text(text) => Some(text),
            Node::Null | Node::List(_) | Node::Map(_) => None,
        }
    }

    /// Returns the entries of a mapping, or of a list of mappings, in which the first one takes precedence.
    fn merged(self) -> Vec<(String, Node)> {
        match self {
            Node::Map(entries) => entries,
            Node::List(items) => items.into_iter().rev().flat_map(Node::merged).collect(),
            Node::Null | Node::Number(_) | Node::Text(_) => Vec::new(),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! visit {
    ($($method:ident($Type:ty) => $Variant:ident,)*) => {$(
        fn $method<E: Error>(self, value: $Type) -> Result<Node, E> {
            Ok(Node::$Variant(value.to_string()))
        }
    )*};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, a list or a mapping")
    }

    // Helm writes large integers as `8.589934592e+09`, which `Display` prints as an integer.
    visit! {
        visit_bool(bool) => Text,
        visit_str(&str) => Text,
        visit_i64(i64) => Number,
        visit_u64(u64) => Number,
        visit_i128(i128) => Number,
        visit_u128(u128) => Number,
        visit_f64(f64) => Number,
    }

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    /// Ignores a tag.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Node, A::Error> {
        tagged.variant::<IgnoredAny>()?.1.newtype_variant()
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose())
            .collect::<Result<_, _>>()
            .map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some((key, value)) = map.next_entry::<Node, Node>()? {
            match key.scalar().unwrap_or_default() {
                MERGE => entries.extend(value.merged()),
                key => entries.push((key.to_owned(), value)),
            }
        }
        let mut seen = std::collections::BTreeSet::new();
        entries.reverse();
        entries.retain(|(key, _)| seen.insert(key.clone()));
        entries.reverse();
        Ok(Node::Map(entries))
    }
}
