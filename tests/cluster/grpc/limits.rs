//! A client without permissions cannot use up the streams and connections of a member.

use std::time::Duration;

use metcd_harness::{eventually, soon};
use reqwest::Method;
use serde_json::json;

use super::client::*;
use super::*;

/// Enables authentication. Returns the tokens of `root` and of a user without permissions.
pub(super) async fn enable_authentication(cluster: &Cluster) -> [String; 2] {
    let mut tokens = Vec::new();
    for (user, roles) in [("root", json!(["root"])), ("guest", json!([]))] {
        cluster
            .call(
                Method::PUT,
                1,
                &format!("/v1/auth/users/{user}?timeout=60s"),
                Some(json!({ "roles": roles })),
            )
            .await;
        let (_, created) = cluster.post(1, "/v1/auth/tokens?timeout=60s", json!({ "user": user })).await;
        tokens.push(created["token"].as_str().unwrap().to_owned());
    }
    assert_eq!(
        cluster
            .call(Method::PUT, 1, "/v1/auth?timeout=60s", Some(json!({ "enabled": true })))
            .await
            .0,
        200
    );
    tokens.try_into().unwrap()
}

pub(super) fn connect(cluster: &mut Cluster, token: Option<&str>) -> Client {
    let mut client = Client::connect(cluster.node(1).client_port);
    client.metadata.extend(token.map(|token| ("token", token.to_owned())));
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_streams_of_anonymous_clients_do_not_affect_users() {
    let (mut cluster, mut anonymous) = start(Setup::of(1)).await;
    let [token, _] = enable_authentication(&cluster).await;
    let mut root = connect(&mut cluster, Some(&token));
    let idle = root.open(WATCH);
    root.ping();
    for _ in 0..512 + 50 {
        anonymous.open(WATCH);
        anonymous.open("/etcdserverpb.Auth/Authenticate");
    }
    while anonymous
        .responses
        .values()
        .filter(|response| response.status == UNAVAILABLE)
        .count()
        < 100
    {
        anonymous.read_frame();
    }
    assert_eq!(anonymous.call(HEALTH, b"").status, OK);
    root.send(idle, WATCH_A);
    root.expect_messages(idle, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_idle_streams_end_at_the_limit_of_a_user() {
    let (mut cluster, mut client) = start(Setup::of(1)).await;
    assert_eq!(client.call(GRANT, GRANT_7).status, OK);
    let [watch, renewals, idle] = [(WATCH, WATCH_A), (KEEP_ALIVE, RENEW_7), (KEEP_ALIVE, b"\x08\x09")].map(|(path, request)| {
        let stream = client.open(path);
        client.send(stream, request);
        client.expect_messages(stream, 1);
        stream
    });
    let _others = [(); 2].map(|()| {
        let mut other = connect(&mut cluster, None);
        for _ in 0..55 {
            for _ in 0..100 {
                other.open(WATCH);
            }
            other.ping();
        }
        other
    });
    assert_eq!(client.wait(idle, |_| false).status, UNAVAILABLE);
    assert_eq!(client.call(PUT, KEY_A).status, OK);
    client.send(renewals, RENEW_7);
    client.expect_messages(renewals, 2);
    client.expect_messages(watch, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_unary_calls_time_out_without_a_request() {
    let (_cluster, mut client) = start(Setup::of(1).set("limits.header_timeout=3s")).await;
    let [watch, silent, partial] = [WATCH, PUT, PUT].map(|path| client.open(path));
    client.frame(DATA, 0, partial, b"\0\0\0\0\x09abc");
    for stream in [silent, partial] {
        assert_eq!(client.wait(stream, |_| false).status, DEADLINE_EXCEEDED);
    }
    client.send(watch, WATCH_A);
    client.expect_messages(watch, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_cannot_hold_all_connections() {
    let (mut cluster, _) = start(Setup::of(1).set("limits.max_connections=32")).await;
    let [root, guest] = enable_authentication(&cluster).await;
    let mut watcher = connect(&mut cluster, Some(&root));
    let watch = watcher.open(WATCH);
    watcher.send(watch, WATCH_A);
    watcher.expect_messages(watch, 1);
    let request = metcd_harness::client().get(format!("{}/v1/watch?prefix=", cluster.url(1)));
    let mut http_watch = request.bearer_auth(&root).send().await.unwrap();

    let mut held = Vec::new();
    for token in [None, Some(guest.as_str())] {
        for _ in 0..64 {
            let mut client = connect(&mut cluster, token);
            assert_ne!(client.call(RANGE, KEY_A).status, OK);
            held.push(client);
        }
    }
    let put = [KEY_A, &field(2, b"written")].concat();
    assert_eq!(connect(&mut cluster, Some(&root)).call(PUT, &put).status, OK);
    watcher.expect_messages(watch, 2);
    let mut events = Vec::new();
    while !String::from_utf8_lossy(&events).contains("written") {
        events.extend(http_watch.chunk().await.unwrap().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_31_an_open_stream_creates_no_watch_while_an_authentication_change_is_pending() {
    let (mut cluster, mut client) = start(Setup::of(2)).await;
    let without_watches = client.open(WATCH);
    let stream = client.open(WATCH);
    client.send(stream, WATCH_A);
    client.expect_messages(stream, 1);
    eventually("a change that member 1 cannot commit", metcd_harness::SOON, async || {
        cluster.node(2).resume();
        cluster.have_lead(1, 1).await;
        cluster.node(2).pause();
        cluster
            .call(Method::PUT, 1, "/v1/auth/roles/pending?timeout=500ms", Some(json!({})))
            .await;
        (cluster.call(Method::GET, 1, "/status", None).await.0 == 503).then_some(())
    })
    .await;
    client.send(stream, WATCH_A);
    client.send(without_watches, WATCH_A);
    let response = client.wait(without_watches, |response| !response.messages.is_empty());
    assert_eq!((response.status, response.messages.len()), (UNAVAILABLE, 0));
    // The other stream keeps its watch, and gets the new one after the change is decided.
    client.ping();
    client.expect_messages(stream, 1);
    cluster.node(2).resume();
    client.expect_messages(stream, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarm_list_has_the_alarms_of_each_member_that_responds() {
    let mut cluster = Cluster::prepare(Setup::default()).await;
    cluster.node(2).set("limits.max_store_bytes=1000");
    cluster.start_all().await;
    assert_eq!(cluster.put(1, "a", &"v".repeat(2000)).await.unwrap(), 201);
    cluster.node(3).pause();
    eventually("member 1 to report the alarm of member 2", metcd_harness::SOON, async || {
        let (_, listed) = cluster.post(1, "/v3/maintenance/alarm", json!({})).await;
        (listed["alarms"] == json!([{"memberID": "2", "alarm": "NOSPACE"}])).then_some(())
    })
    .await;

    // `etcdctl endpoint health` fails only for the member that has the alarm.
    cluster.node(3).resume();
    for id in [1, 2] {
        let mut probe = Client::connect(cluster.node(id).client_port);
        let mut has_alarm = |is_health_check: bool| {
            if is_health_check {
                probe.call(RANGE, &field(1, b"health"));
            }
            let response = probe.call("/etcdserverpb.Maintenance/Alarm", b"");
            response.messages[0].ends_with(b"\x12\x04\x08\x02\x10\x01")
        };
        assert_eq!(has_alarm(true), id == 2);
        soon("the next list to be complete", async || has_alarm(false)).await;
    }
}

/// Opens a stream with one watch, sends one more after `age`, and checks that the first continues.
async fn expect_watch_above_the_limit_to_wait(setup: Setup, age: Duration) {
    const CANCEL_FIRST: &[u8] = b"\x12\0";
    let (_cluster, mut client) = start(setup.set("limits.max_watchers=1")).await;
    let stream = client.open(WATCH);
    client.send(stream, WATCH_A);
    client.expect_messages(stream, 1);
    tokio::time::sleep(age).await;
    client.send(stream, WATCH_A);
    client.ping();
    // A stream that moves to another member ends after 2 s.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(client.call(PUT, KEY_A).status, OK);
    client.expect_messages(stream, 2);
    client.send(stream, CANCEL_FIRST);
    client.expect_messages(stream, 4);

    // The member stops reading these requests, so the client could not free its permit.
    for _ in 0..100 {
        client.send(stream, WATCH_A);
    }
    assert_eq!(client.wait(stream, |_| false).status, UNAVAILABLE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_above_the_limit_does_not_interrupt_an_established_stream() {
    expect_watch_above_the_limit_to_wait(Setup::of(2), Duration::from_secs(11)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_above_the_limit_does_not_interrupt_a_stream_of_the_only_member() {
    expect_watch_above_the_limit_to_wait(Setup::of(1), Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_is_not_reported_as_expired_on_a_stream_from_before_authentication() {
    let (mut cluster, mut client) = start(Setup::of(1)).await;
    assert_eq!(client.call(GRANT, GRANT_7).status, OK);
    assert_eq!(client.call(PUT, &[KEY_A, b"\x18\x07"].concat()).status, OK);
    let stream = client.open(KEEP_ALIVE);
    client.send(stream, RENEW_7);
    client.expect_messages(stream, 1);
    cluster.call(Method::PUT, 1, "/v1/auth/users/anonymous", Some(json!({}))).await;
    let [root, _] = enable_authentication(&cluster).await;
    client.send(stream, RENEW_7);
    let response = client.wait(stream, |response| response.messages.len() > 1);
    assert_eq!((response.status, response.messages.len()), (UNAVAILABLE, 1));

    // Only a client with credentials gets the TTL, and a client without them does not retry forever.
    for token in [Some(root.as_str()), None] {
        let mut client = connect(&mut cluster, token);
        let response = client.call(KEEP_ALIVE, RENEW_7);
        let has_ttl = !response.messages[0].ends_with(b"\x10\x07");
        assert_eq!((response.status, has_ttl), (OK, token.is_some()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_with_all_permitted_watches_can_make_calls() {
    const WATCHES: usize = 10_200;
    let (_cluster, mut client) = start(Setup::of(1).set(&format!("limits.max_watchers={WATCHES}"))).await;
    for _ in 0..WATCHES / 200 {
        let streams = [(); 200].map(|()| client.open(WATCH));
        streams.iter().for_each(|stream| client.send(*stream, WATCH_A));
        streams.iter().for_each(|stream| client.expect_messages(*stream, 1));
    }
    assert_eq!(client.call(PUT, &field(1, b"b")).status, OK);
}
