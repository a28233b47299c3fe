//! Seeded fault injection.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use metcd_harness::{Cluster, SmallDisk, eventually};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::MAX_DESCRIPTORS;
use crate::Seed;

/// Interval in steps at which three fault kinds are forced to overlap.
const STORM_EVERY: u64 = 25;
/// Number of fault kinds that must be active simultaneously at least once.
pub const KINDS_AT_ONCE: usize = 3;
/// Link delay during membership churn, short enough for a snapshot transfer.
const SLOW_FOR_A_SNAPSHOT: Duration = Duration::from_millis(20);
const CHURN_WITHIN: Duration = Duration::from_secs(120);
/// Maximum random duration of a pause or partition during churn.
const DISTURBED_MILLIS: u64 = 1_000;
/// Mean number of polls between two such faults.
const DISTURBED_EVERY: u64 = 40;

/// Sends a removal request and returns whether the response confirms the removal.
async fn is_removed(request: reqwest::RequestBuilder) -> bool {
    let Ok(response) = request.send().await else { return false };
    let is_done = response.status().is_success();
    let response: Value = response.json().await.unwrap_or_default();
    is_done || response["code"] == "member_not_found"
}

/// The active fault of a member.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Killed,
    /// Killed, restarted and killed again, possibly during startup.
    Starting,
    /// Killed and restarted with a new peer address.
    Moved,
    Paused,
    Isolated,
    /// Cannot send to the given member.
    CutTo(u64),
    Full,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Fault::Killed => "kill -9",
            Fault::Starting => "killed start",
            Fault::Moved => "new address",
            Fault::Paused => "SIGSTOP",
            Fault::Isolated => "isolation",
            Fault::CutTo(_) => "one-way cut",
            Fault::Full => "full disk",
        }
    }
}

const SLOW: &str = "slow links";
const CHURN: &str = "membership churn";
const CROWD: &str = "descriptor exhaustion";
/// Interval in steps between connection floods, regardless of other faults.
const CROWD_EVERY: u64 = 6;
/// Connections per listener in a flood. The number exceeds the member's file descriptor limit.
const CROWD_SIZE: usize = MAX_DESCRIPTORS + 20;
const SHUT_OUT: &str = "partitioned joining member";
/// One in this number of kills also changes the address.
const MOVE_EVERY: u64 = 2;
/// Duration of a joining member's one-way partition.
const SHUT_OUT_FOR: Duration = Duration::from_secs(2);

pub struct Faults {
    seed: Seed,
    /// Disk of member 1, if it could be mounted.
    disk: Option<SmallDisk>,
    /// Active fault of each member and its end time.
    current: BTreeMap<u64, (Fault, Instant)>,
    /// Members with slow links, in addition to any other fault.
    slow: BTreeMap<u64, Instant>,
    /// Idle connections of each flood and their end time.
    crowds: Vec<(Vec<TcpStream>, Instant)>,
    is_churning: bool,
    /// A joining member, and whether its inbound (`true`) or outbound links are blocked.
    shut_out: Option<(u64, bool)>,
    /// The disk of member 1 has been full since its start, so it is allowed to exit.
    was_full: bool,
    counts: BTreeMap<&'static str, u64>,
    /// Histogram of the number of active fault kinds, sampled when a fault starts.
    at_once: BTreeMap<usize, u64>,
    steps: u64,
    next_id: u64,
}

impl Faults {
    pub fn new(seed: u64, disk: Option<SmallDisk>) -> Faults {
        Faults {
            seed: Seed(seed),
            disk,
            current: BTreeMap::new(),
            slow: BTreeMap::new(),
            crowds: Vec::new(),
            is_churning: false,
            shut_out: None,
            was_full: false,
            counts: BTreeMap::new(),
            at_once: BTreeMap::new(),
            steps: 0,
            next_id: 100,
        }
    }

    /// Returns the delay before the next step.
    pub fn pause(&mut self) -> Duration {
        Duration::from_millis(100 + self.seed.below(500))
    }

    pub async fn step(&mut self, cluster: &mut Cluster) {
        let now = Instant::now();
        let over: Vec<u64> = self
            .current
            .iter()
            .filter(|(_, (_, until))| *until <= now)
            .map(|(&id, _)| id)
            .collect();
        for id in over {
            self.end(cluster, id);
        }
        self.end_slow_links(cluster, now);
        self.crowds.retain(|(_, until)| *until > now);
        self.tend(cluster);
        self.steps += 1;
        if self.steps % CROWD_EVERY == 1 {
            self.crowd(cluster);
        }
        if self.steps.is_multiple_of(STORM_EVERY) {
            self.storm(cluster);
            return;
        }
        let id = self.pick(&cluster.ids());
        match self.seed.below(13) {
            0..=1 => {
                let kills = [Fault::Killed, Fault::Moved].map(|fault| self.counts.get(fault.name()).copied().unwrap_or(0));
                let moves = (kills[0] + kills[1]) % MOVE_EVERY == MOVE_EVERY - 1;
                self.begin(cluster, id, if moves { Fault::Moved } else { Fault::Killed });
            }
            2 => self.begin(cluster, id, Fault::Starting),
            3..=4 => self.begin(cluster, id, Fault::Paused),
            5..=6 => self.begin(cluster, id, Fault::Isolated),
            7 => {
                let mut others = cluster.ids();
                others.retain(|&other| other != id);
                let other = self.pick(&others);
                self.begin(cluster, id, Fault::CutTo(other));
            }
            8 => self.churn(cluster).await,
            9 => {
                let url = format!("{}/leader?timeout=2s", cluster.url(id));
                let requested = cluster.http.post(url).json(&json!({ "id": id })).send();
                // The result is irrelevant, and a paused member must not delay the next fault.
                tokio::spawn(requested);
                self.count("transfer");
            }
            10..=11 => self.slow_down(cluster, id),
            _ => self.begin(cluster, 1, Fault::Full),
        }
    }

    /// Restarts a member that exited because its disk was full. Any other exit is a failure, except for the churn member.
    pub fn tend(&mut self, cluster: &mut Cluster) {
        let (current, passing) = (&self.current, self.next_id);
        let well = cluster.ids().into_iter().filter(|&id| id != passing && !current.contains_key(&id));
        for id in well.collect::<Vec<u64>>() {
            let node = cluster.node(id);
            if node.is_running() {
                continue;
            }
            assert!(id == 1 && self.was_full, "member {id} exited unexpectedly");
            self.was_full = false;
            node.kill();
            node.start();
        }
    }

    fn pick(&mut self, ids: &[u64]) -> u64 {
        ids[self.seed.below(ids.len() as u64) as usize]
    }

    /// Injects three different faults into three members.
    fn storm(&mut self, cluster: &mut Cluster) {
        let mut ids = cluster.ids();
        for &id in &ids {
            self.end(cluster, id);
        }
        let mut next = || ids.swap_remove(self.seed.below(ids.len() as u64) as usize);
        let (first, second, third) = (next(), next(), next());
        let is_even = self.steps.is_multiple_of(2 * STORM_EVERY);
        self.begin(cluster, first, if is_even { Fault::Killed } else { Fault::Paused });
        self.begin(cluster, second, if is_even { Fault::CutTo(third) } else { Fault::Isolated });
        self.slow_down(cluster, third);
    }

    fn begin(&mut self, cluster: &mut Cluster, id: u64, fault: Fault) {
        if self.current.contains_key(&id) {
            return;
        }
        match (fault, &self.disk) {
            (Fault::Killed | Fault::Moved, _) => cluster.node(id).kill(),
            (Fault::Starting, _) => {
                cluster.node(id).restart();
            }
            (Fault::Paused, _) => cluster.node(id).pause(),
            (Fault::Isolated | Fault::CutTo(_), _) => {}
            // Leave 0 to 2 MiB free.
            (Fault::Full, Some(disk)) => disk.fill(self.seed.below(3) << 20),
            (Fault::Full, None) => return,
        }
        let millis = 200 + self.seed.below(3_000);
        // Kill it again within the duration of a startup.
        let millis = if fault == Fault::Starting { millis / 10 } else { millis };
        self.note(cluster, id, fault, millis);
    }

    /// Records a fault as active.
    fn note(&mut self, cluster: &Cluster, id: u64, fault: Fault, millis: u64) {
        self.current.insert(id, (fault, Instant::now() + Duration::from_millis(millis)));
        self.cut_links(cluster);
        self.count(fault.name());
    }

    /// During churn, briefly pauses or partitions one live member at a time. It uses a separate seed, because the number of calls depends
    /// on timing.
    fn disturb(&mut self, cluster: &mut Cluster, dead: Option<u64>, seed: &mut Seed) {
        let now = Instant::now();
        let disturbed = self.current.iter().find(|(id, _)| Some(**id) != dead);
        if let Some((&id, &(_, until))) = disturbed {
            if until <= now {
                self.end(cluster, id);
            }
            return;
        }
        if seed.below(DISTURBED_EVERY) != 0 {
            return;
        }
        let mut ids = cluster.ids();
        ids.retain(|&id| Some(id) != dead && id != self.next_id);
        let id = ids.swap_remove(seed.below(ids.len() as u64) as usize);
        let fault = match seed.below(3) {
            0 => Fault::Paused,
            1 => Fault::Isolated,
            _ => Fault::CutTo(ids[seed.below(ids.len() as u64) as usize]),
        };
        if fault == Fault::Paused {
            cluster.node(id).pause();
        }
        self.note(cluster, id, fault, 100 + seed.below(DISTURBED_MILLIS));
    }

    fn slow_down(&mut self, cluster: &Cluster, id: u64) {
        let delay = Duration::from_millis(10 + self.seed.below(150));
        cluster.links.slow_down(id, delay);
        let until = Instant::now() + Duration::from_millis(3_200 + self.seed.below(3_000));
        self.slow.insert(id, until);
        self.count(SLOW);
    }

    /// Exhausts the connections of a member on both listeners.
    fn crowd(&mut self, cluster: &mut Cluster) {
        let ids = cluster.ids();
        let id = ids[(self.steps / CROWD_EVERY) as usize % ids.len()];
        let is_deaf = matches!(self.current.get(&id), Some((Fault::Killed | Fault::Moved | Fault::Paused, _)));
        if is_deaf || !cluster.node(id).is_running() {
            return;
        }
        let node = cluster.node(id);
        let ports = [node.client_port, node.peer_port];
        // Stop at the first failed connection.
        let connections = ports
            .into_iter()
            .flat_map(|port| (0..CROWD_SIZE).map_while(move |_| TcpStream::connect(("127.0.0.1", port)).ok()));
        self.crowds.push((connections.collect(), Instant::now() + Duration::from_secs(2)));
        self.count(CROWD);
    }

    /// Blocks exactly the links that the active faults require.
    fn cut_links(&self, cluster: &Cluster) {
        let mut cut = HashSet::new();
        for (&id, &(fault, _)) in &self.current {
            match fault {
                Fault::Isolated => {
                    for other in cluster.ids() {
                        cut.extend([(id, other), (other, id)]);
                    }
                }
                Fault::CutTo(other) => {
                    cut.insert((id, other));
                }
                Fault::Killed | Fault::Moved | Fault::Starting | Fault::Paused | Fault::Full => {}
            }
        }
        if let Some((id, hears_nothing)) = self.shut_out {
            let others = cluster.ids().into_iter();
            cut.extend(others.map(|other| if hears_nothing { (other, id) } else { (id, other) }));
        }
        cluster.links.cut_exactly(cut);
    }

    /// Counts the start of a fault.
    fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_insert(0) += 1;
        let mut kinds: BTreeSet<&str> = self.current.values().map(|(fault, _)| fault.name()).collect();
        if !self.slow.is_empty() {
            kinds.insert(SLOW);
        }
        if !self.crowds.is_empty() {
            kinds.insert(CROWD);
        }
        if self.is_churning {
            kinds.insert(CHURN);
        }
        *self.at_once.entry(kinds.len()).or_insert(0) += 1;
    }

    /// Heals all faults.
    pub fn end_all(&mut self, cluster: &mut Cluster) {
        for id in cluster.ids() {
            self.end(cluster, id);
        }
        self.crowds.clear();
        for (id, _) in std::mem::take(&mut self.slow) {
            cluster.links.slow_down(id, Duration::ZERO);
        }
    }

    fn end_slow_links(&mut self, cluster: &Cluster, now: Instant) {
        self.slow.retain(|&id, until| {
            let is_over = *until <= now;
            if is_over {
                cluster.links.slow_down(id, Duration::ZERO);
            }
            !is_over
        });
    }

    fn end(&mut self, cluster: &mut Cluster, id: u64) {
        let Some((fault, _)) = self.current.remove(&id) else { return };
        match fault {
            Fault::Killed | Fault::Moved | Fault::Starting => {
                if fault == Fault::Moved {
                    cluster.give_new_address(id);
                }
                self.was_full &= id != 1;
                cluster.node(id).restart();
            }
            Fault::Paused => cluster.node(id).resume(),
            Fault::Isolated | Fault::CutTo(_) => self.cut_links(cluster),
            Fault::Full => {
                if let Some(disk) = &self.disk {
                    disk.make_room();
                }
                // A member whose writes failed can still exit after space is freed.
                self.was_full = true;
                self.tend(cluster);
            }
        }
    }

    /// Adds a member, waits for it to catch up and removes it. This needs an intermittent quorum: at most one member stays down, links stay
    /// slow, and the remaining members are briefly paused or partitioned one at a time.
    async fn churn(&mut self, cluster: &mut Cluster) {
        let dead = self.current.iter().find(|(_, (fault, _))| *fault == Fault::Killed);
        let dead = dead.map(|(&id, _)| id);
        for id in cluster.ids().into_iter().filter(|&id| Some(id) != dead) {
            self.end(cluster, id);
        }
        for &id in self.slow.keys() {
            cluster.links.slow_down(id, SLOW_FOR_A_SNAPSHOT);
        }
        self.crowds.clear();
        self.is_churning = true;
        self.count(CHURN);
        let requested = cluster.ids().into_iter().find(|&id| Some(id) != dead).expect("several members");
        self.next_id += 1;
        let id = self.next_id;
        let mut seed = Seed(self.seed.draw());
        self.begin_out_of_reach(cluster, id, requested).await;
        let readyz = format!("{}/readyz", cluster.url(id));
        eventually(&format!("{id} to be ready"), CHURN_WITHIN, async || {
            self.tend(cluster);
            self.disturb(cluster, dead, &mut seed);
            assert!(cluster.node(id).is_running(), "member {id} exited instead of becoming ready");
            let response = cluster.http.get(&readyz).send().await.ok()?;
            response.status().is_success().then_some(())
        })
        .await;
        // The leader can reject the removal until it has determined which members are reachable.
        let url = format!("{}/members/{id}?timeout=20s", cluster.url(requested));
        let mut asking: Option<JoinHandle<bool>> = None;
        eventually(&format!("the removal of {id}"), CHURN_WITHIN, async || {
            self.tend(cluster);
            self.disturb(cluster, dead, &mut seed);
            let request = cluster.http.delete(&url);
            if !asking.get_or_insert_with(|| tokio::spawn(is_removed(request))).is_finished() {
                return None;
            }
            asking.take()?.await.ok()?.then_some(())
        })
        .await;
        eventually(&format!("member {id} to exit"), CHURN_WITHIN, async || {
            self.tend(cluster);
            self.disturb(cluster, dead, &mut seed);
            (!cluster.node(id).is_running()).then_some(())
        })
        .await;
        let status = cluster.node(id).ended(CHURN_WITHIN).await;
        assert_eq!(status.code(), Some(1), "removed member {id}");
        cluster.nodes.retain(|node| node.id != id);
        self.is_churning = false;
        for id in cluster.ids().into_iter().filter(|&id| Some(id) != dead) {
            self.end(cluster, id);
        }
    }

    /// Starts a joining member behind a one-way partition. It must not become a voter until both directions work.
    async fn begin_out_of_reach(&mut self, cluster: &mut Cluster, id: u64, requested: u64) {
        cluster.joiner(Some(id));
        self.shut_out = Some((id, id.is_multiple_of(2)));
        self.cut_links(cluster);
        self.count(SHUT_OUT);
        cluster.node(id).start();
        let until = Instant::now() + SHUT_OUT_FOR;
        while Instant::now() < until {
            let table = cluster.get_json(requested, "/members?timeout=1s").await.unwrap_or_default();
            let members = table["members"].as_array().into_iter().flatten();
            for member in members.filter(|member| member["id"] == id) {
                assert_eq!(member["role"], "learner", "{table}");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.shut_out = None;
        self.cut_links(cluster);
    }

    pub fn has_kinds(&self, kinds: &[&str]) -> bool {
        kinds.iter().all(|kind| self.counts.contains_key(kind))
    }

    /// Asserts that each of these fault kinds occurred.
    pub fn check_kinds(&self, kinds: &[&str]) {
        for kind in kinds {
            assert!(self.counts.contains_key(kind), "no {kind}: {:?}", self.counts);
        }
    }

    pub fn print(&self) {
        println!("faults: {:?}", self.counts);
        println!(
            "simultaneous fault kinds (kinds: times): {:?}; {} times at least {KINDS_AT_ONCE}, at most {}",
            self.at_once,
            self.at_once.range(KINDS_AT_ONCE..).map(|(_, times)| times).sum::<u64>(),
            self.at_once.keys().last().unwrap_or(&0)
        );
    }

    /// Asserts that faults overlapped, if the run was long enough.
    pub fn check_overlap(&self) {
        let most = self.at_once.keys().last().copied().unwrap_or(0);
        assert!(
            self.steps < STORM_EVERY || most >= KINDS_AT_ONCE,
            "never more than {most} kinds of fault at once"
        );
    }
}
