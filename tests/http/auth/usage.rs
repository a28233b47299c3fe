//! Usage, load and quotas reveal only keys that the caller can read.

use serde_json::{Value, json};

use super::Guarded;
use crate::support::wait_until;

fn names(top: &Value, list: &str, field: &str) -> Vec<String> {
    let entries = top[list].as_array().unwrap().iter();
    let mut names: Vec<String> = entries.map(|entry| entry[field].as_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

#[test]
fn users_see_the_usage_and_the_load_of_readable_keys_only() {
    let guarded = Guarded::start();
    let alice = guarded.user("alice", &json!([{"access": "readwrite", "prefix": "a/"}]));
    guarded.root("PUT /v1/auth/users/watcher", r#"{"roles":["monitor"]}"#);
    let monitor = guarded.token_of("watcher");
    for prefix in ["a/", "secret/"] {
        guarded.root(&format!("PUT /v1/quotas?prefix={prefix}"), r#"{"max_bytes":100000000}"#);
    }
    for request in ["GET /v1/usage", "PUT /v1/quotas?prefix=a/", "DELETE /v1/quotas?prefix=a/"] {
        let body = if request.starts_with("PUT") { r#"{"max_bytes":1}"# } else { "" };
        guarded.send(&alice, request, body).refused(403, "permission_denied");
    }
    for request in ["GET /v1/usage?prefix=a/", "GET /v1/top", "GET /v1/quotas"] {
        guarded.send("", request, "").refused(401, "unauthenticated");
    }
    assert_eq!(guarded.send(&alice, "GET /v1/usage?prefix=a/", "").status, 200);
    assert_eq!(
        names(&guarded.send(&alice, "GET /v1/quotas", "").json(), "quotas", "prefix"),
        ["a/"]
    );

    // The users write in turn, so both have written during a measurement with three writes.
    let top = |token: &str| {
        let mut top = Value::Null;
        wait_until(|| {
            std::thread::scope(|scope| {
                let measuring = scope.spawn(|| guarded.send(token, "GET /v1/top?wait=200ms", "").json());
                while !measuring.is_finished() {
                    guarded.send(&alice, "PUT /a/1", "v");
                    guarded.root("PUT /secret/1", "v");
                }
                top = measuring.join().unwrap();
            });
            top["writes"].as_u64() >= Some(3)
        });
        top
    };
    let of_root = top(&guarded.root);
    assert_eq!(names(&of_root, "keys", "key"), ["a/1", "secret/1"]);
    assert_eq!(names(&of_root, "users", "user"), ["alice", "root"]);
    let of_alice = top(&alice);
    assert_eq!(names(&of_alice, "keys", "key"), ["a/1"]);
    assert_eq!(names(&of_alice, "prefixes", "prefix"), ["a/"]);
    assert_eq!(of_alice["writes"], of_alice["keys"][0]["writes"]);
    assert_eq!((&of_alice["users"], &of_alice["addresses"]), (&json!([]), &json!([])));
    let of_monitor = top(&monitor);
    assert_eq!((&of_monitor["keys"], &of_monitor["prefixes"]), (&json!([]), &json!([])));
    assert_eq!(names(&of_monitor, "addresses", "address"), ["127.0.0.1"]);
    std::thread::scope(|scope| {
        let measuring = scope.spawn(|| guarded.send(&monitor, "GET /v1/top?wait=1s&prefix=sec", "").json());
        while !measuring.is_finished() {
            guarded.root("PUT /secret/1", "v");
        }
        let guessed = measuring.join().unwrap();
        assert_eq!((&guessed["writes"], &guessed["users"]), (&json!(0), &json!([])));
    });
    assert!(!guarded.send(&monitor, "GET /metrics", "").text().contains("secret/"));
}
