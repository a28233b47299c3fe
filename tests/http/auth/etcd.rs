//! The effect of account changes and limits on open calls of the etcd API, and its role names.

use serde_json::Value;

use super::*;
use crate::support::Exchange;

const WATCH: &str = r#"{"create_request":{"key":"YQ=="}}"#;
const ELECTION: &str = r#"{"name":"ZQ=="}"#;

impl Guarded {
    fn begin_call(&self, token: &str, call: &str, body: &str) -> Exchange {
        self.server
            .begin("POST", &format!("/v3/{call}"), &[("Authorization", token)], body.as_bytes())
    }

    /// Opens a stream and reads its first message.
    fn stream(&self, token: &str, call: &str, body: &str) -> Exchange {
        let mut stream = self.begin_call(token, call, body);
        assert_eq!(stream.head().status, 200);
        assert!(next(&mut stream)["result"].is_object());
        stream
    }

    /// Sets the password of `app`, and returns a login token.
    fn set_password(&self, password: &str) -> String {
        let user = json!({"name": "app", "password": password});
        self.root("POST /v3/auth/user/changepw", &user.to_string());
        self.server.post("/v3/auth/authenticate", &user).json()["token"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// Returns the body of a campaign with a new lease.
    fn candidate(&self, token: &str) -> String {
        let lease = self.send(token, "POST /v3/lease/grant", r#"{"TTL":600}"#).json();
        json!({"name": "ZQ==", "lease": lease["ID"], "value": "dg=="}).to_string()
    }

    fn expect_one_waiter(&self) {
        wait_until(|| self.root("GET /v1/locks/e", "").json()["waiting"] == 1);
    }
}

fn next(stream: &mut Exchange) -> Value {
    serde_json::from_slice(&stream.chunk().unwrap()).unwrap()
}

#[test]
fn unchanged_password_keeps_logins_and_a_new_password_allows_a_retry() {
    let guarded = Guarded::start();
    guarded.user("app", &json!([{"access": "readwrite", "prefix": ""}]));
    let app = guarded.set_password("correct horse");
    let leader = guarded.root("POST /v3/election/campaign", &guarded.candidate(&guarded.root));
    let candidate = guarded.candidate(&app);
    let campaign = guarded.begin_call(&app, "election/campaign", &candidate);
    let mut watch = guarded.stream(&app, "watch", WATCH);
    let mut observer = guarded.stream(&app, "election/observe", ELECTION);
    guarded.expect_one_waiter();

    guarded.set_password("correct horse");
    guarded.root("PUT /a", "1");
    assert!(next(&mut watch)["result"]["events"].is_array());

    let app = guarded.set_password("battery staple");
    guarded.root("PUT /a", "2");
    guarded.root("POST /v3/election/resign", &json!({"leader": leader.json()["leader"]}).to_string());
    for error in [
        &next(&mut watch)["error"],
        &next(&mut observer)["error"],
        &campaign.finish(false).json(),
    ] {
        assert_eq!(
            json!([error["code"], error["message"]]),
            json!([14, "etcdserver: invalid auth token"])
        );
    }
    let kept = guarded.root("GET /v1/locks/e", "").json()["holder"]["fencing_token"].to_string();
    assert_eq!(
        guarded.send(&app, "POST /v3/election/campaign", &candidate).json()["leader"]["rev"],
        kept
    );
}

#[test]
fn unchanged_password_revokes_logins_in_the_http_api() {
    let guarded = Guarded::start();
    guarded.user("app", &json!([]));
    let login = guarded.set_password("correct horse");
    assert_eq!(guarded.send(&login, "GET /v1/auth/me", "").status, 200);
    guarded.root("PATCH /v1/auth/users/app", r#"{"password":"correct horse"}"#);
    assert_eq!(guarded.send(&login, "GET /v1/auth/me", "").status, 401);
}

#[test]
fn candidates_and_observers_continue_at_the_limit_of_watches() {
    let guarded = Guarded::on(Server::start_with(&["limits.max_watchers=1"]));
    let app = guarded.user("app", &json!([{"access": "readwrite", "prefix": ""}]));
    let _only_permit = guarded.stream(&app, "watch", WATCH);
    let leader = guarded.root("POST /v3/election/campaign", &guarded.candidate(&guarded.root));
    let mut observer = guarded.stream(&app, "election/observe", ELECTION);
    let campaign = guarded.begin_call(&app, "election/campaign", &guarded.candidate(&app));
    guarded.expect_one_waiter();
    guarded.root("POST /v3/election/resign", &json!({"leader": leader.json()["leader"]}).to_string());
    let elected = campaign.finish(false);
    assert_eq!(elected.status, 200, "{elected:?}");
    assert_eq!(next(&mut observer)["result"]["kv"]["key"], elected.json()["leader"]["key"]);
}

#[test]
fn watch_at_the_limit_gets_the_permit_of_a_canceled_watch_in_order() {
    let server = Server::start_with(&["limits.max_watchers=1"]);
    let create = |id: u32| json!({"create_request": {"key": "YQ==", "watch_id": id}});
    let cancel = |id: u32| json!({"cancel_request": {"watch_id": id}});
    let requests = [create(1), create(2), cancel(2), create(3), cancel(1)].map(|request| request.to_string());
    let mut stream = server.begin("POST", "/v3/watch", &[], requests.concat().as_bytes());
    assert_eq!(stream.head().status, 200);
    for (id, event) in [
        ("1", "created"),
        ("1", "canceled"),
        ("2", "created"),
        ("2", "canceled"),
        ("3", "created"),
    ] {
        let message = next(&mut stream);
        assert!(message["result"]["watch_id"] == id && message["result"][event] == true, "{message}");
    }
}

#[test]
fn own_role_with_a_built_in_name_has_only_its_permissions() {
    let guarded = Guarded::start();
    let call = |path: &str, body: Value| guarded.send(&guarded.root, &format!("POST /v3/auth/{path}"), &body.to_string());
    let succeed = |path: &str, body: Value| guarded.root(&format!("POST /v3/auth/{path}"), &body.to_string()).json();
    let permission = |name: &str| json!({"name": name, "perm": {"key": "YQ=="}});
    assert!(call("role/get", json!({"role": "backup"})).text().contains("role name not found"));
    let [earlier, own] = ["earlier", "own"].map(|name| {
        succeed("user/add", json!({"name": name}));
        guarded.token_of(name)
    });
    for role in ["backup", "monitor"] {
        succeed("user/grant", json!({"user": "earlier", "role": role}));
    }

    // The script has found `monitor`, and does not add it.
    succeed("role/get", json!({"role": "monitor"}));
    for name in ["backup", "etcd-backup", "join"] {
        succeed("role/add", json!({"name": name}));
    }
    for name in ["backup", "join", "monitor"] {
        succeed("role/grant", permission(name));
        succeed("user/grant", json!({"user": "own", "role": name}));
    }
    assert!(succeed("role/get", json!({"role": "etcd-backup"}))["perm"].is_null());
    assert_eq!(
        succeed("user/get", json!({"name": "own"}))["roles"],
        json!(["backup", "join", "monitor"])
    );
    let statuses = |token: &str| ["GET /a", "GET /v1/snapshot", "GET /metrics"].map(|request| guarded.send(token, request, "").status);
    assert_eq!([statuses(&own), statuses(&earlier)], [[404, 403, 403], [403, 200, 200]]);
    succeed("user/revoke", json!({"name": "earlier", "role": "backup"}));
    assert_eq!(statuses(&earlier), [403, 403, 200]);

    let listed = succeed("role/list", json!({}));
    assert_eq!(listed["roles"], json!(["backup", "etcd-backup", "join", "monitor"]));
    for role in listed["roles"].as_array().unwrap() {
        succeed("role/delete", json!({"role": role}));
    }
    assert!(succeed("role/list", json!({}))["roles"].is_null());
}
