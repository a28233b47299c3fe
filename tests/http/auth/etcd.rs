//! The effect of account changes and limits on open calls of the etcd API.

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
