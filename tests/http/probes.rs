//! etcd's parameters and single checks of `/health`, `/livez` and `/readyz`.

use metcd_harness::free_ports;

use crate::support::{Server, wait_until};

fn status(server: &Server, target: &str) -> u16 {
    server.begin("GET", target, &[], b"").finish(false).status
}

#[test]
fn a_healthy_member_passes_the_probes_of_etcd() {
    let server = Server::start();
    let checks = [
        "/livez/serializable_read",
        "/readyz/data_corruption",
        "/readyz/serializable_read",
        "/readyz/linearizable_read",
        "/readyz/non_learner",
    ];
    for path in ["/health", "/livez", "/readyz"].into_iter().chain(checks) {
        for query in [
            "",
            "serializable=false",
            "exclude=NOSPACE&exclude=CORRUPT&serializable=true",
            "exclude=&verbose=1",
        ] {
            assert_eq!(server.get(&format!("{path}?{query}")).status, 200, "{path}?{query}");
        }
        server.get(&format!("{path}?exlude=a")).refused(400, "unknown_parameter");
    }
    for path in checks {
        assert_eq!(server.get(path).text(), "ok\n");
        server.put(path, "x").refused(405, "reserved_key");
    }
    for path in ["/readyz/", "/readyz/other", "/livez/linearizable_read"] {
        server.get(path).refused(404, "unknown_route");
    }
    server.get("/a?exclude=a&exclude=b").refused(400, "unknown_parameter");
}

fn add_learner(first: &Server) -> Server {
    let [port] = free_ports();
    let member = serde_json::json!({"id": 2, "peer_url": format!("http://127.0.0.1:{port}"), "role": "learner"});
    assert_eq!(first.post("/members", &member).status, 201);
    Server::start_with(&[
        "node.id=2",
        &format!("listen.peer=127.0.0.1:{port}"),
        &format!("cluster.join=http://{}", first.address),
    ])
}

#[test]
fn local_checks_pass_without_a_leader_and_a_learner_fails_only_non_learner() {
    let mut leader = Server::start();
    let learner = add_learner(&leader);
    assert_eq!(learner.get("/readyz").status, 200);
    assert_eq!(status(&learner, "/readyz/non_learner"), 503);
    leader.process.kill();
    wait_until(|| status(&learner, "/readyz") == 503);
    for (target, expected) in [
        ("/livez/serializable_read", 200),
        ("/health?serializable=true", 200),
        ("/health?serializable=false&timeout=50ms", 503),
        ("/readyz/serializable_read", 200),
        ("/readyz/data_corruption", 200),
        ("/readyz/linearizable_read", 503),
        ("/readyz?exclude=non_learner&exclude=linearizable_read", 200),
        ("/readyz?exclude=data_corruption", 503),
    ] {
        assert_eq!(status(&learner, target), expected, "{target}");
    }
}
