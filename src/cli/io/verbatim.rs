//! A response that is read through a type and printed unchanged.

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// A typed response. It serializes as the server has sent it, so the JSON output has exactly the fields of the server's release.
pub(in crate::cli) struct Verbatim<T> {
    pub(in crate::cli) typed: T,
    pub(in crate::cli) json: Value,
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Verbatim<T>, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let typed = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(Verbatim { typed, json })
    }
}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use metcd_client::StoreHash;

    use super::*;

    #[test]
    fn unknown_fields_and_their_order_are_kept() {
        let text = r#"{"newer":[1],"hash":"ab","revision":7}"#;
        let response: Verbatim<StoreHash> = serde_json::from_str(text).unwrap();
        assert_eq!(response.typed.revision, 7);
        assert_eq!(serde_json::to_string(&response).unwrap(), text);
    }
}
