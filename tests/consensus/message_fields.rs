//! raft-rs neither sets nor reads the fields that metcd gives another meaning (`src/core/consensus/message_fields.rs`).

use metcd_core::consensus::WITNESS_MARK;
use raft::eraftpb::MessageType::{MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse, MsgSnapshot, MsgTimeoutNow};
use raft::eraftpb::{ConfState, Message, Snapshot};
use raft::storage::MemStorage;
use raft::{Config, RawNode};

/// Overwrites the fields with `number` and `mark`.
fn overwrite(message: &mut Message, number: u64, mark: i64) {
    let kind = message.get_msg_type();
    if [MsgHeartbeat, MsgHeartbeatResponse, MsgTimeoutNow].contains(&kind) {
        message.index = number;
        message.reject = number != 0;
        message.reject_hint = number;
        message.log_term = number;
        message.deprecated_priority = number;
        message.commit_term = number;
    }
    if kind == MsgAppendResponse {
        message.commit_term = number;
    }
    if [MsgAppendResponse, MsgHeartbeatResponse, MsgSnapshot].contains(&kind) {
        message.priority = mark;
    }
}

/// Three plain members of raft-rs, whose network overwrites the fields.
struct Network {
    nodes: Vec<RawNode<MemStorage>>,
    number: u64,
    mark: i64,
    sent: Vec<Message>,
    /// The state of each receiver after each message.
    states: Vec<String>,
}

impl Network {
    /// Member 3 has an empty log, and needs a snapshot.
    fn new(number: u64, mark: i64) -> Network {
        let start = |id| {
            let mut snapshot = Snapshot::default();
            let metadata = snapshot.mut_metadata();
            metadata.index = if id == 3 { 1 } else { 5 };
            metadata.term = 1;
            metadata.set_conf_state(ConfState::from((vec![1, 2, 3], Vec::new())));
            let storage = MemStorage::new();
            storage.wl().apply_snapshot(snapshot).unwrap();
            let config = Config {
                check_quorum: true,
                pre_vote: true,
                ..Config::new(id)
            };
            RawNode::new(&config, storage, &slog::Logger::root(slog::Discard, slog::o!())).unwrap()
        };
        Network {
            nodes: (1..=3).map(start).collect(),
            number,
            mark,
            sent: Vec::new(),
            states: Vec::new(),
        }
    }

    fn settle(&mut self) {
        while let Some(node) = self.nodes.iter_mut().find(|node| node.has_ready()) {
            let mut ready = node.ready();
            if !ready.snapshot().is_empty() {
                node.store().wl().apply_snapshot(ready.snapshot().clone()).unwrap();
            }
            node.store().wl().append(ready.entries()).unwrap();
            let mut messages = [ready.take_messages(), ready.take_persisted_messages()].concat();
            messages.extend(node.advance(ready).take_messages());
            node.advance_apply();
            for message in messages {
                self.deliver(message);
            }
        }
    }

    fn deliver(&mut self, mut message: Message) {
        self.sent.push(message.clone());
        overwrite(&mut message, self.number, self.mark);
        let sender = message.from;
        let node = &mut self.nodes[message.to as usize - 1];
        node.step(message).unwrap();
        let raft = &node.raft;
        let state = (raft.soft_state(), raft.hard_state(), raft.prs().get(sender));
        self.states.push(format!("{state:?}"));
    }

    /// Runs an election, a snapshot transfer, a write, a read and a leadership transfer.
    fn play(mut self) -> Network {
        self.nodes[0].campaign().unwrap();
        self.settle();
        self.nodes[0].ping();
        self.settle();
        self.nodes[0].propose(Vec::new(), vec![1]).unwrap();
        self.nodes[0].read_index(vec![1]);
        self.settle();
        self.nodes[0].transfer_leader(3);
        self.settle();
        assert_eq!(self.nodes[0].raft.leader_id, 3);
        self
    }
}

#[test]
fn raft_neither_sets_nor_reads_the_fields_with_another_meaning() {
    let plain = Network::new(0, 0).play();
    for kind in [MsgHeartbeat, MsgHeartbeatResponse, MsgTimeoutNow, MsgAppendResponse, MsgSnapshot] {
        assert!(plain.sent.iter().any(|message| message.get_msg_type() == kind), "no {kind:?}");
    }
    for message in &plain.sent {
        let mut cleared = message.clone();
        overwrite(&mut cleared, 0, 0);
        assert_eq!(*message, cleared, "raft-rs sets one of the fields");
    }
    // The numbers are before, within and after the log.
    for number in [1, 6, 1_000] {
        let marked = Network::new(number, WITNESS_MARK).play();
        assert_eq!(marked.sent, plain.sent, "raft-rs reads one of the fields");
        assert_eq!(marked.states, plain.states, "raft-rs reads one of the fields");
    }
}
