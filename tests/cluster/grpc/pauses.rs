//! Backlogs that must not close a connection.

use super::client::*;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_cancellations_during_a_pause_are_served() {
    let (mut cluster, mut client) = start(Setup::of(1)).await;
    assert_eq!(client.call(GRANT, GRANT_7).status, OK);
    let (renewals, watches) = (client.open(KEEP_ALIVE), client.open(WATCH));
    cluster.node(1).pause();
    for _ in 0..1500 {
        client.send(renewals, RENEW_7);
        client.send(watches, WATCH_A);
    }
    client.flush();
    cluster.node(1).resume();
    client.expect_messages(renewals, 1500);
    client.expect_messages(watches, 1500);

    cluster.node(1).pause();
    for _ in 0..500 {
        let stream = client.open(RANGE);
        client.send(stream, KEY_A);
        client.frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]);
    }
    client.flush();
    cluster.node(1).resume();
    assert_eq!(client.call(PUT, KEY_A).status, OK);
    client.expect_messages(watches, 3000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_read_ahead_while_responses_are_blocked() {
    let (_cluster, mut client) = start(Setup::of(1)).await;
    client.frame(SETTINGS, 0, 0, b"\0\x04\0\0\0\0");
    let streams = [client.open(WATCH), client.open(WATCH)];
    // The responses to the first requests block both handlers. 80,000 empty requests follow in frames that cannot be merged.
    for (request, count) in [(WATCH_A, 10), (b"", 40_000), (WATCH_A, 1)] {
        for number in 0..count {
            for stream in streams {
                client.send(stream, request);
            }
            if number % 1000 == 0 {
                client.ping();
            }
        }
    }
    client.frame(SETTINGS, 0, 0, OPEN_WINDOW);
    for stream in streams {
        client.expect_messages(stream, 11);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_messages_for_failed_calls_are_ignored() {
    let (_cluster, mut client) = start(Setup::of(1)).await;
    let streams: Vec<u32> = (0..1500).map(|_| client.open("/no.Service/Method")).collect();
    for &stream in &streams {
        assert_eq!(client.wait(stream, |_| false).status, UNIMPLEMENTED);
    }
    for stream in streams {
        client.send(stream, KEY_A);
    }
    assert_eq!(client.call(RANGE, KEY_A).status, OK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_data_frames_are_ignored() {
    let (_cluster, mut client) = start(Setup::of(1)).await;
    let stream = client.open(WATCH);
    for _ in 0..200 {
        client.frame(DATA, 0, stream, b"");
    }
    client.send(stream, WATCH_A);
    client.expect_messages(stream, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_keep_alives_during_an_election_each_get_a_response() {
    #[derive(prost::Message)]
    struct KeepAliveResponse {
        #[prost(int64, tag = "2")]
        id: i64,
        #[prost(int64, tag = "3")]
        ttl: i64,
    }
    let lease_exists = |message: &Vec<u8>| {
        let response: KeepAliveResponse = prost::Message::decode(&message[..]).unwrap();
        (response.id, response.ttl > 0)
    };
    let (mut cluster, mut client) = start(Setup::of(3)).await;
    cluster.have_lead(1, 2).await;
    assert_eq!(client.call(GRANT, GRANT_7).status, OK);
    cluster.node(2).kill();
    let stream = client.open(KEEP_ALIVE);
    for _ in 0..10_000 {
        client.send(stream, RENEW_7);
        client.send(stream, b"\x08\x09");
    }
    client.expect_messages(stream, 20_000);

    // A later request must not reuse an earlier renewal.
    assert_eq!(client.call("/etcdserverpb.Lease/LeaseRevoke", RENEW_7).status, OK);
    client.send(stream, RENEW_7);
    client.frame(DATA, END_STREAM, stream, b"");
    let response = client.wait(stream, |_| false);
    assert_eq!(response.status, OK);
    let mut responses: Vec<(i64, bool)> = response.messages.iter().map(lease_exists).collect();
    assert_eq!(responses.pop(), Some((7, false)));
    // The responses for one lease can overtake a slow renewal of the other.
    responses.sort_unstable();
    assert!(responses == [vec![(7, true); 10_000], vec![(9, false); 10_000]].concat());
}
