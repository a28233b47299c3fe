//! Proposal deduplication. Each proposal is applied exactly once, even if it is proposed again (rules 13 to 15).
//!
//! A member's session holds its boot ID, a low-water mark below which no proposal is pending, and the applied sequence numbers above the
//! mark. It stores enough to rebuild their results, except for write results with key-values. Sequence numbers are stored in blocks of one
//! record each, so that a batch rewrites little data. The proposer bounds the window by pausing when it is full.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use crate::kv_store::{KvStore, Table, WriteBatch};
use crate::state::error::StateError;
use crate::state::log::command::{Body, Command};
use crate::state::log::level::{EXTENDED_SESSION_RESULTS, TRIMMED_SESSION_BLOCKS, decode_whole};
use crate::state::log::outcome::{CommandError, CommandResult, DeleteResult, PutResult, Success, TxnResponse, TxnResult};
use crate::state::log::record::OutcomeRecord;

/// Sequences per block.
const BLOCK: u64 = 256;

/// Compact encoding of a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(u8)]
enum Code {
    /// Applied, but the result is not kept.
    Unknown = 0,
    Created = 1,
    Replaced = 2,
    Deleted = 3,
    NotFound = 4,
    Done = 5,
    /// The encoded result is stored in the block.
    Kept = 6,
    /// A transaction without changes. Its result is recomputed at the same revision.
    Read = 7,
}

impl Code {
    fn of(command: &Command, outcome: &CommandResult) -> Code {
        let wants_prev = match &command.body {
            Some(Body::Put(put)) => put.want_prev,
            Some(Body::Delete(delete)) => delete.want_prev,
            _ => false,
        };
        match &outcome.result {
            Ok(Success::Put(PutResult {
                created,
                lease: 0,
                prev: None,
            })) if !wants_prev => {
                if *created {
                    Code::Created
                } else {
                    Code::Replaced
                }
            }
            Ok(Success::Delete(DeleteResult { prev: None })) if !wants_prev => Code::Deleted,
            Ok(Success::Done) => Code::Done,
            Err(CommandError::NotFound) => Code::NotFound,
            _ => Code::Unknown,
        }
    }

    /// Encodes the additional results that are stored since feature level 2.
    fn since_2(outcome: &CommandResult) -> (Code, Option<Arc<[u8]>>) {
        match &outcome.result {
            // A result replayed from an idempotency record is not recomputed, because that record provides it.
            Ok(Success::Txn(TxnResult { responses, .. })) if !outcome.replayed && !responses.iter().any(TxnResponse::has_changed) => {
                (Code::Read, None)
            }
            // Results of authentication commands have no record format.
            Ok(Success::Auth(_)) => (Code::Unknown, None),
            Ok(success) if success.has_key_values() => (Code::Unknown, None),
            Ok(_) | Err(_) => match OutcomeRecord::from_outcome(outcome) {
                Some(record) => (Code::Kept, Some(record.encode_to_vec().into())),
                None => (Code::Unknown, None),
            },
        }
    }
}

/// An applied sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Done {
    offset: u8,
    code: Code,
    revision: u64,
}

/// A run of sequences.
#[derive(Debug, Clone, Default, PartialEq)]
struct Block {
    /// Ascending.
    done: Vec<Done>,
    /// Encoded results for [`Code::Kept`], by offset.
    kept: BTreeMap<u8, Arc<[u8]>>,
}

impl Block {
    fn seen(&self, offset: u8) -> SequenceStatus {
        let found = self.done.binary_search_by_key(&offset, |done| done.offset);
        match found.ok().and_then(|at| self.done.get(at)) {
            None => SequenceStatus::Fresh,
            Some(done) if done.code == Code::Read => SequenceStatus::Read { revision: done.revision },
            Some(done) => SequenceStatus::Applied(self.outcome(done)),
        }
    }

    /// Rebuilds the result, or returns `AlreadyApplied` if it was not stored.
    fn outcome(&self, done: &Done) -> CommandResult {
        let result = match done.code {
            Code::Unknown | Code::Read => Err(CommandError::AlreadyApplied),
            Code::Kept => {
                let record = self
                    .kept
                    .get(&done.offset)
                    .and_then(|record| OutcomeRecord::decode(&record[..]).ok());
                let outcome = record.and_then(OutcomeRecord::into_outcome);
                outcome.map_or(Err(CommandError::AlreadyApplied), |outcome| outcome.result)
            }
            Code::Created | Code::Replaced => Ok(Success::Put(PutResult {
                created: done.code == Code::Created,
                ..PutResult::default()
            })),
            Code::Deleted => Ok(Success::Delete(DeleteResult { prev: None })),
            Code::NotFound => Err(CommandError::NotFound),
            Code::Done => Ok(Success::Done),
        };
        CommandResult {
            revision: done.revision,
            replayed: true,
            result,
        }
    }
}

/// One member's session.
#[derive(Debug, Clone, Default)]
struct Session {
    boot: u64,
    low_water: u64,
    /// Block number → its applied sequences.
    blocks: OrdMap<u64, Block>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HeaderRecord {
    #[prost(uint64, tag = "1")]
    boot: u64,
    #[prost(uint64, tag = "2")]
    low_water: u64,
}

/// Status of a sequence number.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::state) enum SequenceStatus {
    /// Not applied yet.
    Fresh,
    /// Applied, with the rebuilt result.
    Applied(CommandResult),
    /// Applied as a transaction without changes, whose result can be recomputed at this revision.
    Read { revision: u64 },
    /// Below the low-water mark. It must not be applied, and no caller is waiting.
    Dropped,
}

/// All sessions.
#[derive(Debug, Clone, Default)]
pub(in crate::state) struct Sessions {
    by_member: OrdMap<u64, Session>,
    /// Modified records: the header (`None`) or a block. Records that no longer exist are deleted from the store.
    dirty: BTreeSet<(u64, Option<u64>)>,
    /// Whether a boot ID changed since the last call of `changed_boots`.
    boots_changed: bool,
}

impl Sessions {
    pub(in crate::state) fn load(store: &dyn KvStore) -> Result<Sessions, StateError> {
        let mut sessions = Sessions::default();
        super::read_all(store, Table::Session, &mut |key, record| sessions.load_record(key, record))?;
        Ok(sessions)
    }

    fn load_record(&mut self, key: &[u8], record: &[u8]) -> Option<()> {
        let (member, rest) = key.split_first_chunk::<8>()?;
        let member = u64::from_be_bytes(*member);
        let session = self.by_member.entry(member).or_default();
        if rest.is_empty() {
            let header: HeaderRecord = decode_whole(record)?;
            (session.boot, session.low_water) = (header.boot, header.low_water);
        } else {
            let block = u64::from_be_bytes(rest.try_into().ok()?);
            session.blocks.insert(block, decode_block(record)?);
        }
        Some(())
    }

    /// Processes a payload header. Returns `false` if the payload is from an older boot and must not be applied.
    pub(in crate::state) fn enter(&mut self, member: u64, boot: u64, low_water: u64) -> bool {
        let is_new = !self.by_member.contains_key(&member);
        let session = self.by_member.entry(member).or_default();
        if boot < session.boot {
            return false;
        }
        if boot > session.boot || is_new {
            self.dirty.extend(session.blocks.keys().map(|block| (member, Some(*block))));
            *session = Session {
                boot,
                low_water,
                blocks: OrdMap::new(),
            };
            self.dirty.insert((member, None));
            self.boots_changed = true;
        } else if low_water > session.low_water {
            session.low_water = low_water;
            self.dirty.insert((member, None));
            while let Some((block, _)) = session.blocks.get_min()
                && (block + 1).saturating_mul(BLOCK) <= low_water
            {
                let block = *block;
                session.blocks.remove(&block);
                self.dirty.insert((member, Some(block)));
            }
        }
        true
    }

    /// Deletes the results below the low-water mark from its block, because each batch rewrites that block. Before feature level 3, only
    /// whole blocks are deleted.
    pub(in crate::state) fn trim(&mut self, member: u64, cluster_level: u32) {
        // All members must store the same blocks (rule 12).
        if cluster_level < TRIMMED_SESSION_BLOCKS {
            return;
        }
        let Some(session) = self.by_member.get_mut(&member) else {
            return;
        };
        let (number, first) = (session.low_water / BLOCK, (session.low_water % BLOCK) as u8);
        if let Some(block) = session.blocks.get_mut(&number)
            && block.done.first().is_some_and(|done| done.offset < first)
        {
            block.done.retain(|done| done.offset >= first);
            block.kept.retain(|offset, _| *offset >= first);
            self.dirty.insert((member, Some(number)));
        }
    }

    /// Returns the status of a sequence number of the member's current boot.
    pub(in crate::state) fn seen(&self, member: u64, seq: u64) -> SequenceStatus {
        let Some(session) = self.by_member.get(&member) else {
            return SequenceStatus::Fresh;
        };
        if mutant!(ApplyTwice) {
            return SequenceStatus::Fresh;
        }
        if seq < session.low_water {
            return if mutant!(ForgetLowWater) {
                SequenceStatus::Fresh
            } else {
                SequenceStatus::Dropped
            };
        }
        let Some(block) = session.blocks.get(&(seq / BLOCK)) else {
            return SequenceStatus::Fresh;
        };
        block.seen((seq % BLOCK) as u8)
    }

    /// Records an applied command in the format of `cluster_level`.
    pub(in crate::state) fn record(&mut self, member: u64, command: &Command, outcome: &CommandResult, cluster_level: u32) {
        let Some(session) = self.by_member.get_mut(&member) else {
            return;
        };
        let number = command.seq / BLOCK;
        let (code, kept) = match (Code::of(command, outcome), cluster_level) {
            (Code::Unknown, EXTENDED_SESSION_RESULTS..) => Code::since_2(outcome),
            (code, _) => (code, None),
        };
        let done = Done {
            offset: (command.seq % BLOCK) as u8,
            code,
            revision: outcome.revision,
        };
        let block = session.blocks.entry(number).or_default();
        let at = block.done.partition_point(|known| known.offset < done.offset);
        block.done.insert(at, done);
        block.kept.extend(kept.map(|kept| (done.offset, kept)));
        self.dirty.insert((member, Some(number)));
    }

    /// Deletes the session of a removed member, whose proposals are no longer applied.
    pub(in crate::state) fn remove(&mut self, member: u64) {
        if let Some(session) = self.by_member.remove(&member) {
            self.boots_changed = true;
            self.dirty.insert((member, None));
            self.dirty.extend(session.blocks.keys().map(|block| (member, Some(*block))));
        }
    }

    /// Drops all sessions from memory. The caller empties the table.
    pub(in crate::state) fn forget(&mut self) {
        *self = Sessions {
            boots_changed: true,
            ..Sessions::default()
        };
    }

    /// Returns the boot IDs if they changed since the last call.
    pub(in crate::state) fn changed_boots(&mut self) -> Option<Arc<BTreeMap<u64, u64>>> {
        std::mem::take(&mut self.boots_changed).then(|| self.boots())
    }

    /// Returns the newest known boot ID of each member.
    pub(in crate::state) fn boots(&self) -> Arc<BTreeMap<u64, u64>> {
        Arc::new(self.by_member.iter().map(|(member, session)| (*member, session.boot)).collect())
    }

    /// Adds pending changes to `batch`.
    pub(in crate::state) fn store(&mut self, batch: &mut WriteBatch) {
        while let Some((member, block)) = self.dirty.pop_first() {
            let key = record_key(member, block);
            match self.encode(member, block) {
                Some(record) => batch.put(Table::Session, key, record),
                None => batch.delete(Table::Session, key),
            }
        }
    }

    fn encode(&self, member: u64, block: Option<u64>) -> Option<Vec<u8>> {
        let session = self.by_member.get(&member)?;
        match block {
            None => {
                let Session { boot, low_water, .. } = *session;
                Some(HeaderRecord { boot, low_water }.encode_to_vec())
            }
            Some(block) => session.blocks.get(&block).map(encode_block),
        }
    }

    /// The record that follows `after`, for snapshots.
    pub(in crate::state) fn record_after(&self, after: Option<&[u8]>) -> Option<(Vec<u8>, Vec<u8>)> {
        let (member, block) = match after {
            None => (*self.by_member.get_min().map(|(member, _)| member)?, None),
            Some(key) => {
                let (member, rest) = key.split_first_chunk::<8>()?;
                let member = u64::from_be_bytes(*member);
                // `None`: no block can follow the last one.
                let from = rest
                    .try_into()
                    .ok()
                    .map_or(Some(0), |block| u64::from_be_bytes(block).checked_add(1));
                let session = self.by_member.get(&member);
                let next_block = session.and_then(|session| session.blocks.range(from?..).next());
                match next_block {
                    Some((block, _)) => (member, Some(*block)),
                    None => (*self.by_member.range(member.checked_add(1)?..).next()?.0, None),
                }
            }
        };
        Some((record_key(member, block), self.encode(member, block)?))
    }
}

fn record_key(member: u64, block: Option<u64>) -> Vec<u8> {
    let mut key = member.to_be_bytes().to_vec();
    if let Some(block) = block {
        key.extend_from_slice(&block.to_be_bytes());
    }
    key
}

/// Encodes each sequence as offset, code, revision delta and, for [`Code::Kept`], the result. Revisions ascend, so the deltas are small.
fn encode_block(block: &Block) -> Vec<u8> {
    let mut out = Vec::with_capacity(10 + block.done.len() * 4);
    let mut previous = 0u64;
    for done in &block.done {
        out.push(done.offset);
        out.push(done.code as u8);
        match done.revision.wrapping_sub(previous) {
            // A varint of one byte. Each applied batch encodes the whole block, and `encode_varint` is not always inlined.
            delta @ 0..0x80 => out.push(delta as u8),
            delta => encode_varint(delta, &mut out),
        }
        previous = done.revision;
        if let Some(kept) = block.kept.get(&done.offset) {
            encode_varint(kept.len() as u64, &mut out);
            out.extend_from_slice(kept);
        }
    }
    out
}

fn decode_block(mut record: &[u8]) -> Option<Block> {
    let mut block = Block::default();
    let mut previous = 0u64;
    while let Some(([offset, code], rest)) = record.split_first_chunk::<2>() {
        record = rest;
        previous = previous.wrapping_add(decode_varint(&mut record).ok()?);
        let done = Done {
            offset: *offset,
            code: Code::try_from(i32::from(*code)).unwrap_or(Code::Unknown),
            revision: previous,
        };
        if done.code == Code::Kept {
            let length = usize::try_from(decode_varint(&mut record).ok()?).ok()?;
            let (kept, rest) = record.split_at_checked(length)?;
            record = rest;
            block.kept.insert(done.offset, kept.into());
        }
        block.done.push(done);
    }
    record.is_empty().then_some(block)
}
