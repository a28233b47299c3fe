//! The busiest keys, prefixes, users and addresses of this member during an interval.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::time::Duration;

use metcd_core::state::auth::command::CallerId;
use metcd_core::state::usage::{UsageQuery, child_len};

use super::activity::{Sample, Samples, Scope};
use super::context::{Caller, Context};
use super::error::{FailedRequest, RequestError};
use super::kv::check_key_size;
use super::request::Request;
use super::{ANONYMOUS, Api, Unavailable, blocking};

/// The name of callers with the admin token of the data directory.
const LOCAL: &str = "(local)";

/// Estimated operations during an interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// Puts, deletes and other commands.
    pub writes: u64,
    /// Size of the values in the puts.
    pub written_bytes: u64,
    /// Gets and range reads.
    pub reads: u64,
}

impl Load {
    fn add(&mut self, other: Load) {
        self.writes += other.writes;
        self.written_bytes += other.written_bytes;
        self.reads += other.reads;
    }
}

/// The result of [`Api::top`]. Each list has up to the limit of entries for each field of [`Load`], and is ordered by writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Top {
    /// All operations that the caller can see.
    pub total: Load,
    /// The keys that the caller can read.
    pub keys: Vec<(Vec<u8>, Load)>,
    /// The prefixes of those keys, and of the first keys of ranges.
    pub prefixes: Vec<(Vec<u8>, Load)>,
    /// Empty without authentication, and for callers without the role `monitor` or `root`.
    pub users: Vec<(String, Load)>,
    /// Empty for callers without the role `monitor` or `root`.
    pub addresses: Vec<(IpAddr, Load)>,
}

impl Api {
    /// Samples the requests to this member for `interval`. Needs no leader.
    pub(crate) async fn top(&self, context: &Context<'_>, query: UsageQuery, interval: Duration) -> Result<Top, FailedRequest> {
        check_key_size(&query.prefix)?;
        let access = &self.0.access;
        access.read_on(&context.caller, Request::Identity)?;
        let is_privileged = access.confirm(&context.caller, Request::Figures).is_ok();
        let mut recording = access.activity.start(is_privileged).ok_or(RequestError::TooManyRecordings)?;
        context.stages.note(|times| times.waited = true);
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = access.shutting_down() => return Err(Unavailable::ShuttingDown.into()),
        }
        let samples = recording.stop().ok_or(RequestError::Internal)?;
        let (api, caller) = (self.clone(), context.caller.clone());
        blocking(move || api.summarize(&caller, &query, &samples)).await
    }

    /// Applies the current permissions of the caller to each sample.
    fn summarize(&self, caller: &Caller, query: &UsageQuery, samples: &Samples) -> Result<Top, FailedRequest> {
        let access = &self.0.access;
        let reader = access.read_on(caller, Request::Identity)?;
        let sees_callers = access.confirm(caller, Request::Figures).is_ok();
        let reads_all = access
            .confirm(caller, Request::Range(&super::KeySpan::prefix(&query.prefix)))
            .is_ok();
        let mut total = Load::default();
        let (mut keys, mut prefixes, mut users, mut addresses) = (Table::new(), Table::new(), Table::new(), Table::new());
        for (sample, load) in weighted(samples).filter(|(sample, _)| sample.key.starts_with(&query.prefix)) {
            let is_readable = sample.scope != Scope::None && (reads_all || access.confirm(caller, Request::Key(&sample.key)).is_ok());
            // Otherwise, the counts for chosen prefixes would reveal the name of the key.
            if !is_readable && !query.prefix.is_empty() {
                continue;
            }
            if is_readable || sees_callers {
                total.add(load);
            }
            if is_readable {
                prefixes.add(Some(prefix_of(&sample.key, query)), load);
                keys.add((sample.scope == Scope::Key).then_some(&sample.key[..]), load);
            }
            if sees_callers {
                users.add(sample.caller.map(|CallerId { user, is_local, .. }| (user, is_local)), load);
                addresses.add(sample.address.map(|address| address.to_canonical()), load);
            }
        }
        let name = |(user, is_local)| match user {
            _ if is_local => LOCAL.to_owned(),
            0 => ANONYMOUS.to_owned(),
            id => reader.user_name(id).unwrap_or_else(|| format!("(deleted user {id})")),
        };
        Ok(Top {
            total,
            keys: keys.busiest(query.limit, <[u8]>::to_vec),
            prefixes: prefixes.busiest(query.limit, <[u8]>::to_vec),
            users: users.busiest(query.limit, name),
            addresses: addresses.busiest(query.limit, |address| address),
        })
    }
}

/// Returns each sample with the load that it represents.
fn weighted(Samples { reads, writes }: &Samples) -> impl Iterator<Item = (&Sample, Load)> {
    let read = |_: &Sample| Load {
        reads: reads.weight,
        ..Load::default()
    };
    let write = |sample: &Sample| Load {
        writes: writes.weight,
        written_bytes: sample.value_bytes * writes.weight,
        reads: 0,
    };
    let of_reads = reads.samples.iter().map(move |sample| (sample, read(sample)));
    of_reads.chain(writes.samples.iter().map(move |sample| (sample, write(sample))))
}

/// Returns the deepest prefix of a key within the depth of the query.
fn prefix_of<'a>(key: &'a [u8], query: &UsageQuery) -> &'a [u8] {
    let levels = std::iter::successors(Some(query.prefix.len()), |parent| child_len(key, *parent, &query.delimiter));
    &key[..levels.take(query.depth + 1).last().unwrap_or(0)]
}

struct Table<K>(HashMap<K, Load>);

impl<K: Hash + Ord + Copy> Table<K> {
    fn new() -> Table<K> {
        Table(HashMap::new())
    }

    fn add(&mut self, name: Option<K>, load: Load) {
        if let Some(name) = name {
            self.0.entry(name).or_default().add(load);
        }
    }

    fn busiest<T>(self, limit: usize, convert: impl Fn(K) -> T) -> Vec<(T, Load)> {
        let mut rest: Vec<(K, Load)> = self.0.into_iter().collect();
        let mut busiest = Vec::new();
        let fields: [fn(&Load) -> u64; 3] = [|load| load.writes, |load| load.written_bytes, |load| load.reads];
        for field in fields {
            if rest.len() > limit {
                rest.select_nth_unstable_by_key(limit, |(_, load)| Reverse(field(load)));
            }
            busiest.extend(rest.extract_if(..limit.min(rest.len()), |(_, load)| field(load) > 0));
        }
        busiest.sort_unstable_by_key(|(name, load)| (Reverse((load.writes, load.reads)), *name));
        busiest.into_iter().map(|(name, load)| (convert(name), load)).collect()
    }
}
