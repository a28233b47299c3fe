//! The replica's event loop. It mirrors `src/server/raft_loop`, with simulation events instead of threads.

use metcd_core::consensus::{Persist, Vitals};
use metcd_core::replica::{self, ApplyJob, Job, LogJob, Observed, Verdict};
use raft::eraftpb::MessageType;

use super::{Failure, File, Input, Process};
use crate::network::PacketBody;
use crate::plan::{ELECTION_TICKS, MS, SECOND, TICK};
use crate::world::{Event, World};

/// A peer that initiated no request in this interval may be unable to reach this member.
const REACHED_WITHIN: u64 = 3 * SECOND;
/// Length of the periods with and without busy processors.
const BUSY_TICKS: u64 = 70;

impl Process {
    /// Queues an input. It is processed immediately or, after a short delay, in a batch.
    pub fn enqueue(&mut self, world: &mut World, input: Input) {
        self.inbox.push_back(input);
        if self.is_wake_due {
            return;
        }
        if world.rng.chance(700) {
            self.take_inputs(world);
        } else {
            let at = world.now + world.rng.skewed(1, 2 * MS);
            self.wake_at(world, at);
        }
    }

    /// Queues an input that arises during a call of the replica. It is always processed later.
    pub(super) fn enqueue_later(&mut self, world: &mut World, input: Input) {
        self.inbox.push_back(input);
        if !self.is_wake_due {
            let at = world.now + world.rng.skewed(1, MS);
            self.wake_at(world, at);
        }
    }

    /// Collects the inputs until `at`, so that they share one Ready.
    pub fn wake_at(&mut self, world: &mut World, at: u64) {
        self.is_wake_due = true;
        world.schedule(at, self.event(|slot, boot| Event::Wake { slot, boot }));
    }

    pub(super) fn event(&self, make: impl FnOnce(usize, u64) -> Event) -> Event {
        make(self.slot, self.boot)
    }

    /// Queues a replica event.
    pub fn tell(&mut self, world: &mut World, event: replica::Event<File>) {
        self.enqueue(world, Input::Replica(event));
    }

    /// Processes all queued inputs and executes the resulting jobs.
    pub fn take_inputs(&mut self, world: &mut World) {
        self.is_wake_due = false;
        let now_ms = self.now_ms(world);
        self.replica.set_now(now_ms);
        // The wall clock is deliberately wrong and differs between members.
        self.replica.set_time_of_day(self.id << 40 | now_ms);
        while let Some(input) = self.inbox.pop_front() {
            match input {
                Input::Propose { proposal, call } => {
                    let seq = self.replica.propose(proposal);
                    if let Some(call) = call {
                        self.replies.insert(seq, call);
                    }
                }
                Input::ReadWanted => {}
                Input::ConfChange(change) => self.take_conf(world, &change),
                Input::Replica(event) => self.replica.step(event),
            }
        }
        self.perform(world);
    }

    /// Returns the time for leases and cluster time.
    fn now_ms(&mut self, world: &World) -> u64 {
        self.steady.at(world.clock_ms(self.slot))
    }

    /// Advances the replica by `ticks` ticks.
    pub fn tick(&mut self, world: &mut World, ticks: u32) {
        self.ticks += u64::from(ticks);
        let (now_ms, observed) = (self.now_ms(world), self.observe(world));
        world.machines[self.slot].missed_ticks = 0;
        self.replica.tick(ticks, now_ms, observed);
        let leaving = self.replica.consensus().leaving();
        let peers = self.admissions.peers(&self.reader, &leaving);
        self.peers = peers.iter().map(|peer| peer.id).collect();
        self.links.retain(|peer, _| self.peers.contains(peer));
        self.publish();
        self.perform(world);
        if self.failed.is_none() {
            self.ask_who_departed(world);
            self.serve_reads(world);
        }
    }

    fn observe(&self, world: &World) -> Observed {
        let is_recent = |(_, at): &(&u64, &u64)| **at + REACHED_WITHIN >= world.now;
        let timeout = ELECTION_TICKS * TICK;
        let others = self.peers.iter().copied();
        Observed {
            vitals: Vitals {
                missed_ticks: world.machines[self.slot].missed_ticks.saturating_sub(1),
                log_operation: self.syncing,
                store_operation: (self.is_apply_due && self.applying.is_none()).then(|| self.reader.applied_index()),
                transfers: self.transfers(),
                ..Vitals::default()
            },
            is_busy: world.plan.has_busy_periods && (self.ticks / BUSY_TICKS).is_multiple_of(2),
            is_disk_full: world.machines[self.slot].is_full,
            history_over_budget: 0,
            reached_by: self.reached_at.iter().filter(is_recent).map(|(&id, _)| id).collect(),
            unreached_by: others
                .filter(|&id| {
                    world
                        .network
                        .is_cut_since(id as usize - 1, self.slot, world.now.saturating_sub(3 * timeout))
                })
                .collect(),
        }
    }

    pub(super) fn publish(&mut self) {
        self.view = self.replica.view();
        self.progress = self.replica.progress();
    }

    /// Executes all pending jobs. If that permits a read round, it starts immediately.
    pub fn perform(&mut self, world: &mut World) {
        self.perform_once(world);
        if self.replica.can_begin_read() && (!self.gathering.is_empty() || self.replica.wants_read()) {
            self.perform_once(world);
        }
        let deadline_ms = self.replica.batch_deadline_ms();
        if std::mem::replace(&mut self.batch_deadline_ms, deadline_ms) != deadline_ms
            && let Some(deadline_ms) = deadline_ms
        {
            // The clock of the machine can be slower than the virtual time.
            let at = world.now + (deadline_ms.saturating_sub(self.now_ms(world)) + 1) * MS * 6 / 5;
            world.schedule(at, self.event(|slot, boot| Event::Wake { slot, boot }));
        }
    }

    fn perform_once(&mut self, world: &mut World) {
        if self.failed.is_some() {
            return;
        }
        if !self.gathering.is_empty() && self.replica.can_begin_read() {
            self.next_token += 1;
            let round = std::mem::take(&mut self.gathering);
            self.asked.insert(self.next_token, round);
            self.replica.step(replica::Event::Read(self.next_token));
        }
        let mut jobs = Vec::new();
        self.replica.drain(&mut jobs);
        if let Some((from, reason)) = self.replica.consensus().rejection() {
            world.violation(format!("n{} rejected a message of the correct peer n{from}: {reason}", self.id));
        }
        self.note_writes(world, &jobs);
        for job in jobs {
            self.execute_job(world, job);
        }
        self.publish_leadership(world);
        self.check_auth_state(world);
        self.serve_reads(world);
    }

    /// Reports log writes to the oracles, except entries that later writes replace.
    fn note_writes(&self, world: &mut World, jobs: &[Job<File>]) {
        let units: Vec<&Persist> = jobs
            .iter()
            .filter_map(|job| match job {
                Job::Log(LogJob::Persist(unit)) => Some(unit),
                _ => None,
            })
            .collect();
        let replaced_from = |unit: &&Persist| unit.entries.first().map_or(u64::MAX, |entry| entry.index);
        for (i, unit) in units.iter().enumerate() {
            let later = units[i + 1..].iter().map(replaced_from).min().unwrap_or(u64::MAX);
            let kept = unit.entries.iter().filter(|entry| entry.index < later);
            world.oracle.raft.note_appended(&unit.entries);
            world.oracle.raft.note_known(self.id, kept, self.replica.consensus());
        }
    }

    fn execute_job(&mut self, world: &mut World, job: Job<File>) {
        match job {
            Job::Send(messages) => {
                for message in &messages {
                    world.oracle.raft.note_sent(self.id, message);
                    // The entries of the current term are empty. Other entries were missing on the receiver.
                    let supplies = self.is_witness && message.entries.iter().any(|entry| !entry.data.is_empty());
                    world.stats.witness_appends += u64::from(supplies && message.get_msg_type() == MessageType::MsgAppend);
                }
                self.send_messages(world, messages);
            }
            Job::SendSnapshot { message, view } => {
                world.oracle.raft.note_sent(self.id, &message);
                world.begin_stream(self.slot, self.boot, message, *view);
            }
            Job::Log(job) => self.queue_log(world, job),
            Job::SetAuthBarrier(barrier) => self.auth_barrier = barrier,
            Job::Apply(job) => {
                if let ApplyJob::Entries(entries) = &job {
                    world.oracle.raft.note_committed(self.id, entries);
                    world.oracle.auth.note_committed(entries);
                }
                self.queue_apply(world, job);
            }
            Job::Checkpoint(job) => self.queue_checkpoint(world, job),
            Job::ConfirmRead { token, index } => {
                for waiter in self.asked.remove(&token).unwrap_or_default() {
                    self.waiting.push((index, waiter));
                }
            }
            Job::Expire(expired) => {
                for seq in expired {
                    if let Some(call) = self.replies.remove(&seq) {
                        world.give_up(call);
                    }
                }
            }
            Job::Relay {
                ticket,
                attempt,
                to,
                request,
                within_ms,
            } => {
                let until = world.now + within_ms * MS;
                world.schedule(
                    until,
                    self.event(|slot, boot| Event::RelayTimeout {
                        slot,
                        boot,
                        ticket,
                        attempt,
                    }),
                );
                self.send_packet(
                    world,
                    to,
                    PacketBody::ToLeader {
                        ticket,
                        attempt,
                        request,
                        within_ms,
                    },
                );
            }
            Job::Answer { ticket, result } => self.answer_request(world, ticket, result),
            Job::AskWhetherMember => {
                for to in self.peers.clone() {
                    self.send_packet(world, to, PacketBody::AskWhetherMember);
                }
            }
            Job::NoteAdvertised(_) => {}
            Job::Stop(fatal) => {
                self.failed.get_or_insert(match fatal.verdict {
                    Verdict::Removed => Failure::Removed,
                    Verdict::Startable | Verdict::Outdated => Failure::Bug(fatal.reason),
                });
            }
        }
    }

    fn publish_leadership(&mut self, world: &mut World) {
        let consensus = self.replica.consensus();
        let now = consensus.leadership();
        if consensus.is_leader() && consensus.is_bound() {
            world.oracle.raft.note_leader(self.id, now.0, consensus);
        }
        if self.leadership != now {
            self.leadership = now;
            self.publish();
            world.trace(|| format!("n{} term {} leader {}", self.id, now.0, now.1));
        }
    }
}
