//! Runs real processes on free loopback ports with temporary directories. All processes are killed on drop. A panic prints the end of each
//! member's log.

mod host;
mod proxy;
mod secrets;
mod warnings;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use reqwest::StatusCode;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::process::POLL;
use crate::{Done, REQUEST_TIMEOUT, Running, SOON, ServerProcess, eventually, free_port, metcd_path, program, run, serve_args, soon};
use host::HostMonitor;
pub use proxy::{Link, Links, PeerTls};
pub use secrets::Credentials;
use secrets::Secrets;

/// Clusters that run at once. They mostly wait for elections and disks.
const CONCURRENT_CLUSTERS: u32 = 4;

/// Waits until a cluster can start.
async fn turn(setup: &Setup) -> OwnedSemaphorePermit {
    static TURN: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(CONCURRENT_CLUSTERS as usize)));
    let permits = if setup.is_alone { CONCURRENT_CLUSTERS } else { 1 };
    TURN.clone().acquire_many_owned(permits).await.unwrap()
}

/// Returns the binary under test: this build, or the path from `scripts/chaos --bin`.
pub fn binary() -> OsString {
    std::env::var_os("METCD_CHAOS_BIN").unwrap_or_else(|| metcd_path().into())
}

/// Configuration of a test cluster.
#[derive(Clone)]
pub struct Setup {
    pub founders: u64,
    pub store: &'static str,
    pub wal: &'static str,
    pub sets: Vec<String>,
    /// Environment variables of all members.
    pub envs: Vec<(&'static str, &'static str)>,
    pub proxied: bool,
    /// Enables client TLS, peer TLS and authentication.
    pub secured: bool,
    /// Reads the peer secret for the proxies of a secured cluster. Only the server has this code.
    pub peer_tls: Option<fn(&Path) -> PeerTls>,
    /// No other cluster runs at the same time.
    pub is_alone: bool,
    /// The test fails if a member logs a warning that neither `warnings.rs` nor `permitted_warnings` permits.
    pub is_routine: bool,
    /// Passages of further warnings that are correct in this test.
    pub permitted_warnings: Vec<&'static str>,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            founders: 3,
            store: "memory",
            wal: "sled",
            sets: Vec::new(),
            envs: Vec::new(),
            proxied: false,
            secured: false,
            peer_tls: None,
            is_alone: false,
            is_routine: false,
            permitted_warnings: Vec::new(),
        }
    }
}

impl Setup {
    pub fn of(founders: u64) -> Setup {
        Setup {
            founders,
            ..Setup::default()
        }
    }

    /// For a test of a documented procedure or a plain fault.
    pub fn routine(founders: u64) -> Setup {
        Setup {
            is_routine: true,
            ..Setup::of(founders)
        }
    }

    pub fn set(mut self, setting: &str) -> Setup {
        self.sets.push(setting.to_owned());
        self
    }

    /// Takes a snapshot after each `entries` entries, and then keeps `kept_entries` in the log.
    pub fn snapshots(self, entries: u64, kept_entries: u64) -> Setup {
        self.set(&format!("raft.snapshot_entries={entries}"))
            .set(&format!("raft.keep_entries={kept_entries}"))
    }

    pub fn engines(mut self, wal: &'static str, store: &'static str) -> Setup {
        (self.wal, self.store) = (wal, store);
        self
    }

    /// For a test that measures, or that saturates the machine.
    pub fn alone(mut self) -> Setup {
        self.is_alone = true;
        self
    }

    /// For a test that relies on its leader, and waits for no election timeout. With 6 s instead of 1 s, a starved process causes no
    /// election. The first election takes that much longer.
    pub fn steady(mut self) -> Setup {
        self.envs.push(("METCD__RAFT__ELECTION_TICKS", "120"));
        self
    }

    pub fn proxied(mut self) -> Setup {
        self.proxied = true;
        self.permitting("this requires a proxy or port forwarding")
    }

    pub fn permitting(mut self, warning: &'static str) -> Setup {
        self.permitted_warnings.push(warning);
        self
    }

    pub fn secured(mut self, secured: bool) -> Setup {
        self.secured = secured;
        self
    }

    pub fn peer_tls(mut self, open: fn(&Path) -> PeerTls) -> Setup {
        self.peer_tls = Some(open);
        self
    }
}

/// A member, running or not.
pub struct Node {
    /// Member ID, or 0 until the cluster assigns it.
    pub id: u64,
    pub client_port: u16,
    scheme: &'static str,
    /// Port of the peer listener.
    pub peer_port: u16,
    /// Advertised peer URL, either direct or through the proxy.
    pub peer_url: String,
    pub data_dir: PathBuf,
    /// `ulimit` arguments for the open file limit. `None` inherits the limit.
    pub open_files: Option<String>,
    args: Vec<String>,
    envs: Vec<(&'static str, OsString)>,
    program: OsString,
    process: ServerProcess,
    /// The program of each start, and the length of the log before it.
    starts: Vec<(OsString, usize)>,
    /// The number of starts before each SIGKILL.
    kills: Vec<usize>,
    host: Arc<HostMonitor>,
}

/// One process of a member.
pub struct Run {
    pub program: OsString,
    pub log: String,
    /// Whether the test has killed the previous process.
    pub follows_kill: bool,
}

impl Deref for Node {
    type Target = ServerProcess;

    fn deref(&self) -> &ServerProcess {
        &self.process
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut ServerProcess {
        &mut self.process
    }
}

impl Node {
    pub fn url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.client_port)
    }

    /// Injects a fault of strace into some system calls of one thread, and writes these calls to `trace`. Drop the result before the
    /// cluster, because a delayed thread cannot exit.
    pub async fn trace_thread(&self, name: &str, calls: &str, fault: &str, trace: &Path) -> Running {
        self.trace_thread_on(name, calls, fault, &[], trace).await
    }

    /// Like [`trace_thread`](Self::trace_thread), for the calls on these files.
    pub async fn trace_thread_on(&self, name: &str, calls: &str, fault: &str, files: &[PathBuf], trace: &Path) -> Running {
        let mut threads = std::fs::read_dir(format!("/proc/{}/task", self.pid())).unwrap().flatten();
        let thread = threads.find(|thread| std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|found| found.trim() == name));
        let (calls, fault) = (format!("trace={calls}"), format!("inject={calls}:{fault}"));
        let mut options = vec!["-e", &calls, "-e", &fault];
        options.extend(files.iter().flat_map(|file| ["-P", file.to_str().unwrap()]));
        attach_strace(&options, thread.expect(name).file_name().to_str().unwrap(), trace).await
    }

    /// Replaces the flags with those of etcd, which derives the IDs from the sorted names in `initial_cluster`.
    pub fn use_etcds_flags(&mut self, initial_cluster: &str, wal: &str, store: &str) {
        let (url, peer_url) = (self.url(), &self.peer_url);
        let flags = format!(
            "etcd --name=n{} --listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls={peer_url} \
             --initial-advertise-peer-urls={peer_url} --initial-cluster={initial_cluster} --snapshot-count=2000 --data-dir",
            self.id
        );
        self.args = Vec::from_iter(flags.split(' ').map(str::to_owned).chain([self.data_dir.display().to_string()]));
        self.envs
            .extend([("METCD__WAL__ENGINE", wal.into()), ("METCD__STORE__BACKEND", store.into())]);
    }

    /// Returns each start of this member, newest first.
    pub fn runs(&self) -> Vec<Run> {
        let mut text = self.log_text();
        let split_off = |(earlier_starts, (program, offset)): (usize, &(OsString, usize))| Run {
            program: program.clone(),
            log: text.split_off(*offset),
            follows_kill: self.kills.contains(&earlier_starts),
        };
        self.starts.iter().enumerate().rev().map(split_off).collect()
    }

    pub fn start(&mut self) {
        assert!(!self.is_running(), "member {} is already running", self.id);
        let mut command = match &self.open_files {
            Some(limit) => {
                let mut shell = program("/bin/sh");
                shell
                    .args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\"")])
                    .arg(&self.program);
                shell
            }
            None => program(&self.program),
        };
        self.process
            .start(command.args(&self.args).env_clear().envs(self.envs.iter().cloned()));
        self.starts.push((self.program.clone(), self.log_offset));
        self.host.watch(self.pid());
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        if self.process.kill() {
            self.kills.push(self.starts.len());
        }
    }

    /// Kills the process and starts a new one, without waiting until it is ready.
    pub fn restart(&mut self) {
        self.kill();
        self.start();
    }

    /// Waits for the process to exit.
    pub async fn ended(&mut self, within: Duration) -> ExitStatus {
        let what = format!("member {} to exit", self.id);
        eventually(&what, within, async || (!self.is_running()).then_some(())).await;
        let status = self.end();
        // A later kill must not count as a crash.
        self.process.kill();
        status
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn shut_down(&mut self) -> ExitStatus {
        self.terminate();
        self.ended(SOON).await
    }

    /// Starts a member that cannot serve, and returns its exit code.
    pub async fn run_to_exit(&mut self) -> Option<i32> {
        self.start();
        self.ended(SOON).await.code()
    }

    /// Runs `metcd recover --force-new-cluster` on the data directory.
    pub fn recover(&self) -> Done {
        let flags = ["recover", "--force-new-cluster", "--data-dir"];
        run(program(binary()).args(flags).arg(&self.data_dir), b"")
    }

    pub fn add_args(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(|&arg| arg.to_owned()));
    }

    /// Adds a setting, such as `raft.tick=50ms`, for subsequent starts.
    pub fn set(&mut self, setting: &str) {
        self.add_args(&["--set", setting]);
    }

    /// Sets an environment variable. The member does not inherit the test's environment.
    pub fn add_env(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.envs.push((name, value.into()));
    }

    /// Replaces [`binary`] for subsequent starts.
    pub fn run_as(&mut self, program: OsString) {
        self.program = program;
    }

    /// Returns the values of a repeated flag.
    pub fn values_of(&self, flag: &str) -> Vec<String> {
        self.args
            .windows(2)
            .filter(|pair| pair[0] == flag)
            .map(|pair| pair[1].clone())
            .collect()
    }

    pub fn drop_args(&mut self, flag: &str) {
        while let Some(at) = self.args.iter().position(|arg| arg == flag) {
            self.args.drain(at..at + 2);
        }
    }

    /// Selects the store for subsequent starts, also with etcd's command line. Returns the former one.
    pub fn replace_store(&mut self, store: &str) -> String {
        if let Some((_, value)) = self.envs.iter_mut().rfind(|(name, _)| *name == "METCD__STORE__BACKEND") {
            return std::mem::replace(value, store.into()).into_string().unwrap();
        }
        let former = self.values_of("--store").remove(0);
        self.set_arg("--store", store);
        former
    }

    /// Replaces all values of a flag.
    pub fn set_arg(&mut self, flag: &str, value: &str) {
        self.drop_args(flag);
        self.add_args(&[flag, value]);
    }
}

/// A test cluster.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub http: reqwest::Client,
    /// For further clients of a secured cluster. `http` always has those of the administrator.
    pub credentials: Option<Credentials>,
    pub links: Arc<Links>,
    setup: Setup,
    secrets: Option<Secrets>,
    host: Arc<HostMonitor>,
    dir: tempfile::TempDir,
    _turn: OwnedSemaphorePermit,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.kill();
            node.name = format!("member {}", node.id);
        }
        if self.setup.is_routine && !std::thread::panicking() {
            self.assert_only_permitted_warnings();
        }
    }
}

impl Cluster {
    /// Returns the warnings of all members that neither `warnings.rs` nor the setup permits.
    pub fn unexpected_warnings(&self) -> Vec<String> {
        let logs: Vec<String> = self.nodes.iter().map(|node| node.log_text()).collect();
        let unexpected = warnings::unexpected(&logs, &self.setup.permitted_warnings, |time| self.host.was_overloaded_at(time));
        unexpected.into_iter().map(str::to_owned).collect()
    }

    /// Checks a condition that a stall of the machine can violate. Returns `None`, for another round, only after a measured overload.
    #[track_caller]
    pub fn unless_overloaded(&self, is_met: bool, violation: &str) -> Option<()> {
        assert!(
            is_met || self.host.was_overloaded(),
            "{violation}, although the machine was not overloaded"
        );
        is_met.then_some(())
    }

    pub fn assert_only_permitted_warnings(&self) {
        let unexpected = self.unexpected_warnings();
        assert!(unexpected.is_empty(), "unexpected warnings:\n{}", unexpected.join("\n"));
    }

    /// Bootstraps a cluster and waits until every member is ready.
    pub async fn start(setup: Setup) -> Cluster {
        let mut cluster = Cluster::prepare(setup).await;
        cluster.start_all().await;
        cluster
    }

    /// Starts all members, and waits until they are ready.
    pub async fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
        self.all_ready().await;
    }

    /// Starts a member, and waits until it is ready.
    pub async fn start_member(&mut self, id: u64) {
        self.node(id).start();
        self.ready(id).await;
    }

    /// Shuts a member down gracefully, and asserts its success.
    pub async fn stop(&mut self, id: u64) {
        let status = self.node(id).shut_down().await;
        assert!(status.success(), "member {id}: {status}");
    }

    /// Kills a member and deletes its data directory.
    pub fn wipe(&mut self, id: u64) {
        self.node(id).kill();
        std::fs::remove_dir_all(&self.node(id).data_dir).unwrap();
    }

    /// Starts members, without waiting until they are ready.
    pub fn start_each(&mut self, ids: impl IntoIterator<Item = u64>) {
        ids.into_iter().for_each(|id| self.node(id).start());
    }

    pub fn kill_each(&mut self, ids: impl IntoIterator<Item = u64>) {
        ids.into_iter().for_each(|id| self.node(id).kill());
    }

    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
    }

    pub fn wipe_each(&mut self, ids: impl IntoIterator<Item = u64>) {
        ids.into_iter().for_each(|id| self.wipe(id));
    }

    /// Waits until the log of a member contains `text`.
    pub async fn logs(&mut self, id: u64, text: &str) {
        soon(text, async || self.node(id).log_text().contains(text)).await;
    }

    /// Configures a cluster without starting its processes.
    pub async fn prepare(setup: Setup) -> Cluster {
        let turn = turn(&setup).await;
        let dir = tempfile::tempdir().unwrap();
        let secrets = setup.secured.then(|| Secrets::create(dir.path(), &binary()));
        let credentials = secrets.as_ref().map(Secrets::root);
        let peer_secret = secrets.as_ref().filter(|_| setup.proxied).map(Secrets::peer_secret);
        let peer_tls = peer_secret.map(|file| setup.peer_tls.expect("secured proxies need Setup::peer_tls")(&file));
        let mut cluster = Cluster {
            nodes: Vec::new(),
            http: client_with(credentials.as_ref()),
            credentials,
            host: HostMonitor::start(dir.path()),
            links: Links::new(peer_tls),
            dir,
            setup,
            secrets,
            _turn: turn,
        };
        let initial_members: Vec<Node> = (1..=cluster.setup.founders).map(|id| cluster.new_node(Some(id))).collect();
        let members: Vec<String> = initial_members
            .iter()
            .map(|node| format!("{}={}", node.id, node.peer_url))
            .collect();
        cluster.nodes = initial_members;
        for node in &mut cluster.nodes {
            for member in &members {
                node.add_args(&["--member", member]);
            }
        }
        cluster
    }

    fn new_node(&self, id: Option<u64>) -> Node {
        let (client_port, peer_port) = (free_port(), free_port());
        let name = id.map_or_else(|| format!("new{client_port}"), |id| format!("{id}-{client_port}"));
        let data_dir = self.dir.path().join(format!("data{name}"));
        let direct = format!("http://127.0.0.1:{peer_port}");
        let peer_url = match id {
            Some(id) if self.setup.proxied => self.links.listen(id, peer_port),
            _ => direct,
        };
        let mut args = serve_args(client_port, peer_port).to_vec();
        if let Some(id) = id {
            args.extend(["--id".into(), id.to_string()]);
        }
        let pairs = [
            ("--data-dir", data_dir.display().to_string()),
            ("--advertise-peer-url", peer_url.clone()),
            ("--store", self.setup.store.to_owned()),
            ("--wal", self.setup.wal.to_owned()),
        ];
        args.extend(pairs.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        let secrets = self.secrets.iter().flat_map(Secrets::settings);
        args.extend(
            self.setup
                .sets
                .iter()
                .cloned()
                .chain(secrets)
                .flat_map(|set| ["--set".to_owned(), set]),
        );
        Node {
            id: id.unwrap_or(0),
            client_port,
            scheme: if self.secrets.is_some() { "https" } else { "http" },
            peer_port,
            peer_url,
            data_dir,
            open_files: None,
            args,
            envs: [REQUEST_TIMEOUT]
                .iter()
                .chain(&self.setup.envs)
                .map(|&(name, value)| (name, value.into()))
                .collect(),
            program: binary(),
            process: ServerProcess::new(self.dir.path().join(format!("{name}.log"))),
            starts: Vec::new(),
            kills: Vec::new(),
            host: self.host.clone(),
        }
    }

    /// Configures a member with `--join` without starting it.
    pub fn joiner(&mut self, id: Option<u64>) -> &mut Node {
        let mut node = self.new_node(id);
        let urls: Vec<String> = self.nodes.iter().map(Node::url).collect();
        for url in urls {
            node.add_args(&["--join", &url]);
        }
        self.nodes.push(node);
        self.nodes.last_mut().unwrap()
    }

    /// Starts a new member with `--join`, and waits until it is ready.
    pub async fn join(&mut self, id: u64) {
        self.joiner(Some(id)).start();
        self.ready(id).await;
    }

    /// Changes a member's peer address for its next start, and updates the member list of all initial members.
    pub fn give_new_address(&mut self, id: u64) {
        let port = free_port();
        let url = match self.setup.proxied {
            true => self.links.listen(id, port),
            false => format!("http://127.0.0.1:{port}"),
        };
        let node = self.node(id);
        (node.peer_port, node.peer_url) = (port, url.clone());
        for (flag, value) in [("--listen-peer", format!("127.0.0.1:{port}")), ("--advertise-peer-url", url)] {
            node.set_arg(flag, &value);
        }
        let founders = 1..=self.setup.founders;
        let founders = || self.nodes.iter().filter(|node| founders.contains(&node.id));
        let members: Vec<String> = founders().map(|node| format!("{}={}", node.id, node.peer_url)).collect();
        let founders: Vec<u64> = founders().map(|node| node.id).collect();
        for id in founders {
            let node = self.node(id);
            node.drop_args("--member");
            members.iter().for_each(|member| node.add_args(&["--member", member]));
        }
    }

    /// Gives a member the flags of etcd, with which a majority of the initial members creates the cluster.
    pub fn use_etcds_flags(&mut self, id: u64) {
        let members: Vec<String> = self.nodes.iter().map(|node| format!("n{}={}", node.id, node.peer_url)).collect();
        let (wal, store) = (self.setup.wal, self.setup.store);
        self.node(id).use_etcds_flags(&members.join(","), wal, store);
    }

    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes
            .iter_mut()
            .find(|node| node.id == id)
            .unwrap_or_else(|| panic!("no member {id}"))
    }

    pub fn url(&self, id: u64) -> String {
        self.nodes
            .iter()
            .find(|node| node.id == id)
            .unwrap_or_else(|| panic!("no member {id}"))
            .url()
    }

    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(Node::url).collect()
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub async fn all_ready(&mut self) {
        let running = self.nodes.iter_mut().filter_map(|node| node.is_running().then_some(node.id));
        for id in Vec::from_iter(running) {
            self.ready(id).await;
        }
    }

    pub async fn ready(&mut self, id: u64) {
        let deadline = Instant::now() + SOON;
        let url = format!("{}/readyz", self.url(id));
        loop {
            let last = match self.http.get(&url).send().await {
                Ok(response) if response.status().is_success() => return,
                Ok(response) => response.text().await.unwrap_or_default(),
                Err(error) => error.to_string(),
            };
            assert!(self.node(id).is_running(), "member {id} exited instead of becoming ready");
            assert!(Instant::now() < deadline, "member {id} is not ready: {last}");
            tokio::time::sleep(POLL).await;
        }
    }

    pub async fn get_json(&self, id: u64, path: &str) -> Option<Value> {
        let response = self.http.get(format!("{}{path}", self.url(id))).send().await.ok()?;
        response.json().await.ok()
    }

    pub async fn status(&self, id: u64) -> Value {
        self.get_json(id, "/status").await.unwrap_or(Value::Null)
    }

    /// Waits until the cluster has the highest feature level that member `id` supports.
    pub async fn reaches_own_level(&self, id: u64) {
        eventually("the feature level of this build", SOON, async || {
            let status = self.status(id).await;
            (status["feature_level"].as_u64()? == status["own_feature_level"].as_u64()?).then_some(())
        })
        .await;
    }

    /// Waits until the members agree on a leader among them.
    pub async fn leader_of(&self, ids: &[u64]) -> u64 {
        let deadline = Instant::now() + SOON;
        loop {
            let mut named = Vec::new();
            for &id in ids {
                named.push(self.status(id).await["leader"].as_u64());
            }
            if let Some(Some(leader)) = named.first()
                && ids.contains(leader)
                && named.iter().all(|other| *other == Some(*leader))
            {
                return *leader;
            }
            assert!(Instant::now() < deadline, "members {ids:?} do not agree on a leader: {named:?}");
            tokio::time::sleep(POLL).await;
        }
    }

    pub async fn leader(&self) -> u64 {
        self.leader_of(&self.ids()).await
    }

    /// Transfers leadership to `id`. Retries, because the target can be briefly unresponsive or an election can intervene.
    pub async fn have_lead(&self, requested: u64, id: u64) {
        soon(&format!("member {id} to lead"), async || {
            let (status, response) = self.post(requested, "/leader", serde_json::json!({ "id": id })).await;
            assert!(status != 200 || response["id"] == id, "{response}");
            status == 200 && self.status(requested).await["leader"] == id
        })
        .await;
    }

    pub async fn put(&self, id: u64, key: &str, value: &str) -> reqwest::Result<StatusCode> {
        Ok(self.send_put(id, key, value).await?.status())
    }

    /// Like [`put`](Self::put), and returns the whole response.
    pub async fn send_put(&self, id: u64, key: &str, value: &str) -> reqwest::Result<reqwest::Response> {
        let url = format!("{}/{key}", self.url(id));
        self.http.put(url).body(value.to_owned()).send().await
    }

    pub async fn get(&self, id: u64, key: &str) -> (u16, String) {
        match self.http.get(format!("{}/{key}", self.url(id))).send().await {
            Ok(response) => (response.status().as_u16(), response.text().await.unwrap_or_default()),
            Err(error) => (0, error.to_string()),
        }
    }

    /// Sends a request with an optional JSON body. Returns the status and the JSON response.
    pub async fn call(&self, method: reqwest::Method, id: u64, path: &str, body: Option<Value>) -> (u16, Value) {
        let mut request = self.http.request(method, format!("{}{path}", self.url(id)));
        if let Some(body) = body {
            request = request.json(&body);
        }
        match request.send().await {
            Ok(response) => (response.status().as_u16(), response.json().await.unwrap_or(Value::Null)),
            Err(error) => (0, Value::String(error.to_string())),
        }
    }

    pub async fn post(&self, id: u64, path: &str, body: Value) -> (u16, Value) {
        self.call(reqwest::Method::POST, id, path, Some(body)).await
    }

    pub async fn patch(&self, id: u64, path: &str, body: Value) -> (u16, Value) {
        self.call(reqwest::Method::PATCH, id, path, Some(body)).await
    }

    pub async fn delete(&self, id: u64, path: &str) -> (u16, Value) {
        self.call(reqwest::Method::DELETE, id, path, None).await
    }

    /// Repeats a put until it succeeds.
    pub async fn put_soon(&self, id: u64, key: &str, value: &str) {
        let is_written = async || self.put(id, key, value).await.is_ok_and(|status| status.is_success());
        soon(&format!("a put of {key} on member {id}"), is_written).await;
    }

    /// Returns the value and version of each key with the prefix, from one linearizable read on member `id`.
    pub async fn all(&self, id: u64, prefix: &str) -> BTreeMap<String, (String, u64)> {
        let response = self
            .http
            .get(format!("{}/v1/kv?prefix={prefix}", self.url(id)))
            .header("accept", "application/x-ndjson")
            .send()
            .await
            .unwrap();
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert!(status.is_success(), "{status} {text}");
        let mut found = BTreeMap::new();
        let mut ended = false;
        for line in text.lines() {
            let line: Value = serde_json::from_str(line).unwrap();
            if line["end"].as_bool() == Some(true) {
                assert_eq!(line["count"].as_u64(), Some(found.len() as u64));
                ended = true;
                break;
            }
            let text = |name: &str| line[name].as_str().unwrap_or_default().to_owned();
            found.insert(text("key"), (text("value"), line["version"].as_u64().unwrap()));
        }
        assert!(ended, "the list of {prefix} is truncated");
        found
    }

    /// Waits until the members report the same revision and hash.
    pub async fn same_content(&self, ids: &[u64]) {
        eventually("members to have the same content", SOON, async || {
            let mut seen = Vec::new();
            for &id in ids {
                let hash = self.get_json(id, "/v1/hash").await?;
                seen.push((hash["revision"].as_u64()?, hash["hash"].to_string()));
            }
            seen.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
        })
        .await;
    }
}

/// Returns an anonymous client without TLS.
pub fn client() -> reqwest::Client {
    client_with(None)
}

pub fn client_with(credentials: Option<&Credentials>) -> reqwest::Client {
    let builder = match credentials {
        Some(credentials) => credentials.add_to(reqwest::Client::builder()),
        None => reqwest::Client::builder().tls_backend_preconfigured(metcd_client::tls::trust::no_server_config()),
    };
    builder
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        .connect_timeout(Duration::from_secs(2))
        .timeout(SOON)
        .build()
        .unwrap()
}

/// Attaches strace to a process or thread, and writes the calls to `trace`.
pub async fn attach_strace(options: &[&str], pid: &str, trace: &Path) -> Running {
    let strace = Running::spawn(
        Command::new("strace")
            .args(options)
            .args(["-p", pid])
            .stderr(File::create(trace).unwrap()),
    );
    soon("strace", async || std::fs::read_to_string(trace).unwrap().contains("attached")).await;
    strace
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
