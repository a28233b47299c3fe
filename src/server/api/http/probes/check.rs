//! The single readiness checks, with the names that etcd has for them.

use crate::api::{Api, NodeStatus, RequestError, Role, Unavailable};

/// A readiness check of etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// The part of `NonLearner` that `/readyz` includes. It passes on a permanent learner.
    Promotion,
}

impl Check {
    /// Parses a name in the path or in `?exclude=`.
    pub(crate) fn named(name: &[u8]) -> Option<Check> {
        match name {
            b"data_corruption" => Some(Check::DataCorruption),
            b"serializable_read" => Some(Check::SerializableRead),
            b"linearizable_read" => Some(Check::LinearizableRead),
            b"non_learner" => Some(Check::NonLearner),
            _ => None,
        }
    }

    pub(super) async fn run(self, api: &Api, status: &NodeStatus) -> Result<(), RequestError> {
        match self {
            Check::DataCorruption => match &status.quarantined {
                Some(reason) => Err(RequestError::Unavailable(Unavailable::Quarantined(reason.clone()))),
                None => api.check_store().map_err(|failed| failed.rejection),
            },
            Check::SerializableRead => api.ready_for_local_reads(),
            Check::LinearizableRead => api.works(status).await,
            Check::NonLearner if status.role == Role::Learner => Err(RequestError::not_ready("this member is a learner")),
            Check::NonLearner | Check::Promotion => status.check_promotion(),
        }
    }
}
