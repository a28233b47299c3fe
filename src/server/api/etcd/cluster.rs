//! The `Cluster` service. Each member has one peer URL and one client URL.

use metcd_setup::config::{Config, parse_etcd_peer_url, parse_peer_url};
use metcd_storage::etcd_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};

use super::call::RpcCall;
use super::status::{Code, Status};
use super::{Handlers, error};
use crate::api::{self, CommandError, ConflictCode, MemberUpdate, NewMember, Progress, RequestError};

impl Handlers {
    pub(super) async fn member_add(&self, call: &RpcCall, request: MemberAddRequest) -> Result<MemberAddResponse, Status> {
        let MemberAddRequest { peer_ur_ls, is_learner } = request;
        let member = NewMember {
            peer_url: peer_url(&self.config, &peer_ur_ls)?,
            voter: !is_learner,
            ..NewMember::default()
        };
        let checked = self.api.check_scheme(&call.context(), None, &peer_ur_ls).await;
        checked.map_err(error::rejected_change)?;
        let added = self.api.add_member(&call.context(), member).await.map_err(error::rejected_change)?;
        if added.progress == Progress::Before {
            return Err(error::known(Code::FailedPrecondition, "Peer URLs already exists"));
        }
        let mut member = added.member.map(listed);
        // Scripts parse the line that etcdctl prints for this field. A future voter is a learner only until it has caught up.
        if let Some(member) = member.as_mut().filter(|_| self.config.etcd.drop_in) {
            member.is_learner = is_learner;
        }
        Ok(MemberAddResponse {
            header: self.header(0),
            member,
            members: self.members(call, true).await?,
        })
    }

    pub(super) async fn member_remove(&self, call: &RpcCall, request: MemberRemoveRequest) -> Result<MemberRemoveResponse, Status> {
        let id = request.id;
        let removed = self.api.remove_member(&call.context(), id, false).await;
        removed.map_err(error::rejected_change)?;
        Ok(MemberRemoveResponse {
            header: self.header(0),
            members: self.members(call, true).await?,
        })
    }

    pub(super) async fn member_update(&self, call: &RpcCall, request: MemberUpdateRequest) -> Result<MemberUpdateResponse, Status> {
        let MemberUpdateRequest { id, peer_ur_ls } = request;
        let update = MemberUpdate {
            id,
            peer_url: Some(peer_url(&self.config, &peer_ur_ls)?),
            ..MemberUpdate::default()
        };
        let updated = self.api.update_member(&call.context(), update, &peer_ur_ls).await;
        updated.map_err(error::rejected_change)?;
        Ok(MemberUpdateResponse {
            header: self.header(0),
            members: self.members(call, true).await?,
        })
    }

    pub(super) async fn member_list(&self, call: &RpcCall, request: MemberListRequest) -> Result<MemberListResponse, Status> {
        let serializable = !request.linearizable;
        Ok(MemberListResponse {
            header: self.header(0),
            members: self.members(call, serializable).await?,
        })
    }

    pub(super) async fn member_promote(&self, call: &RpcCall, request: MemberPromoteRequest) -> Result<MemberPromoteResponse, Status> {
        let promoted = self.api.promote_member(&call.context(), request.id).await;
        promoted.map_err(|rejected| {
            let is_behind =
                matches!(&rejected.rejection, RequestError::State(CommandError::Conflict { code, .. }) if *code == ConflictCode::UnsafeChange);
            if is_behind {
                let message = "can only promote a learner member which is in sync with leader";
                return error::known(Code::FailedPrecondition, message);
            }
            error::rejected_change(rejected)
        })?;
        Ok(MemberPromoteResponse {
            header: self.header(0),
            members: self.members(call, true).await?,
        })
    }

    async fn members(&self, call: &RpcCall, serializable: bool) -> Result<Vec<Member>, Status> {
        let members = self.api.members(&call.read(serializable)).await.map_err(error::refused)?;
        Ok(members.members.into_iter().map(|(member, _)| listed(member)).collect())
    }
}

/// A member that has never started has no name and no client URL, so endpoint discovery skips it. A witness is also listed
/// without a client URL.
fn listed(member: api::Member) -> Member {
    let urls = |url: String| Some(url).filter(|url| !url.is_empty()).into_iter().collect();
    Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: urls(member.peer_url),
        client_ur_ls: if member.witness { Vec::new() } else { urls(member.client_url) },
        is_learner: !member.votes,
    }
}

/// Selects the smallest of several peer URLs, as the member does in its `--initial-cluster`. All of them must be valid.
fn peer_url(config: &Config, urls: &[String]) -> Result<String, Status> {
    let parse = if config.as_etcd.is_some() {
        parse_etcd_peer_url
    } else {
        parse_peer_url
    };
    let invalid = || error::invalid("given member URLs are invalid");
    if urls.iter().any(|url| parse(url).is_err()) {
        return Err(invalid());
    }
    parse(urls.iter().min().ok_or_else(invalid)?).map_err(|_| invalid())
}
