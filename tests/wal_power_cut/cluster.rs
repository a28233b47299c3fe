//! Power failure workload for a cluster. Three real members share one disk, so they lose power simultaneously. The disk holds all their
//! files: identity, boot count, durability record, log, store and snapshots.
//!
//! An operation is a burst of puts and deletes through all members, and is acknowledged when all its writes are. After the power failure,
//! the members must become ready, agree on their content, and hold the acknowledged values or values of subsequent operations.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use metcd_harness::{SOON, ServerProcess, free_ports, member_flags, metcd_path, poll, serve_args, until};

use super::Random;

const MEMBERS: usize = 3;
const KEYS: u64 = 400;
const WRITES_AT_ONCE: u64 = 6;

/// With this name as their store, the members restart with the next store after each operation.
const CHANGING: &str = "changing";
/// The cycle has each direction.
const CHANGES: &[&str] = match cfg!(feature = "rocksdb") {
    true => &["memory", "sled", "rocksdb", "memory", "rocksdb", "sled"],
    false => &["memory", "sled"],
};

/// Parses the WAL and store engine from a name such as `cluster-sled-memory`. Returns `None` for other workloads.
pub fn engines(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("cluster-")?.rsplit_once('-')
}

/// Returns the keys that an operation puts (`true`) or deletes.
fn writes(seed: u64, op: u64) -> BTreeMap<u64, bool> {
    let mut random = Random(seed ^ (op << 32));
    (0..WRITES_AT_ONCE).map(|_| (random.below(KEYS), random.below(5) > 0)).collect()
}

fn value(seed: u64, op: u64, key: u64) -> Vec<u8> {
    let mut random = Random(seed ^ (op << 24) ^ key);
    let bytes = [20, 200, 200, 2_000, 9_000, 60_000][random.below(6) as usize];
    let mut value = format!("{op} ").into_bytes();
    value.extend(std::iter::repeat_with(|| b'a' + (random.draw() % 26) as u8).take(bytes));
    value
}

/// Three running members, which are killed on drop.
struct Cluster {
    members: [ServerProcess; MEMBERS],
    /// The member that is not running.
    absent: Option<usize>,
    ports: Vec<u16>,
    /// The position in [`CHANGES`].
    turn: u64,
}

/// Returns the run's working directory, which contains the mount point of `dir`.
fn place(dir: &Path) -> PathBuf {
    dir.ancestors().nth(2).unwrap_or(dir).to_owned()
}

/// Chooses the ports of a run, which the member records refer to. The caller must outlive the run, because its exit releases the ports.
pub fn reserve_ports(place: &Path) {
    let ports = free_ports::<{ 2 * MEMBERS }>().map(|port| port.to_string());
    fs::write(place.join("ports"), ports.join(" ")).unwrap();
}

fn ports(dir: &Path) -> Vec<u16> {
    let text = fs::read_to_string(place(dir).join("ports")).unwrap();
    text.split(' ').map(|port| port.parse().unwrap()).collect()
}

impl Cluster {
    /// Starts all members except `but`.
    fn start(name: &str, dir: &Path, sync: bool, but: Option<usize>, turn: u64) -> Cluster {
        let ports = ports(dir);
        let mut cluster = Cluster {
            members: std::array::from_fn(|at| ServerProcess::new(place(dir).join(format!("member-{}.log", at + 1)))),
            absent: but,
            ports,
            turn,
        };
        for at in (0..MEMBERS).filter(|at| Some(*at) != but) {
            cluster.start_member(name, dir, sync, at);
        }
        cluster
    }

    fn start_member(&mut self, name: &str, dir: &Path, sync: bool, at: usize) {
        let (wal, store) = engines(name).unwrap();
        let store = if store == CHANGING {
            CHANGES[(self.turn as usize + 2 * at) % CHANGES.len()]
        } else {
            store
        };
        let ports = &self.ports;
        // The previous process may still hold the ports.
        for port in &ports[2 * at..2 * at + 2] {
            until(&format!("port {port} is free"), || TcpListener::bind(("127.0.0.1", *port)).is_ok());
        }
        let mut command = Command::new(metcd_path());
        command
            .args(serve_args(ports[2 * at], ports[2 * at + 1]))
            .args(["--id", &(at + 1).to_string(), "--wal", wal, "--store", store])
            .arg("--data-dir")
            .arg(dir.join((at + 1).to_string()))
            .args(member_flags((0..MEMBERS).map(|at| ports[2 * at + 1])))
            // Low thresholds cause snapshots and log compactions between power failures.
            .args(["--set", "raft.snapshot_entries=60", "--set", "raft.keep_entries=20"])
            .args(["--set", "limits.min_free_disk=0", "--set", "history.retain_revisions=500"])
            .args(["--set", "limits.request_timeout=60s"])
            .args(["--set", &format!("wal.sync={sync}")]);
        self.members[at].start(&mut command);
        self.absent.take_if(|absent| *absent == at);
    }

    /// Waits until all members are ready. If a member exits, the error contains its last log line.
    fn ready(&mut self) -> Result<(), String> {
        for (at, member) in self.members.iter_mut().enumerate().filter(|(at, _)| Some(*at) != self.absent) {
            let is_ready = || matches!(request(self.ports[2 * at], "GET", "/readyz", b""), Some((200, _)));
            poll(SOON, || (!member.is_running() || is_ready()).then_some(())).ok_or(format!("member {} is not ready", at + 1))?;
            if !member.is_running() {
                let (status, log) = (member.end(), member.log_text());
                return Err(format!(
                    "member {} exited ({status}): {}",
                    at + 1,
                    log.lines().last().unwrap_or_default()
                ));
            }
        }
        Ok(())
    }
}

/// Returns the status and body, or `None` if the connection failed.
fn request(port: u16, method: &str, target: &str, body: &[u8]) -> Option<(u16, Vec<u8>)> {
    request_with(port, method, target, "", body)
}

/// Like [`request`], with additional header lines.
fn request_with(port: u16, method: &str, target: &str, more: &str, body: &[u8]) -> Option<(u16, Vec<u8>)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(90))).ok()?;
    let head = format!(
        "{method} {target} HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n{more}content-length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).ok()?;
    stream.write_all(body).ok()?;
    let mut answer = BufReader::new(stream);
    let mut line = String::new();
    answer.read_line(&mut line).ok()?;
    let status = line.split(' ').nth(1)?.parse().ok()?;
    let mut length = None;
    loop {
        line.clear();
        answer.read_line(&mut line).ok()?;
        match line.trim_end().split_once(": ") {
            Some((name, number)) if name.eq_ignore_ascii_case("content-length") => length = number.parse().ok(),
            Some(_) => {}
            None => break,
        }
    }
    let mut body = vec![0; length.unwrap_or(0)];
    answer.read_exact(&mut body).ok()?;
    Some((status, body))
}

/// Runs a cluster in `dir` and prints each acknowledged operation until the process is killed.
pub fn append(name: &str, dir: &Path, seed: u64, sync: bool) {
    fs::create_dir_all(dir).unwrap();
    let mut cluster = Cluster::start(name, dir, sync, None, 0);
    cluster.ready().unwrap();
    // Resume by repeating the newest operation found in any value, because the power failure may have interrupted it. Repeating its
    // completed writes is harmless.
    let newest = (0..KEYS).filter_map(|key| op_of(&read(cluster.ports[0], key)?)).max();
    for op in newest.unwrap_or(1)..=u64::MAX {
        std::thread::scope(|scope| {
            for (key, is_put) in writes(seed, op) {
                let ports = &cluster.ports;
                scope.spawn(move || write(ports, op, key, is_put.then(|| value(seed, op, key))));
            }
        });
        println!("acknowledged {op}");
        std::io::stdout().flush().unwrap();
        if name.ends_with(CHANGING) {
            drop(cluster);
            cluster = Cluster::start(name, dir, sync, None, op);
            cluster.ready().unwrap();
        }
    }
}

/// Retries a write on each member in turn until it is acknowledged. The idempotency key prevents an attempt with an unknown outcome from
/// being applied after a later operation.
fn write(ports: &[u16], op: u64, key: u64, value: Option<Vec<u8>>) {
    let more = format!("idempotency-key: {op}-{key}\r\n");
    for attempt in op + key.. {
        let port = ports[2 * (attempt as usize % MEMBERS)];
        let method = if value.is_some() { "PUT" } else { "DELETE" };
        let answer = request_with(port, method, &format!("/k{key}"), &more, value.as_deref().unwrap_or_default());
        if answer.is_some_and(|(status, _)| matches!(status, 200 | 201 | 204 | 404)) {
            return;
        }
    }
}

fn read(port: u16, key: u64) -> Option<Vec<u8>> {
    let (status, body) = request(port, "GET", &format!("/k{key}"), b"")?;
    (status == 200).then_some(body)
}

fn op_of(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.split(' ').next()?.parse().ok()
}

/// Restarts the cluster in `dir` and checks it against the acknowledged operations.
pub fn verify(name: &str, dir: &Path, seed: u64, acknowledged: u64) -> String {
    // Start only two members. Any majority must have all data, and the third member could mask a loss.
    let absent = acknowledged as usize % MEMBERS;
    let mut cluster = Cluster::start(name, dir, true, Some(absent), acknowledged);
    if let Err(why) = cluster.ready() {
        return format!("refused: {why}");
    }
    let present: Vec<u16> = (0..MEMBERS).filter(|at| *at != absent).map(|at| cluster.ports[2 * at]).collect();
    for key in 0..KEYS {
        let (status, body) = match request(present[key as usize % present.len()], "GET", &format!("/k{key}"), b"") {
            Some((status @ (200 | 404), body)) => (status, body),
            other => return format!("refused: GET of key {key}: {:?}", other.map(|(status, _)| status)),
        };
        let found = (status == 200).then_some(body);
        // Also accept the next three operations, whose acknowledgements may not have been read before the power failure.
        let as_of = |op: u64| (1..=op).rev().find_map(|op| Some((op, *writes(seed, op).get(&key)?)));
        let allowed = [0, 1, 2, 3].map(|later| as_of(acknowledged + later));
        let is_allowed = allowed.iter().any(|last| match last {
            Some((op, true)) => found.as_ref().is_some_and(|found| *found == value(seed, *op, key)),
            Some((_, false)) | None => found.is_none(),
        });
        if !is_allowed {
            let found = found.map(|found| (op_of(&found), found.len()));
            return format!("silent: key {key} is {found:?} after operation {acknowledged}, allowed is one of {allowed:?}");
        }
    }
    cluster.start_member(name, dir, true, absent);
    if let Err(why) = cluster.ready() {
        return format!("refused: {why}");
    }
    let hash = |at: usize| request(cluster.ports[2 * at], "GET", "/v1/hash", b"");
    let hashes: Vec<_> = (0..MEMBERS).map(hash).collect();
    let is_response = matches!(hashes[0], Some((200, _)));
    if !is_response || hashes.iter().any(|hash| *hash != hashes[0]) {
        return format!("silent: the members differ: {hashes:?}");
    }
    format!("whole: {acknowledged} operations")
}
