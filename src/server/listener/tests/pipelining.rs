//! Valid requests reach the handler byte for byte, however they are pipelined and split.

use metcd_core::testing::random::Random;
use parking_lot::Mutex;

use super::http2::frame;
use super::*;

const SEEDS: u64 = 60;

/// The target, the header `x` and the body of a request.
type Sent = (String, String, Bytes);

/// Starts a server that records its requests.
async fn recorder() -> (Server, Arc<Mutex<Vec<Sent>>>) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let of_handler = seen.clone();
    let record = move |request: Request<Body>| async move {
        let (parts, body) = request.into_parts();
        let body = axum::body::to_bytes(body, 1 << 20).await.expect("a body");
        let target = parts.uri.path_and_query().expect("a target").to_string();
        let header = parts.headers["x"].to_str().expect("text").to_owned();
        of_handler.lock().push((target, header, body));
    };
    (Server::start(Router::new().fallback(record), short(TIMEOUT)).await, seen)
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.index(choices.len())]
}

/// Returns requests in the order of their targets. Their bodies resemble the parts of a request.
fn requests(random: &mut Random) -> Vec<Sent> {
    let (lines, long) = ("\r\n".repeat(70), "#x".repeat(1500));
    let request = "PUT /0#a HTTP/1.1\r\n";
    let parts = [
        "#",
        "#!/bin/sh\n",
        "\r\n",
        "\n",
        "0\r\n\r\n",
        "\0<",
        request,
        "content-length: 9\r\n",
        "A\x03a/b",
        &lines,
        &long,
    ];
    let count = 1 + random.index(9);
    let one = |at| {
        let body = String::from_iter((0..random.index(5)).map(|_| pick(random, &parts)));
        let query = pick(random, &["", "?a=%23", "/b?"]);
        (format!("/{at}{query}"), pick(random, &["", "#", "a/b #c"]).to_owned(), body.into())
    };
    (0..count).map(one).collect()
}

fn parts<'a>(random: &mut Random, mut bytes: &'a [u8]) -> Vec<&'a [u8]> {
    let mut length = || {
        let limit = pick(random, &[4, 40, 4000]);
        1 + random.index(limit)
    };
    std::iter::from_fn(|| bytes.split_off(..length().min(bytes.len().max(1)))).collect()
}

/// Returns the request and the offset of its body.
fn http1(random: &mut Random, (target, header, body): &Sent) -> (Vec<u8>, usize) {
    let (before, end) = (pick(random, &["", "", "\r\n", "\n\r\n"]), pick(random, &["\r\n", "\r\n", "\n"]));
    let is_chunked = random.below(3) == 0;
    let framing = match (is_chunked, random.below(3)) {
        (true, 0) => format!("Transfer-Encoding:\tChunked{end}"),
        (true, _) => format!("transfer-encoding: chunked{end}"),
        (false, 0) if body.is_empty() => String::new(),
        (false, 1) => format!("CONTENT-LENGTH:  00{} {end}", body.len()),
        (false, _) => format!("content-length:{0}{end}x-content-length: 7{end}", body.len()),
    };
    let mut sent = Vec::from(format!(
        "{before}PUT {target} HTTP/1.1{end}host: a{end}{framing}x: {header}{end}{end}"
    ));
    let head = sent.len();
    if !is_chunked {
        return ([&sent, &body[..]].concat(), head);
    }
    for chunk in parts(random, body) {
        let size = format!("{:02X}{}\r\n", chunk.len(), pick(random, &["", " ", ";a=#"]));
        sent.extend([size.as_bytes(), chunk, b"\r\n"].concat());
    }
    sent.extend(pick(random, &["0\r\n\r\n", "00\r\nt: #\r\n\r\n"]).bytes());
    (sent, head)
}

/// Sends the bytes with splits at random positions and at `cuts`. The server runs on this thread, and reads between two writes.
async fn send(random: &mut Random, server: &Server, bytes: &[u8], mut cuts: Vec<usize>) -> TcpStream {
    cuts.extend((0..random.scaled(64)).map(|_| random.index(bytes.len())));
    cuts.extend([0, bytes.len()]);
    cuts.sort_unstable();
    let mut stream = server.connect().await;
    stream.set_nodelay(true).expect("an option");
    for cut in cuts.windows(2) {
        // The server closes the connection after a rejection.
        let _ = stream.write_all(&bytes[cut[0]..cut[1]]).await;
        for _ in 0..8 {
            tokio::task::yield_now().await;
        }
    }
    stream
}

/// Sends the requests, also with splits near the ends of their headers. Returns the status codes.
async fn exchange(random: &mut Random, server: &Server, requests: &[Sent]) -> Vec<String> {
    let (mut bytes, mut cuts) = (Vec::new(), Vec::new());
    for request in requests {
        let (sent, head) = http1(random, request);
        cuts.extend((random.below(2) == 0).then_some(bytes.len() + head - random.index(6)));
        bytes.extend(sent);
    }
    let mut stream = send(random, server, &bytes, cuts).await;
    let _ = stream.shutdown().await;
    let responses = String::from_utf8(read_to_end(&mut stream).await).expect("text");
    let codes = responses.lines().filter_map(|line| line.strip_prefix("HTTP/1.1 "));
    codes.map(|line| line[..3].to_owned()).collect()
}

#[tokio::test]
async fn http1_requests_reach_the_handler_unchanged() {
    let (server, seen) = recorder().await;
    for seed in 0..SEEDS {
        let random = &mut Random(seed);
        let requests = requests(random);
        assert_eq!(
            exchange(random, &server, &requests).await,
            vec!["200"; requests.len()],
            "seed {seed}"
        );
        assert!(std::mem::take(&mut *seen.lock()) == requests, "seed {seed}");
    }
}

#[tokio::test]
async fn a_pipelined_target_with_a_fragment_is_rejected_after_the_earlier_requests() {
    let (server, seen) = recorder().await;
    for seed in 0..SEEDS {
        let random = &mut Random(seed);
        let requests = requests(random);
        let target = pick(random, &["/#", "/v1/kv?prefix=a/#tmp/", "http://a/b#c", "http://a#"]);
        let rejected = (target.to_owned(), String::new(), Bytes::new());
        let codes = exchange(random, &server, &[&requests[..], &[rejected]].concat()).await;
        assert_eq!(codes, [vec!["200"; requests.len()], vec!["400"]].concat(), "seed {seed}");
        assert!(std::mem::take(&mut *seen.lock()) == requests, "seed {seed}");
    }
}

#[tokio::test]
async fn endless_empty_lines_close_the_connection() {
    let server = Server::start(router(), short(2 * TIMEOUT)).await;
    let mut stream = server.send(&b"\r\n".repeat(100)).await;
    assert_eq!(read_to_end(&mut stream).await, b"");
}

/// Encodes a header block, with an `:authority` that can need a replacement.
fn header_frames(random: &mut Random, stream: u32, (target, header, _): &Sent) -> Vec<u8> {
    const CONTINUATION: u8 = 9;
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let authority = pick(random, &["a", "http://a:1", "#initially=[a:1;b:2]", ""]);
    // Each literal is either added to the dynamic table or not.
    let mut name = |index: u8| vec![index | pick(random, &[0, 0x40])];
    let fields = [
        vec![0x83, 0x86],
        name(4),
        text(target),
        name(1),
        text(authority),
        name(0),
        text("x"),
        text(header),
    ]
    .concat();
    let (first, rest) = fields.split_at(1 + random.index(fields.len()));
    let (mut flags, first) = match random.below(3) {
        0 => (0x28, [&[2, 0, 0, 0, 0, 9], first, &[0, 0]].concat()),
        _ => (0, first.to_vec()),
    };
    if rest.is_empty() {
        flags |= 4;
        return frame(HEADERS, flags, stream, &first);
    }
    [frame(HEADERS, flags, stream, &first), frame(CONTINUATION, 4, stream, rest)].concat()
}

#[tokio::test]
async fn http2_requests_reach_the_handler_unchanged() {
    let (server, seen) = recorder().await;
    for seed in 0..SEEDS {
        let random = &mut Random(seed);
        let requests = requests(random);
        let (mut bytes, mut bodies) = (http2::begin(), Vec::new());
        let mut unopened = (1..).step_by(2).zip(&requests).peekable();
        while unopened.peek().is_some() || !bodies.is_empty() {
            if (bodies.is_empty() || random.below(4) == 0)
                && let Some((stream, request)) = unopened.next()
            {
                bytes.extend(header_frames(random, stream, request));
                bodies.push((stream, parts(random, &request.2).into_iter()));
            }
            let at = random.index(bodies.len());
            let (stream, rest) = &mut bodies[at];
            bytes.extend(match (rest.next(), random.below(6)) {
                (Some(data), 0) => frame(0, 8, *stream, &[&[1], data, &[0]].concat()),
                (Some(data), 1) => [frame(0, 0, *stream, data), frame(0, 0, *stream, b"")].concat(),
                (Some(data), _) => frame(0, 0, *stream, data),
                (None, _) => frame(0, 1, bodies.remove(at).0, b""),
            });
        }
        let mut stream = send(random, &server, &bytes, Vec::new()).await;
        for _ in &requests {
            assert_eq!(next_frame(&mut stream, HEADERS).await.first(), Some(&0x88), "seed {seed}");
        }
        let mut seen = std::mem::take(&mut *seen.lock());
        seen.sort();
        assert!(seen == requests, "seed {seed}");
    }
}
