//! Checks the documented interface of `metcd-client`.

use std::path::Path;

use crate::imports::{Crate, group_length, tokens};

/// Returns the names of the documented functions, fields, variants and aliases in `code` whose types include `serde_json`.
fn untyped_items(code: &[&str]) -> Vec<String> {
    let has_json = |declaration: &[&str]| {
        // `Compare::value` and the variant `Value(…)` are no types.
        let is_type = |pair: &[&str]| ["Value", "Map", "Number", "serde_json"].contains(&pair[0]) && pair[1] != "(";
        [declaration, &[";"]].concat().windows(2).any(is_type)
    };
    let (mut found, mut at, mut is_hidden) = (Vec::new(), 0, false);
    while at < code.len() {
        match code[at..] {
            ["#", "[", ..] => {
                let attribute = &code[at + 1..][..group_length(&code[at + 1..])];
                is_hidden |= attribute.concat() == "[doc(hidden)]";
                at += attribute.len();
            }
            ["pub", next, ..] if next != "(" && !is_hidden => {
                let declaration = &code[at..][..declaration_length(&code[at..])];
                if has_json(declaration) {
                    let mut words = declaration
                        .iter()
                        .filter(|word| !["pub", "async", "fn", "enum", "type"].contains(word));
                    found.extend(words.next().map(ToString::to_string));
                }
                is_hidden = false;
            }
            _ => is_hidden = false,
        }
        at += 1;
    }
    found
}

/// Returns the number of tokens up to the body of an item, or up to the end of a field. The variants of an enum belong to it.
fn declaration_length(code: &[&str]) -> usize {
    let (is_field, is_enum) = (code[2] == ":", code[1] == "enum");
    let (mut at, mut angles) = (0, 0);
    loop {
        match code[at] {
            "{" if is_enum => return at + group_length(&code[at..]),
            "{" | "}" | ";" | ")" => return at,
            "," if is_field && angles == 0 => return at,
            "<" => angles += 1,
            ">" if code[at - 1] != "-" => angles -= 1,
            _ => {}
        }
        at += group_length(&code[at..]);
    }
}

/// With `serde_json` in a signature, the compiler would check no field, and a new release of that crate would break applications.
#[test]
fn no_documented_item_of_the_client_has_a_json_value() {
    let client = Crate::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/rust/src"));
    let mut found = Vec::new();
    for module in client.0.values() {
        let code = Vec::from_iter(module.code.iter().map(String::as_str));
        found.extend(untyped_items(&code).iter().map(|name| format!("{}: {name}", module.file)));
    }
    // These are items of the hidden module `v1`, which the crate root does not export.
    assert_eq!(found, ["v1/mod.rs: set_bytes", "v1/mod.rs: seconds", "v1/auth.rs: ttl"]);
}

#[test]
fn json_values_are_found_in_each_kind_of_declaration() {
    let code = "pub async fn a(&self) -> Result<Value, E> { } pub fn b(x: impl Fn(&mut Vec<serde_json::Value>)) { }
        pub struct S { pub c: Result<u8, Value>, private: Value, #[doc(hidden)] #[serde(skip)] pub hidden: Value, pub typed: u8 }
        pub enum D { Json(Value) } pub enum Typed { Value(u8) } pub type E = Map<String, u8>;
        pub fn body() { let _: Value; } pub(crate) fn inner() -> Value { } #[doc(hidden)] pub fn hidden() -> Value { }";
    assert_eq!(untyped_items(&tokens(code)), ["a", "b", "c", "D", "E"]);
}
