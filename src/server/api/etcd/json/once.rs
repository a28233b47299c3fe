//! Rejects duplicate JSON fields, which are ambiguous, and long lists of strings or numbers.

use std::borrow::Cow;
use std::fmt;

use prost_reflect::{Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::api::etcd::lists::MAX_SCALARS;

/// Checks a message or a list of messages. The JSON name and the protobuf name count as the same field.
pub(super) struct Once<'a>(pub(super) &'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for Once<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Once<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut seen = Vec::new();
        while let Some(name) = map.next_key::<Cow<'de, str>>()? {
            let field = self.0.get_field_by_json_name(&name).or_else(|| self.0.get_field_by_name(&name));
            if let Some(field) = &field {
                if seen.contains(&field.number()) {
                    return Err(A::Error::custom(format!("duplicate field {name}")));
                }
                seen.push(field.number());
            }
            match field.map(|field| (field.kind(), field.is_list())) {
                Some((Kind::Message(inner), _)) => map.next_value_seed(Once(&inner))?,
                // The elements have no size, so this list takes no memory.
                Some((_, true)) => {
                    if map
                        .next_value::<Option<Vec<IgnoredAny>>>()?
                        .is_some_and(|list| list.len() > MAX_SCALARS)
                    {
                        return Err(A::Error::custom(format!("{name} has more than {MAX_SCALARS} elements")));
                    }
                }
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(Once(self.0))?.is_some() {}
        Ok(())
    }

    // Other types are validated when the message is decoded.

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }
}
