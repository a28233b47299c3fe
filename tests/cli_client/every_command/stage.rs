//! The cluster and the assertions that all cases share.

use serde_json::Value;

use crate::support::{Server, free_port, nowhere, until};

/// A cluster of three, shared by all cases. The cases depend on each other and run in table order.
pub(super) struct Stage {
    pub(super) initial: Vec<Server>,
    pub(super) joined: Vec<Server>,
    /// Peer URL of a member that never starts.
    pub(super) absent: String,
    /// ID of the member that receives the requests.
    pub(super) follower: u64,
    /// Latest revision of `stage/a`. The history is compacted at the preceding revision.
    pub(super) revision: u64,
    pub(super) dir: tempfile::TempDir,
    _data: tempfile::TempDir,
}

impl Stage {
    pub(super) fn new() -> Stage {
        let (initial, data) = Server::cluster(3);
        let leader: u64 = initial[0].ok(&["leader", "show"]).trim().parse().unwrap();
        let mut stage = Stage {
            initial,
            joined: Vec::new(),
            absent: nowhere(),
            follower: leader % 3 + 1,
            revision: 0,
            dir: tempfile::tempdir().unwrap(),
            _data: data,
        };
        for value in ["1", "2", "3"] {
            let put = stage.ok(&["put", "stage/a", value]);
            stage.revision = put.trim().trim_start_matches("revision ").parse().unwrap();
        }
        stage.ok(&["compact", &(stage.revision - 1).to_string()]);
        stage
    }

    pub(super) fn server(&self) -> &Server {
        &self.initial[self.follower as usize - 1]
    }

    /// Asserts success and returns stdout.
    pub(super) fn ok(&self, args: &[&str]) -> String {
        self.server().ok(args)
    }

    pub(super) fn json(&self, args: &[&str]) -> Value {
        self.server().json(args)
    }

    /// Asserts the exit code and a one-line error that contains `expected`.
    pub(super) fn fails(&self, code: i32, args: &[&str], expected: &str) {
        let line = self.server().fails(code, args);
        assert!(line.starts_with("metcd: ") && line.contains(expected), "{args:?}: {line}");
    }

    /// Asserts that the command fails without a server.
    pub(super) fn fails_nowhere(&self, args: &[&str]) {
        self.fails(1, &[&["--endpoints", &nowhere()], args].concat(), "refused");
    }

    /// Returns a path in the directory that all cases share.
    pub(super) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    pub(super) fn leader(&self) -> u64 {
        self.ok(&["leader", "show"]).trim().parse().unwrap()
    }

    /// Returns a voter other than the leader and the endpoint.
    pub(super) fn bystander(&self) -> u64 {
        let members = self.json(&["member", "list"]);
        let voters = members["members"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|member| member["role"] == "voter");
        let mut ids = voters.map(|member| member["id"].as_u64().unwrap());
        ids.find(|id| *id != self.follower && members["leader"] != *id).unwrap()
    }

    /// Transfers leadership away from the endpoint, which may have won an election on a busy machine.
    pub(super) fn asks_a_follower(&self) {
        until("the endpoint is a follower", || {
            let is_one = self.leader() != self.follower;
            if !is_one {
                // A failure is retried.
                self.server()
                    .metcd(&["leader", "transfer", &self.bystander().to_string(), "--timeout", "5s"]);
            }
            is_one
        });
    }

    /// Starts a joining member and returns its peer URL.
    pub(super) fn join(&mut self, id: &str) -> String {
        let (client, peer) = (free_port(), free_port());
        let data_dir = self.path(&format!("d{id}"));
        let args = ["--id", id, "--data-dir", &data_dir, "--join", &self.server().url];
        self.joined.push(Server::with(client, peer, &args));
        format!("http://127.0.0.1:{peer}")
    }

    pub(super) fn role_of(&self, id: u64) -> String {
        let members = self.json(&["member", "list"]);
        let mut members = members["members"].as_array().unwrap().iter();
        let member = members.find(|member| member["id"] == id);
        member.map_or("none", |member| member["role"].as_str().unwrap()).to_owned()
    }
}
