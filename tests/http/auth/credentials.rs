//! Lifetime of derived tokens, and user names in Basic authentication.

use super::*;

impl Guarded {
    fn is_valid(&self, token: &str) -> bool {
        self.send(token, "GET /v1/auth/me", "").status == 200
    }

    fn derive(&self, parent: &str) -> String {
        token(&self.send(parent, "POST /v1/auth/tokens", "{}"))
    }

    fn revoke(&self, token: &str) {
        self.root(&format!("DELETE /v1/auth/tokens/{}", token.split('_').nth(1).unwrap()), "");
    }

    fn basic(&self, pair: &str, request: &str, body: &str) -> Answer {
        self.send_with("", request, &[("Authorization", &format!("Basic {}", base64(pair)))], body)
    }

    /// Logs in through the HTTP API and through the etcd API.
    fn logins(&self, user: &str, secret: &str) -> [String; 2] {
        let http = self.server.login(user, secret);
        let etcd = self
            .server
            .post("/v3/auth/authenticate", &json!({"name": user, "password": secret}));
        [token(&http), etcd.json()["token"].as_str().unwrap().to_owned()]
    }
}

#[test]
fn password_change_revokes_all_derived_tokens() {
    let guarded = Guarded::start();
    guarded.root("PUT /v1/auth/users/bob", r#"{"password":"correct horse"}"#);
    let independent = guarded.token_of("bob");
    let mut derived = guarded.logins("bob", "correct horse").map(|login| guarded.derive(&login)).to_vec();
    derived.push(token(&guarded.basic("bob:correct horse", "POST /v1/auth/tokens", "{}")));
    derived.push(guarded.derive(&derived[2]));
    assert!(derived.iter().all(|token| guarded.is_valid(token)));
    guarded.root("PATCH /v1/auth/users/bob", r#"{"password":"battery staple"}"#);
    assert!(!derived.iter().any(|token| guarded.is_valid(token)));
    assert!(guarded.is_valid(&independent));
}

#[test]
fn revoking_a_token_revokes_its_tokens_and_logins() {
    let guarded = Guarded::start();
    let parent = guarded.user("bob", &json!([]));
    let [http, etcd] = guarded.logins("bob", &parent);
    let derived = [http, etcd, guarded.derive(&parent)];
    assert!(derived.iter().all(|token| guarded.is_valid(token)));
    guarded.revoke(&parent);
    assert!(!derived.iter().any(|token| guarded.is_valid(token)));
}

#[test]
fn ttl_is_capped_by_the_creating_token_and_reported() {
    let guarded = Guarded::start();
    guarded.user("bob", &json!([]));
    let parent = token(&guarded.root("POST /v1/auth/tokens", r#"{"ttl":3600}"#));
    let ttl = |request: &str, body: serde_json::Value| guarded.send(&parent, request, &body.to_string()).json()["ttl"].as_f64();
    for capped in [
        ttl("POST /v1/auth/tokens", json!({})),
        ttl("POST /v1/auth/tokens", json!({"ttl": 7200})),
        ttl("POST /v1/auth/tokens", json!({"user": "bob"})),
        ttl("POST /v1/auth/login", json!({"user": "root", "password": parent})),
    ] {
        assert!(capped.is_some_and(|ttl| (3000.0..=3600.0).contains(&ttl)), "{capped:?}");
    }
    assert_eq!(ttl("POST /v1/auth/tokens", json!({"ttl": 60})), Some(60.0));
}

#[test]
fn rotating_the_root_token_keeps_the_tokens_of_services() {
    let guarded = Guarded::start();
    let service = guarded.user("service", &json!([]));
    let successor = guarded.derive(&guarded.root);
    let [login, _] = guarded.logins("root", &guarded.root);
    guarded.revoke(&guarded.root);
    assert_eq!(
        [service, successor, login].map(|token| guarded.is_valid(&token)),
        [true, true, false]
    );
}

#[test]
fn basic_authentication_accepts_colons_in_names_and_passwords() {
    let guarded = Guarded::start();
    guarded.root("PUT /v1/auth/users/ops", r#"{"password":"correct:horse"}"#);
    guarded.root("PUT /v1/auth/users/ops:anna", r#"{"password":"battery:staple"}"#);
    let token = guarded.token_of("ops:anna");
    for (user, secret) in [("ops", "correct:horse"), ("ops:anna", "battery:staple"), ("ops:anna", &token)] {
        assert_eq!(
            guarded.basic(&format!("{user}:{secret}"), "GET /v1/auth/me", "").json()["user"],
            user
        );
    }
    guarded
        .basic("ops:anna:correct:horse", "GET /v1/auth/me", "")
        .refused(401, "unauthenticated");
}
