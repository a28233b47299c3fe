//! Tests of retries, failover and reported outcomes against scripted servers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

use super::watch::{Message, WatchOptions};
use super::{Client, ClientError, Condition, ListOptions, Outcome, Range, TrustError};

/// Long enough for any scheduling delay.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Reaction of a scripted server to one request.
#[derive(Clone)]
enum Step {
    /// Responds with a status, headers and body.
    Answer(u16, &'static str, &'static str),
    /// Reads the request and closes the connection.
    Drop,
    /// Reads the request and never responds.
    Hang,
    /// Responds to the first request that hangs, instead of this one.
    AnswerFirst,
    /// Sends a body until the client closes the connection.
    Endless,
}

const CLUSTER: &str = "metcd-cluster: a\r\n";
const CREATED: Step = Step::Answer(201, "metcd-revision: 7\r\n", "");
const NO_LEADER: Step = Step::Answer(503, "", r#"{"status":503,"code":"no_leader","detail":"d","outcome":"not_applied"}"#);
const OVERLOADED: Step = Step::Answer(
    429,
    "retry-after: 1\r\n",
    r#"{"status":429,"code":"overloaded","detail":"d","outcome":"not_applied"}"#,
);
const LATE: Step = Step::Answer(504, "", r#"{"status":504,"code":"timeout","detail":"d","outcome":"unknown"}"#);
const QUOTA: Step = Step::Answer(
    507,
    "",
    r#"{"status":507,"code":"quota_exceeded","detail":"d","outcome":"not_applied"}"#,
);

/// A server that runs one step per request, repeats the last step and records all requests.
struct Scripted {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Scripted {
    async fn new(steps: &[Step]) -> Scripted {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (seen, steps) = (requests.clone(), steps.to_vec());
        tokio::spawn(async move {
            let mut number = 0;
            let mut hanging = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                while let Some(request) = read_request(&mut stream).await {
                    seen.lock().unwrap().push(request);
                    let step = steps.get(number).or(steps.last()).cloned();
                    number += 1;
                    match step {
                        Some(Step::Answer(status, headers, body)) => answer(&mut stream, status, headers, body).await,
                        Some(Step::Hang) => {
                            hanging.push(stream);
                            break;
                        }
                        Some(Step::AnswerFirst) => answer(&mut hanging[0], 201, "metcd-revision: 3\r\n", "").await,
                        Some(Step::Endless) => {
                            stream.write_all(b"HTTP/1.1 200 x\r\nmetcd-member: 1\r\n\r\n").await.unwrap();
                            let _ = tokio::io::copy(&mut tokio::io::repeat(b' '), &mut stream).await;
                            break;
                        }
                        Some(Step::Drop) | None => break,
                    }
                }
            }
        });
        Scripted { url, requests }
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

async fn read_request(stream: &mut TcpStream) -> Option<String> {
    let mut request = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        let read = stream.read(&mut chunk).await.ok().filter(|read| *read > 0)?;
        request.extend_from_slice(&chunk[..read]);
        let text = String::from_utf8_lossy(&request).into_owned();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        if body.len() >= length.map_or(0, |length| length.parse().unwrap()) {
            return Some(text);
        }
    }
}

async fn answer(stream: &mut TcpStream, status: u16, headers: &str, body: &str) {
    let member = if body.starts_with("<html") { "" } else { "metcd-member: 1\r\n" };
    let text = format!(
        "HTTP/1.1 {status} x\r\n{member}{headers}content-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(text.as_bytes()).await.unwrap();
}

fn key_of(request: &str) -> &str {
    request
        .lines()
        .find_map(|line| line.strip_prefix("idempotency-key: "))
        .expect("a key")
}

/// A reserved port without a listener.
struct ClosedPort {
    url: String,
    _socket: TcpSocket,
}

impl ClosedPort {
    fn new() -> ClosedPort {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        ClosedPort {
            url: format!("http://{}", socket.local_addr().unwrap()),
            _socket: socket,
        }
    }
}

fn client(urls: &[&str]) -> Client {
    Client::new(urls).unwrap().with_timeout(TIMEOUT)
}

/// Returns the error that a client with a short timeout gets after several rejected attempts.
async fn hurried(server: &Scripted, absent: &[ClosedPort]) -> ClientError {
    let absent = absent.iter().map(|closed| closed.url.as_str());
    let urls: Vec<&str> = std::iter::once(server.url.as_str()).chain(absent).collect();
    let client = client(&urls).with_timeout(Duration::from_millis(400));
    let heard = async {
        loop {
            let before = server.requests().len();
            let error = client.put(b"a", "1").await.unwrap_err();
            // A scheduling delay can make the deadline expire too early or during a request. Repeat in that case.
            if server.requests().len() > before + 1 && !matches!(error, ClientError::Deadline { .. }) {
                return error;
            }
        }
    };
    timeout(TIMEOUT, heard).await.expect("the deadline bounds all attempts together")
}

#[tokio::test]
async fn client_fails_over_and_keeps_the_working_endpoint() {
    let (busy, good) = (Scripted::new(&[NO_LEADER]).await, Scripted::new(&[CREATED]).await);
    let closed = ClosedPort::new();
    let client = client(&[&closed.url, &busy.url, &good.url]);
    assert_eq!(client.put(b"a", "1").await.unwrap().revision, 7);
    assert_eq!(client.put(b"a", "1").await.unwrap().revision, 7);
    assert_eq!((busy.requests().len(), good.requests().len()), (1, 2));
}

#[tokio::test]
async fn a_response_that_is_too_large_is_not_requested_again() {
    let (first, second) = (Scripted::new(&[Step::Endless]).await, Scripted::new(&[Step::Endless]).await);
    let client = client(&[&first.url, &second.url]);
    let error = client.history(&Range::prefix("a"), &Default::default()).await.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (Some("response_too_large"), Outcome::NotApplied));
    assert_eq!((first.requests().len(), second.requests().len()), (1, 0));
    assert_eq!(client.put(b"a", "1").await.unwrap_err().outcome(), Outcome::Unknown);
}

/// A server can report arbitrary client URLs for other members.
#[tokio::test]
async fn plaintext_token_is_sent_only_to_configured_endpoints() {
    let (given, named) = (Scripted::new(&[CREATED]).await, Scripted::new(&[CREATED]).await);
    let client = client(&[&given.url]).with_token("mct_1_x").unwrap();
    for url in [&given.url, &named.url] {
        client.with_endpoints([url]).unwrap().put(b"a", "1").await.unwrap();
    }
    let has_token = |server: &Scripted| server.requests()[0].contains("authorization: Bearer mct_1_x");
    assert!(has_token(&given) && !has_token(&named));
}

#[tokio::test]
async fn lost_put_is_retried_with_the_same_idempotency_key() {
    let (losing, good) = (Scripted::new(&[Step::Drop]).await, Scripted::new(&[CREATED]).await);
    let client = client(&[&losing.url, &good.url]);
    assert_eq!(client.put(b"a", "1").await.unwrap().revision, 7);
    client.put(b"a", "1").await.unwrap();
    let (lost, sent) = (losing.requests(), good.requests());
    assert_eq!(key_of(&lost[0]), key_of(&sent[0]));
    assert_ne!(key_of(&sent[0]), key_of(&sent[1]));
    assert!(key_of(&sent[0]).starts_with("metcd-session:"));
}

#[tokio::test]
async fn a_lost_mutation_without_a_key_is_unknown_and_not_sent_again() {
    let (losing, good) = (Scripted::new(&[Step::Drop]).await, Scripted::new(&[CREATED]).await);
    let error = client(&[&losing.url, &good.url]).remove_member(3, false).await.unwrap_err();
    assert!(
        matches!(
            error,
            ClientError::Lost {
                outcome: Outcome::Unknown,
                ..
            }
        ),
        "{error:?}"
    );
    assert!(good.requests().is_empty());
    // A write that is known not to be applied can fail over.
    let busy = Scripted::new(&[NO_LEADER]).await;
    client(&[&busy.url, &good.url]).remove_member(3, false).await.unwrap();
}

#[tokio::test]
async fn overload_causes_failover_or_retry_even_without_an_idempotency_key() {
    let (full, good) = (Scripted::new(&[OVERLOADED]).await, Scripted::new(&[CREATED]).await);
    let both = client(&[&full.url, &good.url]);
    assert_eq!(both.put(b"a", "1").await.unwrap().revision, 7);
    assert_eq!((full.requests().len(), good.requests().len()), (1, 1));
    assert_eq!(key_of(&full.requests()[0]), key_of(&good.requests()[0]));
    let (full, good) = (Scripted::new(&[OVERLOADED]).await, Scripted::new(&[CREATED]).await);
    client(&[&full.url, &good.url]).remove_member(3, false).await.unwrap();
    assert_eq!((full.requests().len(), good.requests().len()), (1, 1));

    let recovering = Scripted::new(&[OVERLOADED, OVERLOADED, CREATED]).await;
    client(&[&recovering.url]).remove_member(3, false).await.unwrap();
    assert_eq!(recovering.requests().len(), 3);

    let full = Scripted::new(&[OVERLOADED]).await;
    let error = hurried(&full, &[]).await;
    assert_eq!((error.code(), error.outcome()), (Some("overloaded"), Outcome::NotApplied));
}

#[tokio::test]
async fn timed_out_write_without_a_key_is_unknown_and_not_retried() {
    let (late, good) = (Scripted::new(&[LATE]).await, Scripted::new(&[CREATED]).await);
    let error = client(&[&late.url, &good.url]).remove_member(3, false).await.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (Some("timeout"), Outcome::Unknown));
    assert_eq!((late.requests().len(), good.requests().len()), (1, 0));
    // With an idempotency key, the server deduplicates the retry.
    client(&[&late.url, &good.url]).put(b"a", "1").await.unwrap();
    assert_eq!((late.requests().len(), good.requests().len()), (2, 1));
    assert_eq!(key_of(&late.requests()[1]), key_of(&good.requests()[0]));
}

#[tokio::test]
async fn error_after_a_lost_attempt_reports_an_unknown_outcome() {
    let losing = Scripted::new(&[Step::Drop, QUOTA]).await;
    let error = client(&[&losing.url]).put(b"a", "1").await.unwrap_err();
    assert_eq!((error.code(), error.outcome()), (Some("quota_exceeded"), Outcome::Unknown));
    let quota = Scripted::new(&[QUOTA]).await;
    let error = client(&[&quota.url]).put(b"a", "1").await.unwrap_err();
    assert_eq!((error.outcome(), quota.requests().len()), (Outcome::NotApplied, 1));
}

#[tokio::test]
async fn the_deadline_bounds_all_attempts_together() {
    let busy = Scripted::new(&[NO_LEADER]).await;
    let error = hurried(&busy, &[]).await;
    assert_eq!((error.code(), error.outcome()), (Some("no_leader"), Outcome::NotApplied));
    let hanging = Scripted::new(&[Step::Hang]).await;
    let hurried = client(&[&hanging.url]).with_timeout(Duration::from_millis(300));
    assert_eq!(hurried.put(b"a", "1").await.unwrap_err().outcome(), Outcome::Unknown);
    assert_eq!(hurried.get(b"a").await.unwrap_err().outcome(), Outcome::NotApplied);
}

#[tokio::test]
async fn a_member_that_hangs_does_not_use_up_the_deadline() {
    let (hanging, good) = (Scripted::new(&[Step::Hang]).await, Scripted::new(&[CREATED]).await);
    let client = client(&[&hanging.url, &good.url]).with_timeout(Duration::from_secs(20));
    let late = Scripted::new(&[LATE, CREATED]).await;
    assert_eq!(client.only(1).unwrap().put(b"a", "1").await.unwrap().revision, 7);
    assert_eq!(
        super::tests::client(&[&late.url]).put(b"a", "1").await.unwrap().revision,
        7,
        "a 504 is retried"
    );
    assert_eq!(client.put(b"a", "1").await.unwrap().revision, 7);
}

#[tokio::test]
async fn unreachable_endpoints_fail_immediately() {
    let closed = [ClosedPort::new(), ClosedPort::new()];
    let begun = Instant::now();
    let error = client(&[&closed[0].url, &closed[1].url]).put(b"a", "1").await.unwrap_err();
    assert!(
        matches!(error, ClientError::Unreachable(_)) && error.outcome() == Outcome::NotApplied,
        "{error:?}"
    );
    assert!(begun.elapsed() < TIMEOUT / 2);
}

#[tokio::test]
async fn server_error_takes_precedence_over_connection_errors() {
    for absent in 1..=2 {
        let busy = Scripted::new(&[NO_LEADER]).await;
        let absent: Vec<ClosedPort> = (0..absent).map(|_| ClosedPort::new()).collect();
        let error = hurried(&busy, &absent).await;
        assert_eq!(error.code(), Some("no_leader"), "{error}");
    }
}

#[tokio::test]
async fn requests_conform_to_the_http_api() {
    let server = Scripted::new(&[Step::Answer(204, "metcd-revision: 7\r\n", "")]).await;
    let client = client(&[&server.url]).with_serializable_reads(true);
    client
        .put_with(
            b"..",
            "1",
            &super::PutOptions {
                condition: Condition::Revision(3),
                ..Default::default()
            },
        )
        .await
        .unwrap();
    client.delete(b"a/\xff", Condition::Exists).await.unwrap();
    let _ = client.get(b"a b").await;
    assert!(client.put(b"", "1").await.is_err(), "an empty key is never sent");
    let seen = server.requests();
    assert!(
        seen[0].starts_with("PUT /v1/kv/..?timeout=") && seen[0].contains("if-match: \"3\"\r\n"),
        "{}",
        seen[0]
    );
    assert!(
        seen[1].starts_with("DELETE /v1/kv/a%2F%FF?timeout=") && seen[1].contains("if-match: *\r\n"),
        "{}",
        seen[1]
    );
    assert!(
        seen[2].starts_with("GET /v1/kv/a%20b?consistency=serializable&timeout="),
        "{}",
        seen[2]
    );
    assert_eq!(seen.len(), 3);
}

#[tokio::test]
async fn truncated_list_is_an_error() {
    let cut = "{\"key\":\"a\",\"value\":\"1\",\"mod_revision\":2}\n";
    let server = Scripted::new(&[Step::Answer(200, CLUSTER, cut)]).await;
    let mut scan = client(&[&server.url])
        .scan(&Range::Prefix(Vec::new()), &ListOptions::default())
        .await
        .unwrap();
    assert_eq!(scan.next().await.unwrap().unwrap().value, b"1");
    assert!(matches!(scan.next().await, Err(ClientError::Protocol(_))));
}

#[tokio::test]
async fn long_watch_interruption_is_reported_once() {
    const FIRST: &str = "{\"type\":\"open\",\"revision\":4}\n";
    const THEN: &str = "{\"type\":\"open\",\"revision\":4}\n{\"type\":\"change\",\"revision\":5,\"events\":[]}\n";
    let mut steps = vec![Step::Answer(200, CLUSTER, FIRST)];
    // More errors than the first reconnect can consume, even with the shortest backoff.
    steps.resize(20, NO_LEADER);
    steps.push(Step::Answer(200, CLUSTER, THEN));
    let server = Scripted::new(&steps).await;
    let client = client(&[&server.url]).with_timeout(Duration::from_secs(5));
    let mut watch = client.watch(WatchOptions::key(b"a")).await.unwrap();
    assert_eq!(watch.next().await.unwrap(), Message::Open { revision: 4 });
    let Message::Interrupted { why } = watch.next().await.unwrap() else {
        panic!("the interruption was not reported");
    };
    // The deadline may have expired during a request.
    assert!(why.contains("no_leader") || why.contains("no response"), "{why}");
    assert!(matches!(watch.next().await.unwrap(), Message::Change { revision: 5, .. }));
}

#[tokio::test]
async fn watch_resumes_after_interruption_and_fails_on_compaction() {
    const FIRST: &str =
        "{\"type\":\"open\",\"revision\":4}\n{\"type\":\"change\",\"revision\":5,\"events\":[]}\n{\"type\":\"change\",\"rev";
    const SECOND: &str = "{\"type\":\"open\",\"revision\":5}\n{\"type\":\"change\",\"revision\":6,\"events\":[]}\n\
                          {\"type\":\"error\",\"code\":\"shutting_down\",\"detail\":\"d\"}\n";
    const THIRD: &str = "{\"type\":\"error\",\"code\":\"compacted\",\"detail\":\"d\",\"compacted_revision\":9}\n";
    let server = Scripted::new(&[
        Step::Answer(200, CLUSTER, FIRST),
        NO_LEADER,
        Step::Answer(200, CLUSTER, SECOND),
        Step::Answer(200, CLUSTER, THIRD),
    ])
    .await;
    let mut watch = client(&[&server.url]).watch(WatchOptions::key(b"a")).await.unwrap();
    assert_eq!(watch.next().await.unwrap(), Message::Open { revision: 4 });
    for revision in [5, 6] {
        assert_eq!(
            watch.next().await.unwrap(),
            Message::Change {
                revision,
                events: Vec::new()
            }
        );
    }
    let error = watch.next().await.unwrap_err();
    assert_eq!(
        (error.code(), error.problem().unwrap().compacted_revision),
        (Some("compacted"), Some(9))
    );
    let resumed: Vec<Option<String>> = server
        .requests()
        .iter()
        .map(|request| {
            request
                .lines()
                .find_map(|line| line.strip_prefix("last-event-id: "))
                .map(str::to_owned)
        })
        .collect();
    assert_eq!(resumed, [None, Some("5".to_owned()), Some("5".to_owned()), Some("6".to_owned())]);
}

#[tokio::test]
async fn rejected_timeout_is_recognized_without_its_message() {
    const INVALID: Step = Step::Answer(
        400,
        "",
        r#"{"status":400,"code":"invalid_request","detail":"d","outcome":"not_applied"}"#,
    );
    let server = Scripted::new(&[INVALID, INVALID, INVALID, OVERLOADED, INVALID, CREATED]).await;
    let client = client(&[&server.url]);
    assert_eq!(client.put(b"invalid", "").await.unwrap_err().code(), Some("invalid_request"));
    for key in [b"a", b"b"] {
        client.put(key, "").await.unwrap();
    }
    let with_timeout: Vec<bool> = server.requests().iter().map(|request| request.contains("?timeout=")).collect();
    assert_eq!(with_timeout, [true, false, true, false, true, false, false]);
}

const PAGE: Step = Step::Answer(404, "", "<html>");
const OPEN: &str = "{\"type\":\"open\",\"revision\":4}\n";
const CHANGE: &str = "{\"type\":\"change\",\"revision\":5,\"events\":[]}\n";

#[tokio::test]
async fn page_of_a_proxy_is_retried_and_is_no_result() {
    let server = Scripted::new(&[PAGE, Step::Answer(502, "", ""), CREATED, PAGE]).await;
    assert_eq!(client(&[&server.url]).put(b"a", "1").await.unwrap().revision, 7);
    let error = hurried(&server, &[]).await;
    assert!(!error.is_not_met() && error.outcome() == Outcome::Unknown, "{error:?}");
}

#[tokio::test]
async fn deletion_of_an_empty_prefix_is_not_sent() {
    let server = Scripted::new(&[CREATED]).await;
    let error = client(&[&server.url]).delete_range(&Range::Prefix(Vec::new())).await.unwrap_err();
    assert!(error.to_string().contains("Range::all()"), "{error}");
    assert!(server.requests().is_empty());
}

#[tokio::test]
async fn login_page_of_a_gateway_is_no_success() {
    const LOGIN: Step = Step::Answer(200, "", "<html>Log in</html>");
    let server = Scripted::new(&[LOGIN, CREATED, LOGIN]).await;
    assert_eq!(client(&[&server.url]).put(b"a", "1").await.unwrap().revision, 7);
    let hurried = client(&[&server.url]).with_timeout(Duration::from_millis(500));
    assert_eq!(hurried.remove_user("bob").await.unwrap_err().outcome(), Outcome::Unknown);
    assert!(hurried.watch(WatchOptions::key(b"a")).await.is_err());
}

#[tokio::test]
async fn single_endpoint_gets_a_second_attempt_while_the_first_continues() {
    let revision_after = async |second: Step| {
        let server = Scripted::new(&[Step::Hang, second]).await;
        let client = client(&[&server.url]).with_timeout(Duration::from_secs(20));
        let put = client.put(b"a", "1").await.unwrap();
        assert_eq!(key_of(&server.requests()[0]), key_of(&server.requests()[1]));
        put.revision
    };
    assert_eq!(tokio::join!(revision_after(CREATED), revision_after(Step::AnswerFirst)), (7, 3));
}

#[tokio::test]
async fn impatient_caller_leaves_a_member_that_hangs() {
    let hanging = Scripted::new(&[Step::Hang]).await;
    let good = Scripted::new(&[CREATED]).await;
    let client = client(&[&hanging.url, &good.url]);
    timeout(Duration::from_millis(100), client.put(b"a", "1")).await.unwrap_err();
    assert_eq!(client.endpoints.preferred(), 1);
}

#[tokio::test]
async fn watch_resumes_although_each_call_is_dropped() {
    let server = Scripted::new(&[Step::Answer(200, CLUSTER, OPEN), PAGE, Step::Answer(200, CLUSTER, CHANGE)]).await;
    let mut watch = client(&[&server.url]).watch(WatchOptions::key(b"a")).await.unwrap();
    let change = async {
        while !matches!(
            timeout(Duration::from_millis(1), watch.next()).await,
            Ok(Ok(Message::Change { .. }))
        ) {}
    };
    timeout(TIMEOUT, change).await.unwrap();
}

#[tokio::test]
async fn errors_name_no_flags() {
    let closed = ClosedPort::new();
    let late = ClientError::Deadline {
        timeout: TIMEOUT,
        outcome: Outcome::NotApplied,
    };
    let mut messages = vec![late.to_string(), client(&[&closed.url]).get(b"a").await.unwrap_err().to_string()];
    messages.extend([TrustError::NoSystem, TrustError::UnknownIssuer, TrustError::CertificateRequired].map(|error| error.to_string()));
    assert!(!messages.concat().contains("--"), "{messages:?}");
}

#[tokio::test]
async fn stream_of_a_watch_ends_at_another_cluster() {
    let steps = [
        Step::Answer(200, CLUSTER, OPEN),
        Step::Answer(200, CLUSTER, CHANGE),
        Step::Answer(200, "metcd-cluster: b\r\n", CHANGE),
    ];
    let server = Scripted::new(&steps).await;
    let watch = client(&[&server.url]).key("a").watch().await.unwrap();
    let items: Vec<_> = timeout(TIMEOUT, futures_util::StreamExt::collect(watch)).await.unwrap();
    assert!(
        matches!(&items[..], [Ok(_), Ok(_), Err(error)] if error.code() == Some("compacted")),
        "{items:?}"
    );
}

#[tokio::test]
async fn watch_without_the_cluster_header_is_an_error() {
    let server = Scripted::new(&[Step::Answer(200, "", OPEN)]).await;
    let error = client(&[&server.url]).key("a").watch().await.unwrap_err();
    assert!(error.to_string().contains("Metcd-Cluster is missing"), "{error}");
}

#[tokio::test]
async fn local_copy_reports_a_watch_without_the_cluster_header() {
    let list = Step::Answer(
        200,
        "connection: close\r\nmetcd-cluster: a\r\n",
        r#"{"revision":1,"count":0,"more":false,"kvs":[]}"#,
    );
    let server = Scripted::new(&[list, Step::Answer(200, "", OPEN)]).await;
    let mut copy = client(&[&server.url]).local_copy(Range::all()).await.unwrap();
    let error = timeout(TIMEOUT, copy.changed()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("Metcd-Cluster is missing"), "{error}");
}

#[tokio::test]
async fn lock_waiter_polls_without_the_cluster_header() {
    const OWN: &str = r#"{"key":"l/7","value":"","create_revision":7,"mod_revision":7,"version":1,"lease":"7"}"#;
    let other = OWN.replace('7', "6");
    let answer = |body| Step::Answer(200, "connection: close\r\nmetcd-revision: 7\r\n", body);
    let queue = |kvs: &str| &*format!(r#"{{"revision":7,"count":2,"more":false,"kvs":[{kvs}]}}"#).leak();
    let lease = r#"{"id":"7","ttl":3600}"#;
    let server = Scripted::new(&[lease, lease, "", queue(&format!("{other},{OWN}")), OPEN, queue(OWN)].map(answer)).await;
    let mut lock = super::Lock::prepare(&client(&[&server.url]), b"l", 60 * TIMEOUT).await.unwrap();
    timeout(TIMEOUT, lock.renewed().changed()).await.unwrap().unwrap();
    lock.join("".into()).await.unwrap();
    timeout(TIMEOUT, lock.wait_for_turn()).await.unwrap().unwrap();
    assert!(server.requests()[4].contains("/v1/watch"));
}

#[tokio::test]
async fn token_function_is_called_after_its_failure_and_after_a_rejection() {
    const REJECTED: Step = Step::Answer(401, "", r#"{"status":401,"code":"unauthenticated","outcome":"not_applied"}"#);
    let server = Scripted::new(&[CREATED, REJECTED, CREATED, REJECTED]).await;
    let tokens = Mutex::new([Err("offline"), Ok("first"), Ok("second"), Ok("third")].into_iter());
    let next = move || std::future::ready(tokens.lock().unwrap().next().unwrap().map(str::to_owned));
    let client = client(&[&server.url]).with_token_fn(next);
    client.put(b"a", "1").await.unwrap();
    client.put(b"a", "2").await.unwrap();
    assert_eq!(client.put(b"a", "3").await.unwrap_err().code(), Some("unauthenticated"));
    for (request, token) in server.requests().iter().zip(["first", "first", "second", "second", "third"]) {
        assert!(request.contains(&format!("Bearer {token}")), "{request}");
    }
}

#[tokio::test]
async fn lease_that_expired_before_the_response_to_its_grant_is_not_returned() {
    let replayed = Step::Answer(201, "", r#"{"id":"7","ttl":0.03}"#);
    let gone = Step::Answer(404, "", r#"{"status":404,"code":"lease_not_found","detail":"d"}"#);
    let server = Scripted::new(&[OVERLOADED, replayed, gone]).await;
    let error = client(&[&server.url]).keep_lease(Duration::from_millis(30)).await.unwrap_err();
    assert_eq!(error.code(), Some("lease_not_found"));
}

#[test]
fn watch_has_no_time_limit_by_default() {
    assert_eq!(WatchOptions::key(b"a").outage, Duration::MAX);
}

#[tokio::test]
async fn local_copy_reports_a_rejection_once_and_resumes() {
    const DENIED: Step = Step::Answer(403, "", r#"{"status":403,"code":"permission_denied"}"#);
    const EMPTY: Step = Step::Answer(200, CLUSTER, r#"{"revision":4,"kvs":[],"count":0,"more":false,"next":null}"#);
    let server = Scripted::new(&[EMPTY, DENIED, DENIED, EMPTY, Step::Hang]).await;
    let mut copy = client(&[&server.url]).local_copy(Range::prefix("a")).await.unwrap();
    assert_eq!(copy.changed().await.unwrap_err().code(), Some("permission_denied"));
    timeout(TIMEOUT, copy.changed()).await.unwrap().unwrap();
    assert!(copy.is_current());
}

#[tokio::test]
async fn membership_marks_a_witness() {
    const LIST: &str = r#"{"cluster_id":"00000000000000c1","leader":1,"members":[
        {"id":1,"name":"a","peer_url":"http://a:1","client_url":"http://a:2","role":"voter","healthy":null},
        {"id":2,"name":"b","peer_url":"http://b:1","client_url":"","role":"voter","healthy":false,"match_index":7,"witness":true,
         "impairment":{"member":2,"resource":"disk","stalled":true,"seconds":4,"detail":"d"},"version":null}]}"#;
    let server = Scripted::new(&[Step::Answer(200, CLUSTER, LIST)]).await;
    let client = Client::new([&server.url]).unwrap().with_timeout(TIMEOUT);
    let members = client.membership().await.unwrap().members;
    assert!(!members[0].witness && members[0].impairment.is_none());
    assert!(members[1].witness && members[1].impairment.as_ref().is_some_and(|impairment| impairment.stalled));
}
