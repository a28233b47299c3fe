//! Reads keys in streams or batches, and finds the differences between two states.

use std::cmp::Ordering;

use metcd_client::{Access, ClientError, GetOptions, KeyValue, Keys, ListOptions, Op, OpResponse, Permission, Range, Scan, Txn};

use super::batch::{Change, Write};
use super::guard::keys_between;
use super::show::Effect;
use crate::cli::client::Session;
use crate::cli::io::progress::{Unit, progress};

/// A key in two states. It exists in at least one of them.
pub(in crate::cli) struct Difference {
    pub(in crate::cli) old: Option<KeyValue>,
    pub(in crate::cli) new: Option<KeyValue>,
}

impl Difference {
    pub(in crate::cli) fn key(&self) -> &[u8] {
        self.old.as_ref().or(self.new.as_ref()).map_or(&[], |kv| &kv.key)
    }

    pub(in crate::cli) fn has_equal_values(&self) -> bool {
        self.old.as_ref().map(|kv| &kv.value) == self.new.as_ref().map(|kv| &kv.value)
    }

    pub(in crate::cli) fn effect(&self) -> Effect {
        Effect::of(self.old.is_some(), self.new.is_some())
    }

    /// Returns the write that replaces the old version, and no other one.
    pub(in crate::cli) fn write(&self) -> Write<Effect> {
        let value = self.new.as_ref().map(|new| new.value.clone().into());
        Write {
            key: self.key().to_vec().into(),
            change: value.map_or(Change::Delete, |value| Change::Put { value, lease: 0 }),
            expected_revision: Some(self.old.as_ref().map_or(0, |old| old.mod_revision)),
            origin: self.effect(),
        }
    }
}

pub(in crate::cli) fn get_at(revision: Option<u64>) -> GetOptions {
    GetOptions {
        revision,
        min_revision: None,
    }
}

pub(in crate::cli) fn list_at(revision: Option<u64>) -> ListOptions {
    ListOptions {
        revision,
        ..ListOptions::default()
    }
}

/// The keys of a prefix, in byte order.
pub(in crate::cli) enum State<'a> {
    Cluster(Box<Scan>),
    Source(std::slice::Iter<'a, KeyValue>),
}

impl State<'_> {
    /// Opens the state at a revision, by default the current one. Also returns that revision.
    pub(in crate::cli) async fn at(session: &Session, prefix: &[u8], revision: Option<u64>) -> Result<(Self, u64), ClientError> {
        let scan = session.client.scan(&Range::prefix(prefix), &list_at(revision)).await?;
        let revision = revision
            .or(scan.revision())
            .ok_or_else(|| ClientError::Protocol("a list has no revision".to_owned()))?;
        Ok((State::Cluster(Box::new(scan)), revision))
    }

    pub(in crate::cli) async fn next(&mut self) -> Result<Option<KeyValue>, ClientError> {
        match self {
            Self::Cluster(scan) => scan.next().await,
            Self::Source(keys) => Ok(keys.next().cloned()),
        }
    }
}

/// Takes the versions of the lowest key from the heads of two sorted states.
pub(in crate::cli) fn take_first<T>(one: &mut Option<T>, other: &mut Option<T>, key: fn(&T) -> &[u8]) -> (Option<T>, Option<T>) {
    match one.as_ref().zip(other.as_ref()).map(|(one, other)| key(one).cmp(key(other))) {
        Some(Ordering::Less) => (one.take(), None),
        Some(Ordering::Greater) => (None, other.take()),
        Some(Ordering::Equal) | None => (one.take(), other.take()),
    }
}

/// Returns the differences that `select` accepts. `select` gets each key of both states, also with equal values.
pub(in crate::cli) async fn compare(
    mut from: State<'_>,
    mut to: State<'_>,
    mut select: impl FnMut(&Difference) -> bool,
) -> Result<Vec<Difference>, ClientError> {
    let (mut next_old, mut next_new) = (from.next().await?, to.next().await?);
    let (bar, mut selected) = (progress("compare", Unit::Keys, 0), Vec::new());
    while next_old.is_some() || next_new.is_some() {
        let (old, new) = take_first(&mut next_old, &mut next_new, |kv| &kv.key);
        if old.is_some() {
            next_old = from.next().await?;
        }
        if new.is_some() {
            next_new = to.next().await?;
        }
        selected.extend(Some(Difference { old, new }).filter(&mut select));
        bar.inc(1);
    }
    Ok(selected)
}

/// Reads at `revision`, or at the oldest retained revision if that is later. Also returns the revision of the read.
pub(in crate::cli) async fn at_retained<T, F: Future<Output = Result<T, ClientError>>>(
    mut revision: u64,
    read: impl Fn(u64) -> F,
) -> Result<(T, u64), ClientError> {
    loop {
        let error = match read(revision).await {
            Ok(found) => return Ok((found, revision)),
            Err(error) => error,
        };
        let oldest = error.problem().and_then(|problem| problem.compacted_revision);
        revision = oldest.filter(|oldest| *oldest > revision).ok_or(error)?;
    }
}

/// Returns the version of each key at a revision, by default the current one, with one transaction if the limits of the member allow it.
pub(in crate::cli) async fn read_keys(
    session: &Session,
    mut keys: &[&[u8]],
    revision: Option<u64>,
) -> Result<Vec<Option<KeyValue>>, ClientError> {
    let client = session.linearizable().client.without_idempotency_keys();
    let (mut found, mut size) = (Vec::new(), keys.len());
    let get = |key: &&[u8]| match revision {
        None => Op::get(key),
        Some(_) => Op::list(keys_between(key, key), &list_at(revision)),
    };
    while let Some(first) = keys.first() {
        let (part, rest) = keys.split_at(size.min(keys.len()));
        if part.len() == 1 {
            found.push(client.get_with(first, &get_at(revision)).await?);
        } else {
            match client.transact(&part.iter().map(get).fold(Txn::new(), Txn::then)).await {
                Ok(done) => found.extend(done.responses.into_iter().map(|response| {
                    let OpResponse::Get { mut kvs, .. } = response else { return None };
                    kvs.pop()
                })),
                // The transaction can exceed a limit of the member or of a proxy. Any other cause is reported for a single key.
                Err(ClientError::Refused(problem)) if problem.status < 500 => {
                    size = part.len() / 2;
                    continue;
                }
                Err(error) => return Err(error),
            }
        }
        keys = rest;
    }
    Ok(found)
}

/// Returns the ranges that the user can read. They can overlap.
pub(in crate::cli) async fn readable_ranges(session: &Session) -> Result<Vec<Range>, ClientError> {
    Ok(session
        .client
        .own_permissions()
        .await?
        .into_iter()
        .filter_map(readable_range)
        .collect())
}

fn readable_range(permission: Permission) -> Option<Range> {
    (permission.access != Access::Write).then(|| match permission.keys {
        Keys::One(key) => keys_between(&key, &key),
        Keys::Range(range) => range,
    })
}
