//! Grants and revocations with permissions that other tools have spelled differently.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use metcd_harness::program;
use serde_json::{Value, json};

use crate::support::{Server, succeeds};

fn send(server: &Server, method: &str, path: &str, body: &Value) {
    let url = format!("{}{path}", server.url);
    succeeds(program("curl").args(["-fsS", "-X", method, &url, "-d", &body.to_string()]));
}

/// One set of keys, as each tool names it.
struct Keys {
    /// The spellings in a stored role.
    stored: Vec<Value>,
    of_metcd: &'static [&'static str],
    of_etcdctl: (&'static [u8], &'static [u8]),
}

#[test]
fn grant_and_revocation_replace_all_permissions_on_the_same_keys() {
    let server = Server::start();
    let all = [
        Keys {
            stored: vec![json!({"prefix": ""}), json!({"start": "\0"})],
            of_metcd: &["--prefix", ""],
            of_etcdctl: (b"\0", b"\0"),
        },
        Keys {
            stored: vec![json!({"prefix": "app/"}), json!({"start": "app/", "end": "app0"})],
            of_metcd: &["--prefix", "app/"],
            of_etcdctl: (b"app/", b"app0"),
        },
        Keys {
            stored: vec![json!({"key": "k"}), json!({"start": "k", "end": "k\0"})],
            of_metcd: &["k"],
            of_etcdctl: (b"k", b""),
        },
        // The command line cannot name a range.
        Keys {
            stored: vec![json!({"start": "", "end": "m"}), json!({"start": "\0", "end": "m"})],
            of_metcd: &[],
            of_etcdctl: (b"\0", b"m"),
        },
    ];
    // These overlap with the keys above, and must stay.
    let others = [
        json!({"access": "write", "prefix": "app/x"}),
        json!({"access": "write", "start": "\0\0"}),
        json!({"access": "write", "prefix": "k"}),
    ];
    for keys in all {
        let [key, range_end] = [keys.of_etcdctl.0, keys.of_etcdctl.1].map(|bytes| BASE64_STANDARD.encode(bytes));
        let by_etcdctl = |is_grant: bool| {
            let perm = json!({"permType": "READ", "key": key, "range_end": range_end});
            match is_grant {
                true => send(&server, "POST", "/v3/auth/role/grant", &json!({"name": "app", "perm": perm})),
                false => send(
                    &server,
                    "POST",
                    "/v3/auth/role/revoke",
                    &json!({"role": "app", "key": key, "range_end": range_end}),
                ),
            }
        };
        let by_metcd = |is_grant: bool| {
            let command: &[&str] = if is_grant {
                &["role", "grant", "app", "read", "--yes"]
            } else {
                &["role", "revoke", "app", "--yes"]
            };
            server.ok(&[command, keys.of_metcd].concat());
        };
        let mut tools: Vec<&dyn Fn(bool)> = vec![&by_etcdctl];
        if !keys.of_metcd.is_empty() {
            tools.push(&by_metcd);
        }
        for (tool, change) in tools.iter().enumerate() {
            for spellings in [&keys.stored[..1], &keys.stored[1..], &keys.stored] {
                for is_grant in [true, false] {
                    let mut permissions = others.to_vec();
                    for spelling in spellings {
                        let mut permission = spelling.clone();
                        permission["access"] = "write".into();
                        permissions.push(permission);
                    }
                    send(&server, "PUT", "/v1/auth/roles/app", &json!({"permissions": permissions}));
                    change(is_grant);

                    let roles = server.json(&["role", "list"]);
                    let role = roles["roles"]
                        .as_array()
                        .unwrap()
                        .iter()
                        .find(|role| role["name"] == "app")
                        .unwrap();
                    let (kept, granted) = role["permissions"].as_array().unwrap().split_at(others.len());
                    let accesses = Vec::from_iter(granted.iter().map(|permission| permission["access"].as_str().unwrap()));
                    let expected: &[&str] = if is_grant { &["read"] } else { &[] };
                    assert_eq!((kept, &accesses[..]), (&others[..], expected), "tool {tool}, {spellings:?}");
                }
            }
        }
    }
}
