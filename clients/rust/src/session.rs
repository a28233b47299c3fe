//! Client sessions, which let a cluster store one idempotency record per concurrent write instead of one per write.
//!
//! A session has one write at a time, and numbers its writes. All clients of a process share the idle sessions, so that short-lived
//! clients leave no records of their own.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use rand::TryRng as _;
use rand::rngs::SysRng;

/// Age after which an idle session is discarded. Copies of a suspended virtual machine must not continue the same session.
const MAX_IDLE: Duration = Duration::from_secs(10);

/// The most recently used session is last.
static IDLE: Mutex<Vec<Session>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, Copy)]
struct Session {
    id: u128,
    /// The number of the last write.
    number: u64,
    used_at: SystemTime,
    /// A forked process must not continue the sessions of its parent.
    process: u32,
}

/// The use of a session by one write, including its retries. The session becomes idle on drop.
#[derive(Debug)]
pub(super) struct SessionWrite(Session);

impl SessionWrite {
    pub(super) fn begin() -> SessionWrite {
        let now = SystemTime::now();
        let process = std::process::id();
        let idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner).pop();
        if let Some(session) = idle
            && session.process == process
            && now.duration_since(session.used_at).unwrap_or_default() < MAX_IDLE
        {
            return SessionWrite(Session {
                number: session.number + 1,
                used_at: now,
                ..session
            });
        }
        SessionWrite(Session {
            id: new_id(),
            number: 1,
            used_at: now,
            process,
        })
    }

    /// Returns the `Idempotency-Key`.
    pub(super) fn key(&self) -> String {
        format!("metcd-session:{:032x}:{}", self.0.id, self.0.number)
    }
}

/// Draws from the operating system, because a fork or a copy of a virtual machine also copies a generator in memory.
fn new_id() -> u128 {
    let mut bytes = [0; 16];
    match SysRng.try_fill_bytes(&mut bytes) {
        Ok(()) => u128::from_ne_bytes(bytes),
        Err(_) => rand::random::<u128>() ^ u128::from(std::process::id()),
    }
}

impl Drop for SessionWrite {
    fn drop(&mut self) {
        IDLE.lock().unwrap_or_else(PoisonError::into_inner).push(self.0);
    }
}
