//! A state and log entries for the unit tests of all crates.

use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::Entry;

use crate::kv_store::KvStore;
use crate::state::command::{Body, Command, EntryPayload, MemberRecord, Put};
use crate::state::{State, StateError};

/// Bootstraps cluster 1 with member 1 in an empty store.
///
/// # Errors
/// The store fails.
pub fn single_member(store: Arc<dyn KvStore>) -> Result<State, StateError> {
    let mut state = State::open(store)?;
    let member = MemberRecord {
        id: 1,
        ..MemberRecord::default()
    };
    state.bootstrap(1, &[member])?;
    Ok(state)
}

/// Returns an entry of member 1 in term 1. Its commands are numbered from `first_seq`.
pub fn entry_of(index: u64, first_seq: u64, bodies: impl IntoIterator<Item = Body>) -> Entry {
    let command = |(seq, body)| Command {
        seq,
        body: Some(body),
        ..Command::default()
    };
    let payload = EntryPayload {
        feature_level: 1,
        member: 1,
        boot: 1,
        low_water: first_seq,
        commands: (first_seq..).zip(bodies).map(command).collect(),
    };
    Entry {
        index,
        term: 1,
        data: payload.encode_to_vec().into(),
        ..Entry::default()
    }
}

/// Returns a put of an empty value.
pub fn put_of(key: String) -> Body {
    Body::Put(Put {
        key: key.into(),
        ..Put::default()
    })
}
