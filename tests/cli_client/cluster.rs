//! Members, failover, status.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use metcd_harness::{assert_contains, free_port};

use crate::support::{Server, TIMEOUT, advised_commands, as_printed, metcd, nowhere, run, succeeds, until};

#[test]
fn single_member_reports_its_status() {
    let server = Server::start();
    until("it has published its client URL", || {
        server.json(&["member", "list"])["members"][0]["client_url"] == server.url.as_str()
    });
    assert_eq!(server.json(&["member", "list"])["leader"], 1);
    assert_eq!(server.ok(&["leader", "show"]), "1\n");
    assert_eq!(server.ok(&["health"]), "healthy\n");
    let status = server.status();
    assert!(
        status.starts_with("ENDPOINT") && status.contains("leader") && status.lines().count() == 2,
        "{status}"
    );
    assert_eq!(server.json(&["status"])["members"][0]["status"]["id"], 1);
    assert!(server.fails(3, &["member", "promote", "9"]).contains("member 9 not found"));
    assert!(server.fails(1, &["member", "remove", "1"]).contains("(unsafe_change)"));
    let nothing = server.fails(2, &["member", "update", "1"]);
    assert_contains(&nothing, &["--peer-url", "--client-url", "--name"]);
    server.ok(&["member", "update", "1", "--name", "alpha"]);
    assert_eq!(server.json(&["member", "list"])["members"][0]["name"], "alpha");
}

#[test]
fn members_are_added_as_learners_and_removed() {
    let server = Server::start();
    let peer = format!("http://127.0.0.1:{}", free_port());
    assert_eq!(
        server.ok(&["member", "add", &peer, "--id", "4", "--learner", "--name", "four"]),
        "member 4 added\n"
    );
    for address in [&[peer.as_str()][..], &["--peer-url", &peer]] {
        let again = server.ok(&[&["member", "add"], address, &["--id", "4", "--learner"]].concat());
        assert_eq!(again, "member 4 already exists with this peer URL\n");
    }
    let added = server.json(&["member", "add", &peer, "--id", "4", "--learner"]);
    assert!(added["command"].as_str().unwrap().starts_with("metcd serve --id 4 "), "{added}");
    let nowhere = server.fails(2, &["member", "add", "--id", "5"]);
    assert!(nowhere.contains("PEER_URL"), "{nowhere}");
    let twice = server.fails(2, &["member", "add", &peer, "--peer-url", &peer]);
    assert!(twice.contains("cannot be used with"), "{twice}");
    let list = server.ok(&["member", "list"]);
    assert_contains(&list, &["four", "learner"]);
    let error = server.fails(1, &["member", "add", &peer, "--id", "5", "--learner", "--endpoints", &server.url]);
    assert_contains(
        &error,
        &["(member_exists)", &format!("`metcd --endpoints {} member remove 4`", server.url)],
    );
    succeeds(&mut as_printed(advised_commands(&error)[0], "/".as_ref()));
    assert!(server.fails(1, &["member", "add", &peer, "--id", "4"]).contains("(member_id_used)"));
}

#[test]
fn client_fails_over_to_a_running_member() {
    let (mut servers, _dir) = Server::cluster(3);
    let endpoints = servers.iter().map(|server| server.url.clone()).collect::<Vec<_>>().join(",");
    let client = |args: &[&str]| run(metcd().args(["--endpoints", &endpoints]).args(TIMEOUT).args(args), b"");
    assert_eq!(client(&["put", "a", "1"]).code, 0);
    assert_eq!(servers[2].ok(&["get", "a"]), "1");
    let status = servers[1].status();
    assert_eq!(status.lines().count(), 4, "one endpoint knows the other members: {status}");

    let leader: usize = client(&["leader", "show"]).text().trim().parse().unwrap();
    let next = leader % 3 + 1;
    let moved = client(&["leader", "transfer", &next.to_string()]);
    assert_eq!(
        (moved.code, moved.text().trim()),
        (0, next.to_string().as_str()),
        "{}",
        moved.stderr
    );

    servers[next - 1].kill();
    let put = client(&["put", "a", "2"]);
    assert_eq!(put.code, 0, "an election is a delay, not an error: {}", put.stderr);
    assert_eq!(client(&["get", "a"]).text(), "2");
    let alive = &servers[next % 3];
    until("the dead member is seen as unreachable", || {
        let status = alive.status();
        let dead = status.lines().find(|line| line.contains("unreachable"));
        dead.is_some_and(|line| line.split_whitespace().nth(1) == Some(next.to_string().as_str()))
    });

    // Without a quorum, writes fail within the timeout and serializable reads succeed.
    let second = next % 3 + 1;
    let last = &servers[5 - next - second];
    until("the last member has it", || last.ok(&["get", "a", "--serializable"]) == "2");
    servers[second - 1].kill();
    let put = run(metcd().args(["--endpoints", &endpoints, "--timeout", "1s", "put", "a", "3"]), b"");
    assert_eq!((put.code, put.stderr.lines().count()), (1, 1), "{}", put.stderr);
    assert_eq!(client(&["get", "a", "--serializable"]).text(), "2");
    let removed = client(&["member", "remove", &next.to_string(), "--force", "--timeout", "1s"]);
    removed.reports(1, &["metcd recover"]);
}

/// Ignores stderr, where a busy machine causes a warning.
fn status_of(server: &Server) -> serde_json::Value {
    serde_json::from_slice(&server.metcd(&["status", "--output=json"]).stdout).unwrap()
}

#[test]
fn status_states_how_many_failures_the_cluster_tolerates() {
    let (mut servers, dir) = Server::cluster(3);
    let states = |server: &Server, verdict: &str, state: &str, tolerated: Option<u64>| {
        until(verdict, || server.metcd(&["status"]).stderr.contains(verdict));
        until(state, || {
            let quorum = &status_of(server)["quorum"];
            quorum["state"] == state && quorum["tolerated_failures"].as_u64() == tolerated
        });
    };
    // A learner does not count.
    servers[0].ok(&["member", "add", &nowhere(), "--learner"]);
    states(&servers[0], "", "available", Some(1));
    until("a script gets no line for a healthy cluster", || {
        servers[0].metcd(&["status"]).stderr.is_empty()
    });
    until("a terminal gets the verdict", || {
        let terminal = crate::terminal::Terminal::open(&servers[0], "status", dir.path());
        terminal.is_none_or(|terminal| terminal.end().contains("tolerates 1 failure: 3 of 3 voters"))
    });
    servers[2].kill();
    states(&servers[0], "tolerates no further failure: 2 of 3", "available", Some(0));
    servers[1].kill();
    states(&servers[0], "the quorum is lost", "lost", None);
    let done = servers[0].metcd(&["status"]);
    done.reports(0, &["members 2, 3."]);
    assert_eq!(done.text().lines().count(), 5, "a heading, and one line per member");
    let help = succeeds(&mut as_printed(advised_commands(&done.stderr)[0], "/".as_ref()));
    assert!(help.text().contains("permanent quorum loss"));
}

#[test]
fn status_shows_releases_that_differ() {
    let server = Server::start();
    let mut status = status_of(&server)["members"][0]["status"].clone();
    (status["id"], status["version"]) = (2.into(), "0.0.1".into());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = format!("{},{}", server.url, listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let (body, head) = (
                status.to_string(),
                "HTTP/1.1 200 OK\r\nconnection: close\r\nmetcd-member: 2\r\ncontent-type: application/json",
            );
            let _ = write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        }
    });
    let done = server.metcd(&["status", "--endpoints", &endpoints]);
    let expected = format!("0.0.1 on member 2; {} on member 1", env!("CARGO_PKG_VERSION"));
    assert!(done.stderr.contains(&expected), "{}", done.stderr);
}

#[test]
fn member_update_rejects_another_scheme_except_for_a_single_member() {
    let secrets = tempfile::tempdir().unwrap();
    let secret = secrets.path().join("secret");
    std::fs::write(&secret, metcd_setup::tls::PeerSecret::random().reveal()).unwrap();
    let with_tls = format!("--set=tls.peer.secret_file={}", secret.display());
    let url_of = |server: &Server, at: usize| {
        server.json(&["member", "list"])["members"][at]["peer_url"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    for (flags, old) in [(&[][..], "http:"), (&[&*with_tls], "https:")] {
        let (servers, _dir) = Server::cluster_with(3, flags);
        let url = url_of(&servers[0], 2);
        if flags.is_empty() {
            let error = servers[0].fails(1, &["member", "update", "3", "--peer-url", &url.replace(old, "https:")]);
            assert!(error.contains("tls.peer.plain"), "{error}");
        }
        servers[0].ok(&["member", "update", "3", "--peer-url", &url]);
        // The manual writes an address with `http://`, also with TLS. A script can repeat the command.
        let moved = url.replace("127.0.0.1", "localhost");
        for _ in 0..2 {
            servers[0].ok(&["member", "update", "3", "--peer-url", &moved.replace(old, "http:")]);
        }
        assert_eq!(url_of(&servers[0], 2), moved);
    }
    let single = Server::start();
    single.ok(&[
        "member",
        "update",
        "1",
        "--peer-url",
        &url_of(&single, 0).replace("http:", "https:"),
    ]);
}
