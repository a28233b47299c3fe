//! Connection handling: descriptor exhaustion, aborted responses and draining before shutdown.

use std::io::{ErrorKind, Read as _, Write as _};
use std::time::{Duration, Instant};

use metcd_harness::{Cluster, SOON, Setup, assert_lacks, eventually, in_time, noise, not_tested, soon};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Sends a request and reads until the response headers are complete or the connection closes.
async fn ask(port: u16, request: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    // The server may have closed the connection already.
    let _ = stream.write_all(request.as_bytes()).await;
    let mut response = Vec::new();
    while !response.windows(4).any(|end| end == b"\r\n\r\n") {
        match in_time("a response or a closed connection", stream.read_buf(&mut response)).await {
            Ok(0) | Err(_) => break,
            Ok(_) => {}
        }
    }
    (stream, String::from_utf8_lossy(&response).into_owned())
}

/// Writes enough data to require new log segments and snapshots. Failed puts are retried, because the client occasionally opens an extra
/// connection that is rejected.
async fn write_much(cluster: &Cluster, round: &str) {
    let value = noise(20_000);
    for n in 0..400 {
        let key = format!("{round}/{n}");
        soon(&key, async || {
            let written = cluster.put(1, &key, &value).await;
            written.is_ok_and(|status| status.is_success())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_cannot_exhaust_the_descriptors_of_the_log() {
    for (wal, store) in [("sled", "memory"), ("raft-engine", "sled")] {
        let setup = Setup::of(1).engines(wal, store).snapshots(100, 10);
        let mut cluster = Cluster::prepare(setup).await;
        cluster.node(1).open_files = Some("-n 256".into());
        cluster.node(1).start();
        // The harness keeps its connection from here on.
        cluster.all_ready().await;
        let (client_port, peer_port) = (cluster.node(1).client_port, cluster.node(1).peer_port);
        let mut open = Vec::new();
        let (mut rejected, mut closed) = (0, 0);
        for _ in 0..300 {
            let (stream, response) = ask(client_port, "GET /v1/watch?prefix=w HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
            match response.get(..13) {
                Some("HTTP/1.1 200 ") => open.push(stream),
                Some("HTTP/1.1 429 ") => rejected += 1,
                // A reset can arrive before the response.
                None => closed += 1,
                Some(_) => panic!("{response:?}"),
            }
        }
        assert!(
            open.len() > 30 && rejected > 10 * closed,
            "{} watches, {rejected} rejected, {closed} closed",
            open.len()
        );
        write_much(&cluster, "clients").await;
        for _ in 0..300 {
            open.push(TcpStream::connect(("127.0.0.1", peer_port)).await.unwrap());
        }
        write_much(&cluster, "peers").await;
        let backup = eventually("a backup", SOON, async || {
            let response = cluster.http.get(format!("{}/v1/snapshot", cluster.url(1))).send().await.ok()?;
            response.status().is_success().then_some(response)?.bytes().await.ok()
        });
        assert!(backup.await.len() > 20_000);
        drop(open);
        soon("a new connection to be accepted", async || {
            let (_, response) = ask(client_port, "GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
            response.starts_with("HTTP/1.1 200 ")
        })
        .await;
        assert!(cluster.node(1).is_running());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soft_open_file_limit_is_raised_to_the_hard_limit() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    cluster.node(1).open_files = Some("-Sn 100".into());
    cluster.node(1).start();
    cluster.all_ready().await;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", cluster.node(1).pid())).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let limits: Vec<&str> = line.split_whitespace().collect();
    assert!(limits[0] == limits[1] && limits[0] != "100", "{line}");
}

/// nginx uses HTTP/1.0 by default, in which closing the connection marks the end of the body.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_http_1_0_list_or_backup_does_not_look_complete() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    let port = cluster.node(1).client_port;
    write_much(&cluster, "list").await;
    let paths = ["/v1/kv?prefix= HTTP/1.0\r\naccept: application/x-ndjson", "/v1/snapshot HTTP/1.0"];
    let mut broken = Vec::new();
    for path in paths {
        let request = format!("GET {path}\r\nhost: localhost\r\n\r\n");
        let (mut whole, _) = ask(port, &request).await;
        let mut rest = Vec::new();
        in_time("the end", whole.read_to_end(&mut rest)).await.expect("a clean close");
        assert!(rest.len() > 4_000_000, "{} bytes", rest.len());
        let (stream, response) = ask(port, &request).await;
        assert!(response.contains(" 200 "), "{response}");
        broken.push(stream);
    }
    cluster.node(1).kill();
    for mut stream in broken {
        let mut rest = Vec::new();
        let end = in_time("the end", stream.read_to_end(&mut rest)).await;
        assert_eq!(
            end.map_err(|error| error.kind()),
            Err(ErrorKind::ConnectionReset),
            "after {} bytes",
            rest.len()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_member_is_not_ready_but_still_serves() {
    let mut cluster = Cluster::start(Setup::of(1).set("server.drain=1h")).await;
    cluster.node(1).terminate();
    let ready = format!("{}/readyz", cluster.url(1));
    let reason = eventually("/readyz to return 503", SOON, async || {
        let response = cluster.http.get(&ready).send().await.unwrap();
        (response.status() == 503).then_some(response.text().await.unwrap())
    })
    .await;
    assert!(reason.contains("server.drain"), "{reason}");
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    let (_new, response) = ask(cluster.node(1).client_port, "GET /k HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    cluster.node(1).terminate();
    assert_eq!(
        cluster.node(1).ended(SOON).await.code(),
        Some(1),
        "a second signal exits immediately"
    );

    cluster.node(1).set_arg("--set", "server.drain=500ms");
    cluster.node(1).start();
    cluster.all_ready().await;
    let told = Instant::now();
    cluster.stop(1).await;
    assert!(told.elapsed() >= Duration::from_millis(500), "{:?}", told.elapsed());
}

/// Needs a writable tmpfs at `/dev/shm`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directory_on_tmpfs_logs_a_warning_at_every_start() {
    let memory = std::path::Path::new("/dev/shm");
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let is_tmpfs = mounts.lines().any(|line| line.contains(" /dev/shm ") && line.contains(" - tmpfs "));
    let (true, Ok(directory)) = (is_tmpfs, tempfile::tempdir_in(memory)) else {
        not_tested("a data directory in memory. It needs a writable tmpfs at /dev/shm");
        return;
    };
    let data_dir = directory.path().join("data").display().to_string();
    let mut cluster = Cluster::start(Setup::of(1)).await;
    assert_lacks(&cluster.node(1).log_text(), &["which is memory"]);
    cluster.node(1).kill();
    cluster.node(1).set_arg("--data-dir", &data_dir);
    for start in 1..=2 {
        cluster.node(1).start();
        cluster.all_ready().await;
        cluster.node(1).kill();
        let log = cluster.node(1).log_text();
        let named = log
            .lines()
            .filter(|line| line.contains("WARN") && line.contains("tmpfs, which is memory"));
        assert_eq!(named.count(), start, "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_connections_is_queued_and_served_before_a_shutdown() {
    // A starved member reaches the time limit of its shutdown. Only a measured overload permits another round.
    for _ in 0..5 {
        if burst_before_shutdown().await.is_some() {
            return;
        }
    }
    panic!("each round has lost responses");
}

async fn burst_before_shutdown() -> Option<()> {
    let limit: usize = std::fs::read_to_string("/proc/sys/net/core/somaxconn")
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    let mut cluster = Cluster::start(Setup::of(1).alone()).await;
    let node = cluster.node(1);
    node.pause();
    let burst = |port: u16, count: usize| {
        let connect = |_| std::net::TcpStream::connect_timeout(&([127, 0, 0, 1], port).into(), Duration::from_secs(10));
        (0..count.min(limit))
            .map(connect)
            .collect::<Result<Vec<_>, _>>()
            .expect("the kernel queues each connection")
    };
    drop(burst(node.peer_port, 200));
    let clients = burst(node.client_port, 800);
    for mut client in &clients {
        client.write_all(b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    }
    node.terminate();
    node.resume();
    for mut client in clients {
        let mut start = [0; 12];
        client.set_read_timeout(Some(SOON)).unwrap();
        let read = client.read_exact(&mut start);
        if let Err(error) = read {
            return cluster.unless_overloaded(false, &format!("a response was lost ({error})"));
        }
        assert_eq!(&start, b"HTTP/1.1 200");
    }
    Some(())
}
