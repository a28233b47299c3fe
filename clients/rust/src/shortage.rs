//! Keeps the field `shortage` of recent errors for the command line. [`Problem`](crate::Problem) is released, so it cannot get a field.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use serde::Deserialize;
use serde_json::Value;

use super::{Client, ClientError};

/// More than the concurrent requests of a command. A further error replaces the oldest.
const KEPT: usize = 64;

#[derive(Debug, Deserialize)]
struct Rejection {
    detail: String,
    shortage: Value,
}

#[derive(Debug, Default)]
pub(super) struct Shortages(Mutex<VecDeque<Rejection>>);

impl Shortages {
    /// Reads the body of a response with status 507.
    pub(super) fn note(&self, body: &[u8]) {
        let Ok(rejection) = serde_json::from_slice(body) else { return };
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.truncate(KEPT - 1);
        kept.push_front(rejection);
    }
}

impl Client {
    /// Returns the field `shortage` of a recent error of this client or a clone. Members before 0.7.0 send none.
    #[doc(hidden)]
    #[must_use]
    pub fn shortage_of(&self, error: &ClientError) -> Option<Value> {
        let detail = &error.problem()?.detail;
        let kept = self.shortages.0.lock().unwrap_or_else(PoisonError::into_inner);
        let rejection = kept.iter().find(|rejection| rejection.detail == *detail)?;
        Some(rejection.shortage.clone())
    }
}
