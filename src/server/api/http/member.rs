//! Membership and leadership: `/members` and `/leader`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use metcd_client::member_url::{Flaw, MemberUrl};
use metcd_client::socket_url::SocketUrl;
use metcd_client::v1;
use metcd_setup::config::MAX_NAME_BYTES;
use serde::Serialize;

use super::error::{ApiError, Reply};
use super::extract::{EmptyBody, FromQuery, JsonBody, MemberId, NoQuery, Query, RawBody, Reader, Requester};
use super::json::{Object, invalid};
use super::ops::responses;
use super::params::{Params, decimal};
use super::start_command::start_command;
use super::state::App;
use crate::api::{Api, Changed, Context, Leader, MAX_MEMBER_ID, Member, MemberUpdate, NewMember, Progress};

/// The response to the change of a member that is no longer listed.
#[derive(Serialize)]
struct ChangedId {
    id: u64,
}

/// The response of `DELETE /members/{id}`.
#[derive(Serialize)]
pub(crate) struct Removed {
    id: u64,
    removed: bool,
}

pub(crate) struct ListOptions {
    versions: bool,
}

impl FromQuery for ListOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(ListOptions {
            versions: params.flag("versions")?,
        })
    }
}

/// `GET /members`
pub(crate) async fn list(State(api): State<Api>, caller: Reader, Query(options): Query<ListOptions>) -> Reply<Json<v1::Membership>> {
    let context = caller.context();
    let found = api.members(&context).await?;
    let mut versions = match options.versions {
        true => Box::pin(api.versions(&context, &found)).await?.into_iter(),
        false => Vec::new().into_iter(),
    };
    let mut list = v1::Membership::default();
    list.cluster_id = cluster_id(found.cluster_id);
    list.leader = found.leader;
    for (member, health) in &found.members {
        let mut listed = v1::MemberDetail::default();
        listed.id = member.id;
        listed.name.clone_from(&member.name);
        listed.peer_url.clone_from(&member.peer_url);
        listed.client_url.clone_from(&member.client_url);
        listed.role = role(member).to_owned();
        listed.wanted_role = wanted_role(member).map(str::to_owned);
        listed.replaces = member.replaces;
        listed.healthy = health.healthy;
        listed.match_index = health.match_index;
        listed.witness = member.witness;
        listed.impairment = health.impairment.map(responses::impairment);
        listed.version = versions.next();
        list.members.push(listed);
    }
    Ok(Json(list))
}

/// Formats a cluster ID as 16 hexadecimal digits. Many JSON parsers would round a 64-bit number.
pub(super) fn cluster_id(id: u64) -> String {
    format!("{id:016x}")
}

fn role(member: &Member) -> &'static str {
    if member.votes { "voter" } else { "learner" }
}

fn wanted_role(member: &Member) -> Option<&'static str> {
    (!member.votes && member.wanted_as_voter).then_some("voter")
}

fn describe(member: &Member) -> v1::Member {
    v1::Member {
        id: member.id,
        name: member.name.clone(),
        peer_url: member.peer_url.clone(),
        client_url: member.client_url.clone(),
        role: role(member).to_owned(),
        wanted_role: wanted_role(member).map(str::to_owned),
        replaces: member.replaces,
        healthy: None,
        match_index: None,
    }
}

/// Builds the response to a membership change.
fn changed(status: StatusCode, changed: &Changed) -> Response {
    match &changed.member {
        Some(member) => (status, Json(describe(member))).into_response(),
        None => (status, Json(ChangedId { id: changed.id })).into_response(),
    }
}

/// Like [`changed`], with the command that starts the new member.
fn with_command(app: &App, context: &Context<'_>, status: StatusCode, added: &Changed) -> Response {
    let Some(member) = &added.member else {
        return changed(status, added);
    };
    let api = &app.api;
    let mut others = api.known_members(context).unwrap_or_default();
    others.retain(|other| other.id != member.id);
    let command = start_command(&app.config, member, &others, api.is_auth_enabled());
    let member = describe(member);
    (status, Json(v1::AddedMember { member, command })).into_response()
}

/// `POST /members`
pub(crate) async fn add(State(app): State<Arc<App>>, caller: Requester, _: NoQuery, RawBody(body): RawBody) -> Reply {
    let context = caller.context();
    if body.trim_ascii().is_empty() {
        return Err(invalid(
            r#"the body needs `peer_url`, for example {"peer_url":"http://127.0.0.1:6380"}"#,
        ));
    }
    let member = new_member(super::json::parse(&body)?)?;
    let is_running = member.incarnation.is_some();
    let added = app.api.add_member(&context, member).await?;
    let status = match added.progress {
        Progress::Before => StatusCode::OK,
        Progress::Done | Progress::Underway => StatusCode::CREATED,
    };
    match is_running {
        true => Ok(changed(status, &added)),
        false => Ok(with_command(&app, &context, status, &added)),
    }
}

/// `POST /members/replace`
pub(crate) async fn replace(
    State(app): State<Arc<App>>,
    caller: Requester,
    _: NoQuery,
    JsonBody(replace): JsonBody<v1::ReplaceMember<Object<v1::AddMember>>>,
) -> Reply {
    let context = caller.context();
    let add = new_member(replace.add.0).map_err(|error| error.within("add"))?;
    if !add.voter {
        return Err(invalid("`add.role` must be `voter`; to add a learner, use `POST /members`"));
    }
    if add.id == Some(replace.remove) {
        return Err(invalid("`add.id` must differ from `remove`: member IDs are never reused"));
    }
    let replaced = app.api.replace_member(&context, replace.remove, add).await?;
    let status = match replaced.progress {
        Progress::Underway => StatusCode::ACCEPTED,
        Progress::Done | Progress::Before => StatusCode::OK,
    };
    Ok(with_command(&app, &context, status, &replaced))
}

/// `POST /members/{id}/promote`
pub(crate) async fn promote(State(api): State<Api>, MemberId(id): MemberId, caller: Requester, _: NoQuery, _: EmptyBody) -> Reply {
    Ok(changed(StatusCode::OK, &api.promote_member(&caller.context(), id).await?))
}

/// `PATCH /members/{id}`
pub(crate) async fn update(
    State(api): State<Api>,
    MemberId(id): MemberId,
    caller: Requester,
    _: NoQuery,
    JsonBody(update): JsonBody<v1::UpdateMember>,
) -> Reply {
    if update == v1::UpdateMember::default() {
        return Err(invalid("at least one of `peer_url`, `client_url` and `name` is required"));
    }
    let given_url = update.peer_url.clone();
    let update = MemberUpdate {
        id,
        name: update.name.map(check_name).transpose()?,
        client_url: update.client_url.map(|url| check_url("client_url", &url)).transpose()?,
        peer_url: update.peer_url.map(|url| check_url(PEER_URL, &url)).transpose()?,
        ..MemberUpdate::default()
    };
    let updated = api.update_member(&caller.context(), update, given_url.as_slice()).await?;
    Ok(changed(StatusCode::OK, &updated))
}

pub(crate) struct RemoveOptions {
    force: bool,
}

impl FromQuery for RemoveOptions {
    fn from_query(params: &mut Params) -> Result<Self, ApiError> {
        Ok(RemoveOptions {
            force: params.flag("force")?,
        })
    }
}

/// `DELETE /members/{id}`
pub(crate) async fn remove(
    State(api): State<Api>,
    MemberId(id): MemberId,
    caller: Requester,
    Query(RemoveOptions { force }): Query<RemoveOptions>,
) -> Reply<Json<Removed>> {
    api.remove_member(&caller.context(), id, force).await?;
    Ok(Json(Removed { id, removed: true }))
}

/// `GET /leader`
pub(crate) async fn leader(State(api): State<Api>, caller: Reader, _: NoQuery) -> Reply<Json<v1::Leader>> {
    Ok(describe_leader(api.leader(&caller.context()).await?))
}

/// `POST /leader`
pub(crate) async fn transfer(
    State(api): State<Api>,
    caller: Requester,
    _: NoQuery,
    JsonBody(v1::Transfer { id: to }): JsonBody<v1::Transfer>,
) -> Reply<Json<v1::Leader>> {
    Ok(describe_leader(api.transfer_leadership(&caller.context(), to).await?))
}

fn describe_leader(Leader { id, term, client_url }: Leader) -> Json<v1::Leader> {
    Json(v1::Leader { id, term, client_url })
}

pub(super) fn new_member(add: v1::AddMember) -> Result<NewMember, ApiError> {
    if add.id.is_some_and(|id| !(1..=MAX_MEMBER_ID).contains(&id)) {
        return Err(invalid(format!("`id` must be 1 to {MAX_MEMBER_ID}")));
    }
    let incarnation = match &add.incarnation {
        None => None,
        Some(digits) => Some(decimal(digits.as_bytes()).ok_or_else(|| invalid("`incarnation` must be decimal digits"))?),
    };
    if add.witness && incarnation.unwrap_or(0) == 0 {
        return Err(invalid(
            "only a witness can set `witness`: start it with `metcd witness --join URL`",
        ));
    }
    Ok(NewMember {
        id: add.id,
        peer_url: check_url(PEER_URL, &add.peer_url)?,
        client_url: add.client_url.map(|url| check_url("client_url", &url)).transpose()?,
        name: add.name.map(check_name).transpose()?,
        voter: add.role != Some(v1::MemberRole::Learner),
        incarnation,
        witness: add.witness,
    })
}

fn check_name(name: String) -> Result<String, ApiError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.chars().any(char::is_control) {
        return Err(invalid(format!(
            "`name` must be 1 to {MAX_NAME_BYTES} bytes without control characters"
        )));
    }
    Ok(name)
}

const PEER_URL: &str = "peer_url";

/// Validates and normalizes `http://host:port`. Rejects wildcard addresses, which peers and clients cannot connect to.
pub(super) fn check_url(name: &str, url: &str) -> Result<String, ApiError> {
    if let Some(socket) = SocketUrl::parse(url).filter(|_| name != PEER_URL) {
        return socket.map(String::from).map_err(|error| invalid(format!("`{name}`: {error}")));
    }
    let reject = |flaw: Flaw| invalid(format!("`{name}` {flaw}: write it as `http://host:port`"));
    let url = MemberUrl::parse(url).and_then(MemberUrl::reachable).map_err(reject)?;
    url.port().ok_or_else(|| reject(Flaw::NoPort))?;
    let url = if name == PEER_URL { url.of_peer() } else { url };
    Ok(url.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::http::json::parse;

    #[test]
    fn urls_are_http_with_a_reachable_host_and_a_port() {
        for good in ["http://127.0.0.1:6380", "http://[::1]:6380", "http://kv-4.example:80/"] {
            assert_eq!(check_url("peer_url", good).unwrap(), good.trim_end_matches('/'));
        }
        assert_eq!(check_url("client_url", "https://a:1").unwrap(), "https://a:1");
        assert_eq!(check_url("peer_url", "https://a:1").unwrap(), "http://a:1");
        for (bad, why) in [
            ("127.0.0.1:6380", "URL"),
            ("http://127.0.0.1", "has no port"),
            ("http://127.0.0.1:", "has no port"),
            ("http://127.0.0.1:0", "1 to 65535"),
            ("http://a:99999", "1 to 65535"),
            ("http://0.0.0.0:6380", "reach"),
            ("http://[::]:6380", "reach"),
            ("http://[::ffff:0.0.0.0]:6380", "reach"),
            ("http://a:1/raft", "more"),
            ("http://a:1?x", "more"),
            ("http://u@a:1", "user"),
            ("ftp://a:1", "http"),
            ("", "URL"),
        ] {
            let detail = check_url("peer_url", bad).expect_err(bad).problem.detail();
            assert!(detail.contains("peer_url") && detail.contains(why), "{bad}: {detail}");
        }
    }

    #[test]
    fn a_new_member_is_a_voter_by_default() {
        let member = |body: &str| parse(body.as_bytes()).and_then(new_member).map_err(|error| error.problem.detail());
        let plain = member(r#"{"id":4,"peer_url":"http://127.0.0.1:6380"}"#).unwrap();
        assert!(plain.voter && plain.id == Some(4) && plain.incarnation.is_none());
        assert!(!member(r#"{"peer_url":"http://a:1","role":"learner"}"#).unwrap().voter);
        assert!(member(r#"{"id":0,"peer_url":"http://a:1"}"#).unwrap_err().contains("id"));
        assert!(member(r#"{"id":"4","peer_url":"http://a:1"}"#).unwrap_err().contains("id"));
        assert!(member(r#"{"id":4}"#).unwrap_err().contains("peer_url"));
        assert!(member(r#"{"peer_url":"http://a:1","role":"boss"}"#).unwrap_err().contains("boss"));
    }
}
