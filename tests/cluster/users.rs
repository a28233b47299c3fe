//! Authentication and authorization on lagging and joining members.

use std::time::Duration;

use futures_util::future::join_all;
use metcd_harness::{Cluster, SOON, Setup, eventually, soon};
use reqwest::Method;
use serde_json::{Value, json};

/// Duration of the partition.
const LAG: Duration = Duration::from_secs(1);
/// The member that lags.
const BEHIND: u64 = 3;

/// Credentials, request line, body and expected status.
type Case<'a> = (&'a str, &'a str, Value, u16);

/// Sends a request. `who` is empty, a token or `name:password`.
pub async fn ask(cluster: &Cluster, id: u64, who: &str, request: &str, body: &Value) -> (u16, Value) {
    let (method, path) = request.split_once(' ').unwrap();
    let method: Method = method.parse().unwrap();
    let mut sent = cluster.http.request(method, format!("{}{path}", cluster.url(id)));
    sent = match who.split_once(':') {
        Some((user, password)) => sent.basic_auth(user, Some(password)),
        None if who.is_empty() => sent,
        None => sent.bearer_auth(who),
    };
    if !body.is_null() {
        sent = sent.json(body);
    }
    if path.starts_with("/v1/watch") {
        // Use NDJSON, because an event stream sends its headers before a leader is known.
        sent = sent.header("accept", "application/x-ndjson");
    }
    match sent.send().await {
        Ok(response) => (response.status().as_u16(), response.json().await.unwrap_or(Value::Null)),
        Err(error) => (0, Value::String(error.to_string())),
    }
}

/// Sends an administrative request to member 1.
pub async fn admin(cluster: &Cluster, root: &str, request: &str, body: Value) -> Value {
    let (status, response) = ask(cluster, 1, root, request, &body).await;
    assert!((200..300).contains(&status), "{request}: {status} {response}");
    response
}

pub async fn token(cluster: &Cluster, root: &str, user: &str) -> String {
    let made = admin(cluster, root, "POST /v1/auth/tokens", json!({ "user": user })).await;
    made["token"].as_str().unwrap().to_owned()
}

fn role(prefixes: &[&str]) -> Value {
    let permission = |prefix: &&str| json!({ "access": "readwrite", "prefix": prefix });
    json!({ "permissions": prefixes.iter().map(permission).collect::<Vec<_>>() })
}

/// Feature level 1 has no users.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_requests_need_the_feature_level_of_every_initial_member() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    cluster.node(3).set("cluster.feature_level=1");
    cluster.start_all().await;
    let late = json!({ "permissions": [] });
    soon("the error not_ready", async || {
        let (status, rejection) = ask(&cluster, 1, "", "PUT /v1/auth/roles/late?timeout=1s", &late).await;
        // There may be an election.
        assert!(matches!(status, 503 | 504), "{status} {rejection}");
        rejection["code"] == "not_ready"
    })
    .await;
    cluster.node(3).kill();
    cluster.node(3).drop_args("--set");
    cluster.node(3).start();
    soon("the new level", async || {
        ask(&cluster, 1, "", "PUT /v1/auth/roles/early?timeout=60s", &late).await.0 == 201
    })
    .await;
}

/// Starts a three-member cluster with one key and member 1 or 2 as leader.
async fn cluster_led_by_others() -> Cluster {
    let cluster = Cluster::start(Setup::default().steady().proxied()).await;
    if cluster.leader().await == BEHIND {
        cluster.have_lead(1, 1).await;
    }
    eventually("the key and feature level 2", SOON, async || {
        cluster.put(1, "a/1", "x").await.ok().filter(|status| status.is_success())?;
        cluster.status(1).await["feature_level"].as_u64().filter(|&level| level >= 2)
    })
    .await;
    cluster
}

/// Sends requests to the partitioned member, then heals the partition. The member must catch up before it decides.
async fn ask_who_lags(cluster: &Cluster, cases: &[Case<'_>]) {
    let responses = join_all(cases.iter().map(|(who, request, body, _)| ask(cluster, BEHIND, who, request, body)));
    let (responses, ()) = tokio::join!(responses, async {
        tokio::time::sleep(LAG).await;
        cluster.links.heal();
    });
    for ((who, request, _, expected), (status, response)) in cases.iter().zip(&responses) {
        assert_eq!(status, expected, "{request} by {who:?}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_authorizes_by_the_current_state() {
    let cluster = cluster_led_by_others().await;
    let others = cluster.ids();

    // Enable authentication while the member is partitioned.
    cluster.links.isolate(BEHIND, &others);
    admin(&cluster, "", "PUT /v1/auth/roles/app", role(&["a/"])).await;
    admin(&cluster, "", "PUT /v1/auth/roles/other", role(&["a/"])).await;
    admin(&cluster, "", "PUT /v1/auth/users/root", json!({ "roles": ["root"] })).await;
    for user in ["alice", "bob"] {
        admin(
            &cluster,
            "",
            &format!("PUT /v1/auth/users/{user}"),
            json!({ "roles": ["app"], "password": "correct horse" }),
        )
        .await;
    }
    admin(&cluster, "", "PUT /v1/auth/users/carol", json!({ "roles": ["other"] })).await;
    let root = token(&cluster, "", "root").await;
    let [alice, carol] = [token(&cluster, "", "alice").await, token(&cluster, "", "carol").await];
    admin(&cluster, "", "PUT /v1/auth", json!({ "enabled": true })).await;
    ask_who_lags(
        &cluster,
        &[
            ("", "GET /a/1?timeout=60s", Value::Null, 401),
            ("", "PUT /a/2?timeout=60s", json!(1), 401),
            ("", "GET /v1/watch?prefix=a/&timeout=60s", Value::Null, 401),
            (&alice, "GET /a/1?timeout=60s", Value::Null, 200),
            (&alice, "PUT /a/3?timeout=60s", json!(1), 201),
            ("bob:correct horse", "GET /a/1?timeout=60s", Value::Null, 200),
            ("bob:correct horse", "PUT /a/4?timeout=60s", json!(1), 201),
            ("bob:battery staple", "GET /a/1?timeout=60s", Value::Null, 401),
            (
                "",
                "POST /v3/auth/authenticate",
                json!({ "name": "bob", "password": "correct horse" }),
                200,
            ),
        ],
    )
    .await;
    soon("member 3 to apply all users", async || {
        let (status, _) = ask(&cluster, BEHIND, &carol, "GET /a/1?consistency=serializable", &Value::Null).await;
        status == 200
    })
    .await;

    // Add a user, grant and revoke permissions, revoke a token and change a password.
    cluster.links.isolate(BEHIND, &others);
    let id = alice.split('_').nth(1).unwrap();
    admin(&cluster, &root, &format!("DELETE /v1/auth/tokens/{id}"), Value::Null).await;
    admin(&cluster, &root, "PUT /v1/auth/roles/app", role(&["a/", "b/"])).await;
    admin(&cluster, &root, "PUT /v1/auth/roles/other", json!({})).await;
    admin(&cluster, &root, "PATCH /v1/auth/users/bob", json!({ "password": "battery staple" })).await;
    admin(&cluster, &root, "PUT /v1/auth/users/dave", json!({ "roles": ["app"] })).await;
    let dave = token(&cluster, &root, "dave").await;
    let txn = json!({ "then": [{ "get": { "key": "a/1" } }] });
    ask_who_lags(
        &cluster,
        &[
            (&dave, "GET /a/1?timeout=60s", Value::Null, 200),
            (&dave, "PUT /b/1?timeout=60s", json!(1), 201),
            (&dave, "POST /v1/leases?timeout=60s", json!({ "ttl": 60 }), 201),
            ("bob:battery staple", "PUT /b/2?timeout=60s", json!(1), 201),
            ("bob:correct horse", "GET /a/1?timeout=60s", Value::Null, 401),
            ("bob:correct horse", "PUT /a/6?timeout=60s", json!(1), 401),
            // The old password must not return the token that was issued above.
            (
                "",
                "POST /v3/auth/authenticate",
                json!({ "name": "bob", "password": "correct horse" }),
                400,
            ),
            (&alice, "GET /a/1?timeout=60s", Value::Null, 401),
            (&alice, "PUT /a/7?timeout=60s", json!(1), 401),
            (&alice, "POST /v1/leases?timeout=60s", json!({ "ttl": 60 }), 401),
            (&alice, "GET /members?timeout=60s", Value::Null, 401),
            (&carol, "GET /a/1?timeout=60s", Value::Null, 403),
            (&carol, "GET /v1/changes?prefix=a/&timeout=60s", Value::Null, 403),
            (&carol, "GET /v1/watch?prefix=a/&timeout=60s", Value::Null, 403),
            (&carol, "DELETE /a/1?timeout=60s", Value::Null, 403),
            (&carol, "POST /v1/txn?timeout=60s", txn, 403),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_a_quorum_checks_credentials_for_its_diagnostics() {
    // A request that waited for the default timeout would exceed the time limit of the client.
    let mut cluster = Cluster::start(Setup::of(3).set("limits.request_timeout=10m").set("limits.max_timeout=10m")).await;
    let (voter, learner) = (1, 4);
    let added = json!({ "id": learner, "peer_url": cluster.joiner(Some(learner)).peer_url, "role": "learner" });
    admin(&cluster, "", "POST /members", added).await;
    cluster.start_member(learner).await;
    let user = json!({ "roles": ["root"], "password": "correct horse" });
    admin(&cluster, "", "PUT /v1/auth/users/root", user).await;
    admin(&cluster, "", "PUT /v1/auth", json!({ "enabled": true })).await;
    assert_eq!(ask(&cluster, learner, "", "GET /key", &Value::Null).await.0, 401);
    // The ports stay open, so the learner keeps the ID of the leader.
    cluster.node(2).pause();
    cluster.node(3).pause();
    for id in [voter, learner] {
        soon("the loss of the leader", async || {
            let (status, _) = ask(&cluster, id, "wrong", "GET /status?timeout=100ms", &Value::Null).await;
            status == 401
        })
        .await;
        for (who, request, expected) in [
            ("", "GET /status", 401..=401),
            ("wrong", "GET /metrics", 401..=401),
            ("root:battery staple", "GET /status", 401..=401),
            ("root:correct horse", "GET /status", 200..=200),
            ("wrong", "GET /key?timeout=100ms", 503..=504),
            ("root:battery staple", "PUT /key?timeout=100ms", 503..=504),
        ] {
            let (status, response) = ask(&cluster, id, who, request, &Value::Null).await;
            assert!(expected.contains(&status), "member {id}, {request} by {who:?}: {status} {response}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_member_serves_no_request_before_it_has_the_auth_state() {
    let mut cluster = cluster_led_by_others().await;
    admin(&cluster, "", "PUT /v1/auth/users/root", json!({ "roles": ["root"] })).await;
    let root = token(&cluster, "", "root").await;
    admin(&cluster, "", "PUT /v1/auth", json!({ "enabled": true })).await;
    let file = cluster.dir().join("join.token");
    std::fs::write(&file, root).unwrap();

    let newcomer = 4;
    cluster.links.isolate(newcomer, &cluster.ids());
    let node = cluster.joiner(Some(newcomer));
    node.set(&format!("cluster.join_token_file={}", file.display()));
    node.start();
    let status = async || {
        let (status, response) = ask(&cluster, newcomer, "", "GET /status", &Value::Null).await;
        assert!([0, 401, 503].contains(&status), "{status} {response}");
        (status, response["detail"].as_str().unwrap_or_default().to_owned())
    };
    soon("the joining member to wait for the auth state", async || {
        status().await.1.contains("has not loaded the users yet")
    })
    .await;
    cluster.links.heal();
    soon("the joining member to catch up", async || status().await.0 == 401).await;
}
