//! Mirrors leases. Each lease keeps its ID and is renewed in the target while it exists in the source.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metcd_server::api::etcd::client::Trouble;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::source::{LeaseTime, Source};
use super::target::{LeaseState, Target};
use crate::cli::CliError;

/// Interval for checking which leases need renewal.
const TICK: Duration = Duration::from_millis(200);
/// Interval for listing the leases of the source, which finds leases without keys.
const LIST_EVERY: Duration = Duration::from_secs(10);
/// Timeout for querying a remaining TTL. After a timeout, the lease is assumed to exist and is renewed.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent grants or renewals.
const AT_ONCE: usize = 32;

/// The result of [`Leases::ensure`].
#[derive(Default)]
pub(super) struct Ensured {
    /// Leases that no longer exist in the source.
    pub(super) ended: BTreeSet<i64>,
    /// At least one lease was granted in the target.
    pub(super) is_any_new: bool,
}

/// The mirrored leases, shared between clones.
#[derive(Clone, Default)]
pub(super) struct Leases(Arc<LeasesShared>);

#[derive(Default)]
struct LeasesShared {
    held: Mutex<BTreeMap<i64, Held>>,
    /// A lease expired only in the target, which deleted its keys.
    is_lost: AtomicBool,
}

#[derive(Clone, Copy)]
struct Held {
    granted: Duration,
    /// Time of the next renewal.
    due: Instant,
}

impl Held {
    fn new(granted: Duration) -> Held {
        Held {
            granted,
            due: Instant::now() + granted / 3,
        }
    }
}

impl Leases {
    pub(super) fn count(&self) -> usize {
        self.0.held.lock().len()
    }

    /// Returns whether a lease expired only in the target since the last call.
    pub(super) fn take_lost(&self) -> bool {
        self.0.is_lost.swap(false, Ordering::Relaxed)
    }

    /// Removes leases from the cache, because they may have expired in the target.
    pub(super) fn forget(&self, ids: &BTreeSet<i64>) {
        self.0.held.lock().retain(|id, _| !ids.contains(id));
    }

    /// Grants the leases in the target if they still exist in the source.
    pub(super) async fn ensure(&self, ids: &BTreeSet<i64>, source: &mut Source, target: &Target) -> Result<Ensured, Fault> {
        let missing: Vec<i64> = {
            let held = self.0.held.lock();
            ids.iter().copied().filter(|id| !held.contains_key(id)).collect()
        };
        if missing.is_empty() {
            return Ok(Ensured::default());
        }
        let times = source.lease_times(&missing).await.map_err(Fault::Source)?;
        let ended = times.iter().filter(|(_, time)| time.is_none()).map(|(id, _)| *id).collect();
        let living = times.into_iter().filter_map(|(id, time)| Some((id, time?.granted)));
        let grant = |(id, granted)| async move {
            let is_new = target.grant(id, granted).await.map_err(Fault::Target)?;
            self.0.held.lock().insert(id, Held::new(granted));
            Ok::<_, Fault>(is_new)
        };
        let granted: Vec<bool> = stream::iter(living).map(grant).buffer_unordered(AT_ONCE).try_collect().await?;
        Ok(Ensured {
            ended,
            is_any_new: granted.contains(&true),
        })
    }

    /// Renews the mirrored leases and copies new leases, indefinitely.
    pub(super) async fn keep(self, mut source: Source, target: Target) -> Infallible {
        (source.timeout, source.is_quiet) = (Some(TIMEOUT), true);
        let mut next_list = Instant::now();
        loop {
            if Instant::now() >= next_list {
                next_list = Instant::now() + LIST_EVERY;
                // Without permission to list leases, only leases with attached keys are copied.
                self.take_over(&mut source, &target).await;
            }
            let now = Instant::now();
            let due: Vec<(i64, Held)> = self.held().into_iter().filter(|(_, held)| held.due <= now).collect();
            if !due.is_empty() {
                self.renew(due, &mut source, &target, |_, held| held.granted).await;
            }
            sleep(TICK).await;
        }
    }

    /// Sets each lease to its remaining TTL in the source, at the end of the import.
    pub(super) async fn copy_remaining_ttls(&self, source: &mut Source, target: &Target) {
        self.take_over(source, target).await;
        // etcd rounds down to seconds, and a lease must not expire early.
        let left = |time: Option<LeaseTime>, held: Held| {
            time.map_or(held.granted, |time| time.left + Duration::from_secs(1))
                .min(held.granted)
        };
        self.renew(self.held(), source, target, left).await;
    }

    async fn take_over(&self, source: &mut Source, target: &Target) {
        if let Ok(ids) = source.leases().await {
            // Failures are retried. They become errors only when a key needs the lease.
            let _ = self.ensure(&ids.into_iter().collect(), source, target).await;
        }
    }

    fn held(&self) -> Vec<(i64, Held)> {
        self.0.held.lock().iter().map(|(id, held)| (*id, *held)).collect()
    }

    /// Renews leases for the duration that `left` returns. Revokes leases that no longer exist in the source.
    async fn renew(
        &self,
        leases: Vec<(i64, Held)>,
        source: &mut Source,
        target: &Target,
        left: impl Fn(Option<LeaseTime>, Held) -> Duration,
    ) {
        let ids: Vec<i64> = leases.iter().map(|(id, _)| *id).collect();
        let times: Option<BTreeMap<i64, Option<LeaseTime>>> = source.lease_times(&ids).await.ok().map(|times| times.into_iter().collect());
        let renew = |(id, held): (i64, Held)| {
            let time = times.as_ref().map(|times| times.get(&id).copied().flatten());
            let left = left(time.flatten(), held);
            async move {
                if time == Some(None) {
                    self.0.held.lock().remove(&id);
                    // If the request fails, the lease expires.
                    let _ = target.revoke(id).await;
                    return;
                }
                match target.renew(id, left).await {
                    Ok(LeaseState::Alive) => drop(self.0.held.lock().insert(id, Held::new(held.granted))),
                    Ok(LeaseState::Gone) => {
                        self.0.held.lock().remove(&id);
                        self.0.is_lost.store(true, Ordering::Relaxed);
                    }
                    // Retried at the next tick.
                    Err(_) => {}
                }
            }
        };
        stream::iter(leases).map(renew).buffer_unordered(AT_ONCE).collect::<Vec<()>>().await;
    }
}

/// An error of the source or the target.
#[derive(Debug)]
pub(super) enum Fault {
    Source(Trouble),
    Target(CliError),
}

impl From<Fault> for CliError {
    fn from(fault: Fault) -> CliError {
        match fault {
            Fault::Source(Trouble::Handshake(cause)) => CliError::Failed(format!("cannot connect to etcd at {cause}")),
            Fault::Source(Trouble::Lost(cause)) => CliError::Failed(format!(
                "etcd does not respond ({cause}): check that it is running and that the URL has the right scheme (http or https)"
            )),
            Fault::Source(trouble) => CliError::Failed(format!("etcd: {trouble}")),
            Fault::Target(error) => error,
        }
    }
}
