//! The `Maintenance` service.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metcd_storage::etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use metcd_storage::etcd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use metcd_storage::etcd_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo, DowngradeRequest,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, RangeRequest, SnapshotRequest,
    SnapshotResponse, StatusRequest, StatusResponse,
};

use super::call::RpcCall;
use super::header::signed;
use super::message::Stream;
use super::status::{Code, Status};
use super::{CLUSTER_VERSION, Handlers, VERSION, error, range};
use crate::api::{Alarms, CommandError, EtcdBackup, EtcdBackupError, RequestError, Role};
use crate::listener::{WriteTimeout, begin_health_check, end_health_check};

/// Maximum size of the blob in a snapshot message, as in etcd.
const BLOB_BYTES: usize = 32 << 10;

impl Handlers {
    pub(super) async fn alarm(&self, call: &RpcCall, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) if end_health_check() => active(self.api.id(), self.api.own_alarms(&call.caller).map_err(error::refused)?),
            Ok(AlarmAction::Get) => {
                let members = self.api.alarms(&call.context()).await.map_err(error::refused)?;
                members.into_iter().flat_map(|(id, alarms)| active(id, alarms)).collect()
            }
            // Alarms clear automatically, so deactivation has no effect.
            Ok(AlarmAction::Deactivate) => {
                self.api.authorize_maintenance(&call.context()).await.map_err(error::refused)?;
                Vec::new()
            }
            Ok(AlarmAction::Activate) | Err(_) => {
                return Err(Status::unimplemented(
                    "etcdserver: metcd's alarms say what is so, and cannot be set",
                ));
            }
        };
        let alarms = alarms.into_iter().filter(|alarm| [0, alarm.alarm].contains(&request.alarm));
        Ok(AlarmResponse {
            header: self.header(self.api.revision()),
            alarms: alarms.collect(),
        })
    }

    pub(super) async fn status(&self, call: &RpcCall, _request: StatusRequest) -> Result<StatusResponse, Status> {
        let status = self.api.status(&call.caller).map_err(error::refused)?;
        let mut errors: Vec<String> = Vec::new();
        if status.node.leader.is_none() {
            errors.push(error::no_leader().message);
        }
        let describe = |alarm: &AlarmMember| format!("memberID:{} alarm:{}", alarm.member_id, alarm.alarm().as_str_name());
        let alarms = self.api.own_alarms(&call.caller).map_err(error::refused)?;
        errors.extend(active(status.node.id, alarms).iter().map(describe));
        // etcdctl divides by this value.
        let bytes = signed(status.store_bytes.max(1));
        Ok(StatusResponse {
            header: self.header(status.revision),
            version: VERSION.to_owned(),
            db_size: bytes,
            leader: status.node.leader.unwrap_or(0),
            raft_index: status.node.commit_index,
            raft_term: self.api.etcd_cluster_and_term(status.node.term).1,
            raft_applied_index: status.node.applied_index,
            errors,
            db_size_in_use: bytes,
            is_learner: status.node.role == Role::Learner,
            storage_version: CLUSTER_VERSION.to_owned(),
            db_size_quota: signed(self.config.limits.max_store_bytes),
            downgrade_info: Some(DowngradeInfo::default()),
        })
    }

    /// Checks only the caller's permission, because space is reclaimed continuously.
    pub(super) async fn defragment(&self, call: &RpcCall, _request: DefragmentRequest) -> Result<DefragmentResponse, Status> {
        self.api.authorize_maintenance(&call.context()).await.map_err(error::refused)?;
        Ok(DefragmentResponse { header: None })
    }

    pub(super) async fn hash(&self, call: &RpcCall, _request: HashRequest) -> Result<HashResponse, Status> {
        let (revision, hash) = self.api.hash(&call.read(true), None).await.map_err(error::refused)?;
        Ok(HashResponse {
            header: self.header(revision),
            hash: fold(hash),
        })
    }

    pub(super) async fn hash_kv(&self, call: &RpcCall, request: HashKvRequest) -> Result<HashKvResponse, Status> {
        let wanted = range::revision(request.revision);
        let (revision, hash) = self.api.hash(&call.read(true), wanted).await.map_err(error::refused)?;
        let compacted = self.api.status(&call.caller).map_err(error::refused)?.compacted_revision;
        Ok(HashKvResponse {
            header: self.header(self.api.revision()),
            hash: fold(hash),
            compact_revision: if compacted == 0 { -1 } else { signed(compacted) },
            hash_revision: signed(revision),
        })
    }

    pub(super) async fn snapshot(&self, call: &RpcCall, _request: SnapshotRequest) -> Result<Stream<SnapshotResponse>, Status> {
        let backup = self.api.etcd_backup(&call.context()).await.map_err(|error| match error {
            EtcdBackupError::Failed(failed) => error::refused(failed),
            EtcdBackupError::NoAdministrator(cause) => error::known(Code::FailedPrecondition, &cause.to_string()),
        })?;
        let chunks = stream::try_unfold(backup, |mut backup| async move {
            let chunk = backup.next().await.map_err(error::refused)?;
            Ok::<_, Status>(chunk.map(|chunk| (stream::iter(blobs(chunk.bytes, chunk.remaining_bytes).map(Ok)), backup)))
        });
        Ok(chunks.try_flatten().boxed())
    }

    /// Returns the write timeout of a stream. A stalled snapshot prevents the deletion of compacted history, so it is aborted.
    pub(super) fn stream_write_timeout(&self, name: &str) -> WriteTimeout {
        WriteTimeout((name == "etcdserverpb.Maintenance/Snapshot").then_some(self.config.limits.max_stream))
    }

    pub(super) async fn move_leader(&self, call: &RpcCall, request: MoveLeaderRequest) -> Result<MoveLeaderResponse, Status> {
        let moved = self.api.transfer_leadership(&call.context(), request.target_id).await;
        moved.map_err(|refused| {
            if matches!(
                refused.rejection,
                RequestError::State(CommandError::MemberNotFound { .. } | CommandError::Conflict { .. })
            ) {
                return error::known(Code::FailedPrecondition, "bad leader transferee");
            }
            error::refused(refused)
        })?;
        Ok(MoveLeaderResponse { header: None })
    }
}

/// Recognizes `etcdctl endpoint health`, which reads the key `health` and then fails if `Alarm` lists anything.
///
/// It gets only the alarms of this member. Unlike in etcd, the others do not affect its service, and probes would take all members out of
/// service because of one. Only the read distinguishes that command from `etcdctl alarm list`.
pub(super) fn note_health_check(request: &RangeRequest) {
    if request.key == "health" && request.range_end.is_empty() {
        begin_health_check();
    }
}

/// Returns the active alarms of a member.
fn active(member_id: u64, alarms: Alarms) -> Vec<AlarmMember> {
    let alarm = |alarm: AlarmType| AlarmMember {
        member_id,
        alarm: alarm as i32,
    };
    let no_space = alarms.is_full.then(|| alarm(AlarmType::Nospace));
    let corrupt = alarms.is_quarantined.then(|| alarm(AlarmType::Corrupt));
    no_space.into_iter().chain(corrupt).collect()
}

/// Returns the error of each `Downgrade`. etcd accepts only its previous minor version as the target.
pub(super) fn reject_downgrade(request: &DowngradeRequest) -> Status {
    let is_previous = request.version.split('.').take(2).eq(["3", "6"]);
    if request.action() != DowngradeAction::Cancel && !is_previous {
        return error::invalid("invalid downgrade target version");
    }
    Status::unimplemented(
        "etcdserver: metcd has no downgrade mode: until every member has the new release, each can go back to the old one",
    )
}

/// Splits a chunk of a snapshot into messages. `remaining_bytes` follow the chunk.
fn blobs(mut chunk: Bytes, remaining_bytes: u64) -> impl Iterator<Item = SnapshotResponse> {
    std::iter::from_fn(move || {
        let blob = chunk.split_to(chunk.len().min(BLOB_BYTES));
        (!blob.is_empty()).then(|| SnapshotResponse {
            header: None,
            remaining_bytes: remaining_bytes + chunk.len() as u64,
            blob,
            version: EtcdBackup::VERSION.to_owned(),
        })
    })
}

/// Folds the state hash to 32 bits. The result is equal on all members but differs from etcd's hash. It is never 0, which JSON omits.
fn fold(hash: u128) -> u32 {
    (0..4).fold(0, |folded, part| folded ^ (hash >> (32 * part)) as u32).max(1)
}
