//! Per-user limits and the scope of the built-in roles, in both APIs.

use super::*;
use crate::support::Exchange;

impl Guarded {
    fn writer(&self, name: &str) -> String {
        self.user(name, &json!([{"access": "readwrite", "prefix": ""}]))
    }

    fn user_with_role(&self, role: &str) -> String {
        self.root(&format!("PUT /v1/auth/users/{role}"), &json!({"roles": [role]}).to_string());
        self.token_of(role)
    }

    fn etcd(&self, token: &str, call: &str, body: &str) -> Answer {
        self.send_with("", &format!("POST /v3/{call}"), &[("Authorization", token)], body)
    }

    /// Opens a watch. Returns `None` if the limit rejects it.
    fn http_watch(&self, token: &str) -> Option<Exchange> {
        let mut watch = self
            .server
            .begin("GET", "/v1/watch?key=a", &[("Authorization", &format!("Bearer {token}"))], b"");
        let status = watch.head().status;
        assert!(matches!(status, 200 | 429), "{status}");
        (status == 200).then_some(watch)
    }

    fn etcd_watch(&self, token: &str) -> Option<Exchange> {
        let mut watch = self.server.begin(
            "POST",
            "/v3/watch",
            &[("Authorization", token)],
            br#"{"create_request":{"key":"YQ=="}}"#,
        );
        let status = watch.head().status;
        assert!(matches!(status, 200 | 503), "{status}");
        (status == 200).then_some(watch)
    }
}

#[test]
fn hash_requires_the_role_backup_or_root() {
    let guarded = Guarded::start();
    for (role, status) in [("monitor", 403), ("join", 403), ("backup", 200), ("root", 200)] {
        let token = guarded.user_with_role(role);
        let responses = [
            guarded.send(&token, "GET /v1/hash", ""),
            guarded.etcd(&token, "maintenance/hash", "{}"),
            guarded.etcd(&token, "maintenance/hashkv", "{}"),
        ];
        assert_eq!(responses.map(|response| response.status), [status; 3], "{role}");
    }
}

#[test]
fn one_user_gets_the_whole_watch_limit_and_others_get_the_reserve() {
    let guarded = Guarded::on(Server::start_with(&["limits.max_watchers=8"]));
    let backup = guarded.user_with_role("backup");
    let mut tokens = ["a", "b", "c", "d", "e"].map(|name| guarded.writer(name)).to_vec();
    tokens.push(guarded.root.clone());
    for open in [Guarded::http_watch, Guarded::etcd_watch] {
        let watches: Vec<Vec<Exchange>> = tokens
            .iter()
            .map(|token| (0..30).map_while(|_| open(&guarded, token)).collect())
            .collect();
        assert_eq!(watches.iter().map(Vec::len).collect::<Vec<_>>(), [8, 2, 1, 1, 0, 16]);
        for token in [&backup, &guarded.root] {
            assert_eq!(guarded.send(token, "GET /v1/snapshot", "").status, 200);
        }
        drop(watches);
        wait_until(|| {
            guarded.root("PUT /a", "");
            guarded.root("GET /status", "").json()["watchers"] == 0
        });
    }
}

#[test]
fn idempotency_keys_of_one_user_do_not_block_other_users() {
    let guarded = Guarded::on(Server::start_with(&["idempotency.max_entries=40"]));
    let tokens = [
        guarded.user("guest", &json!([])),
        guarded.writer("alice"),
        guarded.writer("bob"),
        guarded.root.clone(),
    ];
    let grant =
        |token: &str, key: u32| guarded.send_with(token, "POST /v1/leases", &[("Idempotency-Key", &key.to_string())], r#"{"ttl":600}"#);
    let accepted = tokens
        .each_ref()
        .map(|token| (0..50).take_while(|key| grant(token, *key).status == 201).count());
    assert_eq!(accepted, [16, 24, 10, 16]);
    grant(&tokens[0], 99).refused(429, "overloaded");
    assert_eq!(grant(&tokens[0], 0).header("idempotent-replayed"), "true");
}

#[test]
fn leases_are_limited_per_user() {
    let guarded = Guarded::on(Server::start_with(&["limits.max_leases_per_user=102"]));
    guarded.root("PUT /v1/auth/users/guest", "{}");
    let guest = guarded.root("POST /v1/auth/tokens", r#"{"user":"guest"}"#).json();
    let alice = guarded.writer("alice");
    let grant = |token: &str, headers: &[(&str, &str)]| guarded.send_with(token, "POST /v1/leases", headers, r#"{"ttl":600}"#);
    let first = grant(&alice, &[("Idempotency-Key", "first")]).json();
    let granted = [guest["token"].as_str().unwrap(), &alice, &guarded.root]
        .map(|token| (0..104).take_while(|_| grant(token, &[]).status == 201).count());
    assert_eq!(granted, [100, 101, 104]);
    grant(&alice, &[]).refused(429, "overloaded");
    let rejected = guarded.etcd(&alice, "lease/grant", r#"{"TTL":600}"#);
    assert!(
        rejected.status == 429 && rejected.text().contains("limits.max_leases_per_user"),
        "{rejected:?}"
    );
    assert_eq!(
        grant(&alice, &[("Idempotency-Key", "first")]).json(),
        first,
        "a retry is replayed at the limit"
    );
    guarded.root(&format!("DELETE /v1/leases/{}", first["id"].as_str().unwrap()), "");
    assert_eq!(guarded.etcd(&alice, "lease/grant", r#"{"TTL":600}"#).status, 200);
}

#[test]
fn anonymous_needs_a_write_permission_to_grant_a_lease() {
    let guarded = Guarded::on(Server::start_with(&[]));
    guarded.writer("alice");
    guarded.root("PUT /v1/auth/roles/reader", r#"{"permissions":[{"access":"read","prefix":""}]}"#);
    for (role, statuses) in [("monitor", [401, 400]), ("reader", [401, 400]), ("of-alice", [201, 200])] {
        guarded.root("PUT /v1/auth/users/anonymous", &format!(r#"{{"roles":["{role}"]}}"#));
        let http = guarded.send("", "POST /v1/leases", r#"{"ttl":600}"#);
        assert_eq!(
            [http.status, guarded.send("", "POST /v3/lease/grant", r#"{"TTL":600}"#).status],
            statuses,
            "{role}"
        );
    }
}
