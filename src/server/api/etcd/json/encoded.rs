//! Converts JSON to protobuf. A transaction is converted one operation at a time, because a dynamic message takes up to a hundred times
//! its size. The lists are then checked as those of a gRPC request.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use prost::Message as _;
use prost_reflect::{DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Returns the encoding of a message whose fields are not repeated (`once`).
pub(super) struct Encoded<'a>(pub(super) &'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for Encoded<'_> {
    type Value = Vec<u8>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<u8>, D::Error> {
        // Each field of these two is a message.
        if matches!(self.0.full_name(), "etcdserverpb.TxnRequest" | "etcdserverpb.RequestOp") {
            return deserializer.deserialize_map(self);
        }
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        Ok(DynamicMessage::deserialize_with_options(self.0.clone(), deserializer, &options)?.encode_to_vec())
    }
}

impl<'de> Visitor<'de> for Encoded<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let mut fields = BTreeMap::new();
        while let Some(name) = map.next_key::<Cow<'de, str>>()? {
            let field = self.0.get_field_by_json_name(&name).or_else(|| self.0.get_field_by_name(&name));
            let Some((Kind::Message(message), field)) = field.map(|field| (field.kind(), field)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let encoded = map.next_value_seed(Field(&field, &message))?;
            if encoded.is_empty() {
                continue;
            }
            if let Some(oneof) = field.containing_oneof()
                && !fields.is_empty()
            {
                return Err(A::Error::custom(format!("multiple fields provided for oneof '{}'", oneof.name())));
            }
            fields.insert(field.number(), encoded);
        }
        let joined = fields.into_values().reduce(|mut joined, field| {
            joined.extend(field);
            joined
        });
        Ok(joined.unwrap_or_default())
    }
}

/// Returns the encoding of a field that is a message or a list of messages. That of `null` is empty.
struct Field<'a>(&'a FieldDescriptor, &'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = Vec<u8>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_none<E>(self) -> Result<Vec<u8>, E> {
        Ok(Vec::new())
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Vec<u8>, D::Error> {
        if self.0.is_list() {
            return deserializer.deserialize_seq(self);
        }
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(self.0.number(), &Encoded(self.1).deserialize(deserializer)?, &mut encoded);
        Ok(encoded)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<u8>, A::Error> {
        let mut encoded = Vec::new();
        while let Some(element) = list.next_element_seed(Encoded(self.1))? {
            prost::encoding::bytes::encode(self.0.number(), &element, &mut encoded);
        }
        Ok(encoded)
    }
}
