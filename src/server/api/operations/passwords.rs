//! Password hashing and verification. Argon2 is slow by design, so one hash runs at a time, behind a [`FairQueue`]. Concurrent checks of
//! the same credentials share one hash, because the connections of a client often authenticate at the same time.

mod bcrypt;
mod cache;
mod priority;
mod queue;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use futures_util::FutureExt as _;
use futures_util::future::{Shared, WeakShared};
use metcd_core::state::auth::is_bcrypt;
use metcd_core::state::auth::reader::KnownPassword;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use self::cache::Cache;
use self::priority::Allowance;
use self::queue::{FairQueue, Source};
use super::context::Context;
use super::error::{FailedRequest, RequestError};

/// Longer passwords add cost and no security.
pub(super) const MAX_PASSWORD_BYTES: usize = 1024;

/// Resolves to whether a password is correct.
type Verdict = oneshot::Receiver<bool>;

/// The algorithm of a new hash.
#[derive(Clone, Copy)]
pub(super) enum Algorithm {
    Argon2id,
    /// For snapshots in the format of etcd.
    Bcrypt,
    /// Argon2id with this salt, for a result that each member can reproduce.
    Fingerprint([u8; 16]),
}

/// Work for the hashing thread.
enum Job {
    Verify {
        password: String,
        hash: Option<String>,
        result: oneshot::Sender<bool>,
    },
    Hash {
        password: String,
        algorithm: Algorithm,
        result: oneshot::Sender<Option<String>>,
    },
}

impl Job {
    /// Returns false if all requests for the result have timed out or disconnected.
    fn is_awaited(&self) -> bool {
        match self {
            Job::Verify { result, .. } => !result.is_closed(),
            Job::Hash { result, .. } => !result.is_closed(),
        }
    }

    fn run(self) {
        // Sending fails only if the request was canceled.
        match self {
            Job::Verify { password, hash, result } => {
                let _ = result.send(is_right(&password, hash.as_deref()));
            }
            Job::Hash {
                password,
                algorithm,
                result,
            } => {
                let _ = result.send(match algorithm {
                    Algorithm::Argon2id => hashed(&password, rand::random()),
                    Algorithm::Fingerprint(salt) => hashed(&password, salt),
                    Algorithm::Bcrypt => bcrypt::hashed(&password, rand::random()),
                });
            }
        }
    }
}

/// Hashes and verifies passwords.
pub(super) struct Passwords {
    /// Wakes the hashing thread, which starts on first use and exits when this sender is dropped.
    thread: Mutex<Option<SyncSender<()>>>,
    queue: Arc<Mutex<FairQueue<Job>>>,
    /// Pending checks, by the keyed hash of their credentials.
    underway: Mutex<HashMap<blake3::Hash, WeakShared<Verdict>>>,
    right: Mutex<Cache>,
    key: [u8; 32],
}

impl Passwords {
    pub(super) fn new() -> Passwords {
        Passwords {
            thread: Mutex::new(None),
            queue: Arc::new(Mutex::new(FairQueue::new())),
            underway: Mutex::default(),
            right: Mutex::default(),
            key: rand::random(),
        }
    }

    /// Returns whether this password was verified earlier and has not changed since. After too many wrong passwords, it returns false.
    pub(super) fn is_cached(&self, given: &str, known: &KnownPassword, address: Option<IpAddr>) -> bool {
        let hash = self.keyed(&[given]);
        self.right.lock().contains(known, hash, address, Instant::now())
    }

    fn keyed(&self, parts: &[&str]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part.as_bytes());
        }
        hasher.finalize()
    }

    /// Verifies a password. The check takes the time of Argon2id even if the user does not exist or has no password. The hash of a user
    /// from etcd takes the time of bcrypt.
    pub(super) async fn compare(
        &self,
        user: &str,
        given: &str,
        known: Option<&KnownPassword>,
        context: &Context<'_>,
    ) -> Result<bool, FailedRequest> {
        // An oversized password cannot match, and must not use memory in the queue.
        let (given, known) = if given.len() > MAX_PASSWORD_BYTES {
            ("", None)
        } else {
            (given, known)
        };
        let verdict = self.begin_comparing(user, given, known, context.address)?;
        let is_right = wait(verdict, context).await?;
        if let (true, Some(known)) = (is_right, known) {
            self.right.lock().insert(known, self.keyed(&[given]), context.address);
        }
        Ok(is_right)
    }

    fn begin_comparing(
        &self,
        user: &str,
        given: &str,
        known: Option<&KnownPassword>,
        address: Option<IpAddr>,
    ) -> Result<Shared<Verdict>, FailedRequest> {
        let id = known.map_or(0, |known| known.id).to_string();
        let attempt = self.keyed(&[user, &id, given]);
        let mut underway = self.underway.lock();
        underway.retain(|_, verdict| verdict.upgrade().is_some());
        if let Some(verdict) = underway.get(&attempt).and_then(WeakShared::upgrade) {
            return Ok(verdict);
        }
        let (password, hash) = (given.to_owned(), known.map(|known| known.hash.clone()));
        let (result, verdict) = oneshot::channel();
        self.submit(Source::new(address, user), Job::Verify { password, hash, result })?;
        let verdict = verdict.shared();
        underway.extend(verdict.downgrade().map(|verdict| (attempt, verdict)));
        Ok(verdict)
    }

    /// Hashes a new password for storage.
    pub(super) async fn hash(&self, password: &str, algorithm: Algorithm, context: &Context<'_>) -> Result<String, FailedRequest> {
        let password = password.to_owned();
        let (result, hashed) = oneshot::channel();
        self.submit(
            Source::new(context.address, ""),
            Job::Hash {
                password,
                algorithm,
                result,
            },
        )?;
        wait(hashed, context).await?.ok_or_else(|| RequestError::Internal.into())
    }

    fn submit(&self, source: Source, job: Job) -> Result<(), FailedRequest> {
        let wake = self.thread()?;
        let mut queue = self.queue.lock();
        queue.retain(Job::is_awaited);
        queue.push(source, job);
        drop(queue);
        // A full channel already contains a wakeup.
        let _ = wake.try_send(());
        Ok(())
    }

    fn thread(&self) -> Result<SyncSender<()>, FailedRequest> {
        let mut thread = self.thread.lock();
        if let Some(running) = &*thread {
            return Ok(running.clone());
        }
        let (wake, woken) = sync_channel(1);
        let queue = self.queue.clone();
        let begun = std::thread::Builder::new().name("passwords".into()).spawn(move || {
            let mut allowance = Allowance::new(std::time::Instant::now());
            for () in woken {
                for job in std::iter::from_fn(|| queue.lock().pop()).filter(Job::is_awaited) {
                    allowance.run(std::time::Instant::now(), || job.run());
                }
            }
        });
        if let Err(cause) = begun {
            tracing::error!(%cause, "failed to start the password hashing thread");
            return Err(RequestError::Internal.into());
        }
        *thread = Some(wake.clone());
        Ok(wake)
    }
}

/// Waits for a job. Reports overload if the client's deadline passes or the queue drops the job.
async fn wait<T>(result: impl Future<Output = Result<T, oneshot::error::RecvError>>, context: &Context<'_>) -> Result<T, FailedRequest> {
    let result = match context.queue_deadline() {
        Some(deadline) => timeout_at(deadline, result).await.ok().and_then(Result::ok),
        None => context.in_queue(result).await.ok(),
    };
    result.ok_or_else(|| RequestError::TooManyLogins.into())
}

fn is_right(given: &str, hash: Option<&str>) -> bool {
    if let Some(hash) = hash.filter(|hash| is_bcrypt(hash)) {
        return bcrypt::is_right(given, hash);
    }
    match hash.and_then(|hash| PasswordHash::new(hash).ok()) {
        Some(hash) => Argon2::default().verify_password(given.as_bytes(), &hash).is_ok(),
        None => {
            let _ = hashed(given, [0; 16]);
            false
        }
    }
}

/// Hashes with the Argon2id defaults: 19 MiB and 2 passes. Returns `None` if the password is too long.
fn hashed(password: &str, salt: [u8; 16]) -> Option<String> {
    let hash: PasswordHash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt).ok()?;
    Some(hash.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;

    use super::*;
    use crate::api::operations::{Caller, Consistency, Stages};

    fn context(stages: &Stages) -> Context<'_> {
        Context {
            caller: Caller::Anonymous,
            address: Some([127, 0, 0, 1].into()),
            deadline: Instant::now() + Duration::from_secs(60),
            consistency: Consistency::default(),
            stages,
        }
    }

    #[tokio::test]
    async fn a_verified_password_is_cached_until_it_changes() {
        let (passwords, stages) = (Passwords::new(), Stages::default());
        let context = &context(&stages);
        let hash = passwords.hash("correct horse", Algorithm::Argon2id, context).await.unwrap();
        assert!(hash.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{hash}");
        let mut known = KnownPassword {
            user: 1,
            id: 7,
            hash,
            has_bcrypt: false,
        };
        let compare = async |given: &str, known: Option<&KnownPassword>| passwords.compare("alice", given, known, context).await.unwrap();
        assert!(!passwords.is_cached("correct horse", &known, None));
        assert!(!compare("battery staple", Some(&known)).await);
        assert!(!passwords.is_cached("battery staple", &known, None));
        // Identical checks share one job, so they cannot overflow the queue.
        let all = join_all((0..2 * queue::CAPACITY).map(|_| compare("correct horse", Some(&known)))).await;
        assert!(all.into_iter().all(|is_right| is_right));
        assert!(passwords.is_cached("correct horse", &known, None) && !passwords.is_cached("battery staple", &known, None));
        known.id = 8;
        assert!(!passwords.is_cached("correct horse", &known, None));
        assert!(!compare("correct horse", None).await);
        let long = "x".repeat(MAX_PASSWORD_BYTES + 1);
        known.hash = hashed(&long, [7; 16]).unwrap();
        assert!(!compare(&long, Some(&known)).await);
    }

    #[tokio::test]
    async fn only_the_deadline_of_a_client_ends_the_wait_for_a_check() {
        let stages = Stages::default();
        let context = Context {
            deadline: Instant::now(),
            ..context(&stages)
        };
        let check = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Ok(true)
        };
        assert!(wait(check, &context).await.unwrap());
        assert!(context.extended_deadline() >= context.deadline + Duration::from_millis(20));
        stages.note(|times| times.has_client_deadline = true);
        let failed = wait::<bool>(std::future::pending(), &context).await.unwrap_err();
        assert_eq!(failed.rejection, RequestError::TooManyLogins);
    }

    #[tokio::test]
    async fn a_full_queue_reports_overload_and_canceled_checks_free_it() {
        let passwords = Passwords::new();
        // Without a thread, all jobs stay queued.
        *passwords.thread.lock() = Some(sync_channel(1).0);
        let begin = |n: usize| passwords.begin_comparing("alice", &n.to_string(), None, None).unwrap();
        let stages = Stages::default();
        let poll = |verdict| wait(verdict, &context(&stages)).now_or_never();
        let pending: Vec<_> = (0..queue::CAPACITY).map(begin).collect();
        assert_eq!(poll(begin(1000)).unwrap().unwrap_err().rejection, RequestError::TooManyLogins);
        drop(pending);
        assert!(poll(begin(1001)).is_none());
    }
}
