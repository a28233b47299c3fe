//! Strict JSON parsing with errors that name the field, and encoding directly into a buffer.
//!
//! Only the hot paths encode directly: gets, lists, transactions and watch events. Other responses use serde and [`super::objects`].

use std::borrow::Cow;
use std::marker::PhantomData;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metcd_client::text::decode;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::error::{ApiError, Problem};
use crate::api::{KeyValue, shortened};

/// The most values in a body whose lists are parsed before they are checked. A value takes up to a hundred times its size in the body.
const MAX_VALUES: usize = 50_000;

/// Appends the KV object: `{"key","value","create_revision","mod_revision","version","lease"?}`.
pub(super) fn write_kv(out: &mut Vec<u8>, kv: &KeyValue, with_value: bool) {
    out.push(b'{');
    write_bytes(out, "key", &kv.key);
    if with_value {
        out.push(b',');
        write_bytes(out, "value", &kv.value);
    }
    write_number(out, ",\"create_revision\":", kv.create_revision);
    write_number(out, ",\"mod_revision\":", kv.mod_revision);
    write_number(out, ",\"version\":", kv.version);
    if kv.lease != 0 {
        write_number(out, ",\"lease\":\"", kv.lease);
        out.push(b'"');
    }
    out.push(b'}');
}

/// Appends `"name":"text"` if the bytes are UTF-8, otherwise `"name_base64":"..."`.
pub(super) fn write_bytes(out: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    match std::str::from_utf8(bytes) {
        Ok(text) => {
            out.extend_from_slice(b"\":");
            write_text(out, text);
        }
        Err(_) => {
            out.extend_from_slice(b"_base64\":\"");
            out.extend_from_slice(STANDARD.encode(bytes).as_bytes());
            out.push(b'"');
        }
    }
}

/// Appends a JSON string.
pub(super) fn write_text(out: &mut Vec<u8>, text: &str) {
    // Writing a string into memory cannot fail.
    let _ = serde_json::to_writer(out, text);
}

/// Appends a number after `before`.
pub(super) fn write_number(out: &mut Vec<u8>, before: &str, number: u64) {
    out.extend_from_slice(before.as_bytes());
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

/// Appends `before` and a JSON array of the elements.
pub(super) fn write_list<T>(out: &mut Vec<u8>, before: &str, elements: impl IntoIterator<Item = T>, write: impl Fn(&mut Vec<u8>, T)) {
    out.extend_from_slice(before.as_bytes());
    out.push(b'[');
    for (at, element) in elements.into_iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        write(out, element);
    }
    out.push(b']');
}

/// Appends `before` and a JSON array of the key-values.
pub(super) fn write_kvs(out: &mut Vec<u8>, before: &str, kvs: &[KeyValue], with_values: bool) {
    write_list(out, before, kvs, |out, kv| write_kv(out, kv, with_values));
}

/// Parses a body. Rejects unknown and repeated fields, trailing data and wrong types, and reports the path of the field. A byte-order
/// mark selects the encoding.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let body = utf8(body)?;
    if body.len() > MAX_VALUES && count_values(body.as_bytes()) > MAX_VALUES {
        return Err(invalid(format!(
            "the body has more than {MAX_VALUES} elements and fields: shorten its lists"
        )));
    }
    parse_utf8(body.as_bytes(), PhantomData).map(|Object(parsed)| parsed)
}

/// Like [`parse`], for a body with long lists. `seed` must check each element when it is parsed, as [`Each`] does.
pub(super) fn parse_with<T>(body: &[u8], seed: impl for<'de> DeserializeSeed<'de, Value = T>) -> Result<T, ApiError> {
    parse_utf8(utf8(body)?.as_bytes(), seed)
}

fn parse_utf8<T>(body: &[u8], seed: impl for<'de> DeserializeSeed<'de, Value = T>) -> Result<T, ApiError> {
    let mut deserializer = serde_json::Deserializer::from_slice(body);
    let mut track = serde_path_to_error::Track::new();
    let parsed = seed.deserialize(serde_path_to_error::Deserializer::new(&mut deserializer, &mut track));
    let parsed = parsed.map_err(|error| {
        let path = shortened(track.path().to_string());
        let at = if path == "." || path == "?" {
            String::new()
        } else {
            format!("`{path}`: ")
        };
        Problem::InvalidJson(format!("invalid JSON body: {at}{}", plain_words(&shortened(error.to_string()))))
    })?;
    deserializer
        .end()
        .map_err(|error| Problem::InvalidJson(format!("invalid JSON body: {error}")))?;
    Ok(parsed)
}

fn utf8(body: &[u8]) -> Result<Cow<'_, str>, Problem> {
    decode(body).map_err(|error| Problem::InvalidJson(format!("invalid JSON body: {error}")))
}

/// Counts the elements of all arrays and the fields of all objects. An empty array or object counts as one.
fn count_values(json: &[u8]) -> usize {
    let (mut count, mut in_string, mut is_escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if in_string => is_escaped = true,
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Replaces Rust type names in a serde message with JSON terms.
fn plain_words(message: &str) -> String {
    let plain = [
        ("expected u64", "expected a whole number from 0 to 18446744073709551615"),
        ("expected f64", "expected a number"),
        ("invalid type: sequence", "an array"),
        ("invalid type: map", "an object"),
        ("expected a sequence", "expected an array"),
        ("floating point `", "the number `"),
        ("invalid unicode code point", "bytes that are not UTF-8"),
    ];
    plain
        .iter()
        .fold(message.to_owned(), |message, (rust, json)| message.replace(rust, json))
}

/// Requires a JSON object. By default serde also accepts an array for a struct.
#[derive(Debug)]
pub(crate) struct Object<T>(pub(super) T);

impl<'de, T: DeserializeOwned> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Object<T>, D::Error> {
        struct Fields<T>(PhantomData<T>);
        impl<'de, T: DeserializeOwned> Visitor<'de> for Fields<T> {
            type Value = Object<T>;
            fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(fields)).map(Object)
            }
        }
        deserializer.deserialize_map(Fields(PhantomData))
    }
}

/// Decodes the field `name` or `name_base64`. Exactly one must be present.
pub(super) fn bytes_of(name: &str, text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => STANDARD
            .decode(base64)
            .map_err(|_| invalid(format!("`{name}_base64` is not base64 (standard alphabet, padded)"))),
        _ => Err(invalid(format!("exactly one of `{name}` and `{name}_base64` is required"))),
    }
}

/// Returns a `400 invalid_request` error.
pub(super) fn invalid(detail: impl Into<String>) -> ApiError {
    Problem::InvalidRequest(detail.into()).into()
}

/// Like [`bytes_of`], but both fields can be absent.
pub(super) fn optional_bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, ApiError> {
    (text.is_some() || base64.is_some())
        .then(|| bytes_of(name, text, base64))
        .transpose()
}

/// Passes each element of the array `name` to `take` when it is parsed. Returns the length of the array, or the first error of `take` with
/// the position of its element.
pub(super) struct Each<S, F> {
    pub(super) name: &'static str,
    pub(super) element: S,
    pub(super) take: F,
}

impl<'de, S: DeserializeSeed<'de> + Copy, F: FnMut(S::Value) -> Result<(), ApiError>> DeserializeSeed<'de> for Each<S, F> {
    type Value = Result<usize, ApiError>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, S: DeserializeSeed<'de> + Copy, F: FnMut(S::Value) -> Result<(), ApiError>> Visitor<'de> for Each<S, F> {
    type Value = Result<usize, ApiError>;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an array")
    }

    /// Go encodes an unset slice as `null`.
    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Ok(0))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut length = 0;
        while let Some(element) = elements.next_element_seed(self.element)? {
            if let Err(error) = (self.take)(element) {
                while elements.next_element::<IgnoredAny>()?.is_some() {}
                return Ok(Err(error.within(&format!("{}[{length}]", self.name))));
            }
            length += 1;
        }
        Ok(Ok(length))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn kv(key: &'static [u8], value: &'static [u8], lease: u64) -> Value {
        let kv = KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: 2,
            mod_revision: 7,
            version: 3,
            lease,
        };
        let mut out = Vec::new();
        write_kv(&mut out, &kv, true);
        let shared: metcd_client::v1::KeyValue = serde_json::from_slice(&out).unwrap();
        assert_eq!(
            serde_json::to_vec(&shared).unwrap(),
            out,
            "the writer and the type of the client agree"
        );
        serde_json::from_slice(&out).unwrap()
    }

    #[test]
    fn text_stays_text_and_other_bytes_are_base64() {
        assert_eq!(
            kv(b"a\"\n", b"", 0),
            json!({"key": "a\"\n", "value": "", "create_revision": 2, "mod_revision": 7, "version": 3})
        );
        assert_eq!(
            kv(b"\xff", b"\0\xfe", u64::MAX),
            json!({"key_base64": "/w==", "value_base64": "AP4=", "create_revision": 2, "mod_revision": 7, "version": 3,
                   "lease": "18446744073709551615"})
        );
    }

    #[test]
    fn exactly_one_of_a_pair() {
        assert_eq!(bytes_of("key", Some("a".into()), None).unwrap(), b"a");
        assert_eq!(bytes_of("key", None, Some("/w==".into())).unwrap(), b"\xff");
        assert!(bytes_of("key", None, None).is_err());
        assert!(bytes_of("key", Some("a".into()), Some("YQ==".into())).is_err());
        for bad in ["/w", "_w==", "/w==\n", "%"] {
            assert!(bytes_of("key", None, Some(bad.into())).is_err(), "{bad:?}");
        }
    }

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Outer {
        #[expect(dead_code, reason = "only parsed")]
        inner: Vec<Object<Inner>>,
    }

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Inner {
        #[expect(dead_code, reason = "only parsed")]
        ttl: u64,
    }

    #[test]
    fn an_array_is_not_taken_for_an_object() {
        for body in ["[]", "[[]]", " \n[[[3]]]", r#"{"inner":[[3]]}"#] {
            let detail = parse::<Outer>(body.as_bytes()).unwrap_err().problem.detail();
            assert!(detail.contains("array"), "{body}: {detail}");
        }
    }

    #[test]
    fn bodies_are_strict_and_errors_name_the_field() {
        parse::<Outer>(br#" {"inner":[{"ttl":3}]} "#).unwrap();
        for (body, named) in [
            (r#"{"inner":[{"tll":3}]}"#, "tll"),
            (r#"{"inner":[{"ttl":"3"}]}"#, "inner[0].ttl"),
            (r#"{"inner":[{"ttl":3,"ttl":4}]}"#, "ttl"),
            (
                r#"{"inner":[{"ttl":99999999999999999999}]}"#,
                "inner[0].ttl`: invalid type: the number `1e+20`, expected a whole number",
            ),
            (r#"{"inner":{}}"#, "`inner`: an object, expected an array"),
            (r#"{"inner":[]} x"#, "trailing"),
            (r#"{"inner":[]"#, "EOF"),
            ("", "EOF"),
        ] {
            let detail = parse::<Outer>(body.as_bytes()).unwrap_err().problem.detail();
            assert!(detail.contains(named), "{body}: {detail}");
        }
        assert!(
            parse::<Value>(format!("{{\"a\":{}", "[".repeat(100_000)).as_bytes()).is_err(),
            "deep nesting is rejected"
        );
    }

    #[test]
    fn values_are_counted_outside_strings() {
        let list = |element: &str, length| format!(r#"{{"a":[{}]}}"#, vec![element; length].join(","));
        parse::<Value>(list(r#""\",[{\\""#, MAX_VALUES - 1).as_bytes()).unwrap();
        for body in [list("10", MAX_VALUES), list("[[0]]", MAX_VALUES / 2)] {
            let detail = parse::<Value>(body.as_bytes()).unwrap_err().problem.detail();
            assert!(detail.contains("more than 50000"), "{detail}");
        }
    }

    #[test]
    fn a_byte_order_mark_and_utf16_are_accepted() {
        let text = "\u{feff}{\"name\":\"\u{e4}\u{1d11e}\"}";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for body in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            let parsed: serde_json::Map<String, Value> = parse(&body).unwrap();
            assert_eq!(parsed["name"], "\u{e4}\u{1d11e}", "{body:?}");
        }
        let detail = parse::<Value>(b"\xff\xfe{").unwrap_err().problem.detail();
        assert!(detail.contains("UTF-16"), "{detail}");
    }
}
