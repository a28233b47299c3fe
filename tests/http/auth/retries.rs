//! `Idempotency-Key` outside the routes for keys and leases.

use super::*;

impl Guarded {
    fn keyed(&self, key: &str, request: &str, body: &str) -> Answer {
        self.send_with(&self.root, request, &[("Idempotency-Key", key)], body)
    }
}

#[test]
fn delayed_duplicate_does_not_undo_a_later_account_change() {
    let guarded = Guarded::start();
    let role = r#"{"permissions":[{"access":"read","key":"a"}]}"#;
    let changes = [
        ("PUT /v1/auth/roles/r", role, "DELETE /v1/auth/roles/r", ""),
        ("PUT /v1/auth/users/u", r#"{"roles":["root"]}"#, "PUT /v1/auth/users/u", "{}"),
        ("PATCH /v1/auth/users/u", r#"{"roles":["backup"]}"#, "PUT /v1/auth/users/u", "{}"),
        ("DELETE /v1/auth/users/u", "", "PUT /v1/auth/users/u", "{}"),
        ("PUT /v1/auth/roles/s", role, "PUT /v1/auth/roles/s", "{}"),
        ("DELETE /v1/auth/roles/s", "", "PUT /v1/auth/roles/s", "{}"),
        ("PUT /v1/auth", r#"{"enabled":false}"#, "PUT /v1/auth", r#"{"enabled":true}"#),
    ];
    for (request, body, later, later_body) in changes {
        let first = guarded.keyed(request, request, body);
        assert!(
            first.status < 300 && first.header("idempotency-key-ignored").is_empty(),
            "{request}: {first:?}"
        );
        guarded.root(later, later_body);
        let before = guarded.root("GET /v1/auth", "").json();
        let again = guarded.keyed(request, request, body);
        assert!(
            again.status < 300 && again.header("idempotent-replayed") == "true",
            "{request}: {again:?}"
        );
        assert_eq!(guarded.root("GET /v1/auth", "").json(), before, "{request}");
    }
    let created = guarded.root("POST /v1/auth/tokens", r#"{"user":"u"}"#).json();
    let revoke = format!("DELETE /v1/auth/tokens/{}", created["id"].as_str().unwrap());
    assert_eq!([(); 2].map(|()| guarded.keyed("token", &revoke, "").status), [204; 2]);
}

#[test]
fn password_is_a_part_of_the_request_that_a_key_identifies() {
    let guarded = Guarded::start();
    let put = |password: &str| guarded.keyed("k", "PUT /v1/auth/users/u", &json!({"password": password}).to_string());
    assert_eq!(put("correct horse").status, 201);
    assert_eq!(put("correct horse").header("idempotent-replayed"), "true");
    put("battery staple").refused(422, "idempotency_key_reused");
}

#[test]
fn full_table_does_not_prevent_account_changes() {
    let server = Server::start_with(&["idempotency.max_entries=1"]);
    let put = |target: &str| server.send("PUT", target, &[("Idempotency-Key", target)], b"{}").status;
    assert_eq!(["/a", "/b", "/v1/auth/users/u"].map(put), [201, 429, 201]);
}

#[test]
fn response_reports_a_key_without_effect() {
    let guarded = Guarded::start();
    assert_eq!(guarded.keyed(&"k".repeat(65), "PUT /v1/auth/roles/r", "{}").status, 400);
    for (request, body) in [
        ("POST /v1/auth/tokens", "{}"),
        ("PATCH /members/1", r#"{"name":"renamed"}"#),
        ("POST /v3/kv/put", r#"{"key":"YQ=="}"#),
        ("GET /a", ""),
    ] {
        let response = guarded.keyed("k", request, body);
        assert!(
            response.status < 300 && response.header("idempotency-key-ignored") == "true",
            "{request}: {response:?}"
        );
        assert_eq!(guarded.root(request, body).header("idempotency-key-ignored"), "");
    }
    assert_eq!(guarded.keyed("k", "PUT /a", "").header("idempotency-key-ignored"), "");
}
