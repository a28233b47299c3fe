//! Membership and leadership: `/members` and `/leader`.

use axum::response::Response;
use http::StatusCode;
use serde_json::{Value, json};

use super::call::{HttpCall, Reply};
use super::error::ApiError;
use super::json::{Object, invalid};
use super::params::decimal;
use super::respond;
use super::start_command::start_command;
use crate::api::{Changed, Context, Leader, Member, MemberUpdate, NewMember, Progress};
use crate::config::{MAX_MEMBER_ID, MAX_NAME_BYTES};
use crate::member_url::{Flaw, MemberUrl};
use crate::socket_url::SocketUrl;
use crate::v1;

/// `GET /members`
pub(super) async fn list(call: &mut HttpCall<'_>) -> Reply {
    let with_versions = call.params.flag("versions")?;
    let context = call.finish_read_params()?;
    let found = call.app.api.members(&context).await?;
    let mut versions = match with_versions {
        true => Box::pin(call.app.api.versions(&context, &found)).await?.into_iter(),
        false => Vec::new().into_iter(),
    };
    let members = found.members.iter().map(|(member, health)| v1::Member {
        healthy: health.healthy,
        match_index: health.match_index,
        ..describe(member)
    });
    let mut body = json!(v1::Members {
        cluster_id: cluster_id(found.cluster_id),
        leader: found.leader,
        members: members.collect(),
    });
    // In a list, `healthy` is `null` instead of absent if the leader was not queried.
    let listed = body["members"].as_array_mut().into_iter().flatten();
    for (fields, (member, _)) in listed.filter_map(Value::as_object_mut).zip(&found.members) {
        fields.entry("healthy").or_insert(Value::Null);
        // The released type `v1::Member` cannot get new fields.
        if member.witness {
            fields.insert("witness".to_owned(), Value::Bool(true));
        }
        if let Some(version) = versions.next() {
            fields.insert("version".to_owned(), version.into());
        }
    }
    Ok(respond::ok(&body))
}

/// Formats a cluster ID as 16 hexadecimal digits. Many JSON parsers would round a 64-bit number.
pub(super) fn cluster_id(id: u64) -> String {
    format!("{id:016x}")
}

fn describe(member: &Member) -> v1::Member {
    v1::Member {
        id: member.id,
        name: member.name.clone(),
        peer_url: member.peer_url.clone(),
        client_url: member.client_url.clone(),
        role: if member.votes { "voter" } else { "learner" }.to_owned(),
        wanted_role: (!member.votes && member.wanted_as_voter).then(|| "voter".to_owned()),
        replaces: member.replaces,
        healthy: None,
        match_index: None,
    }
}

/// Builds the response to a membership change.
fn changed(status: StatusCode, changed: &Changed) -> Response {
    match &changed.member {
        Some(member) => respond::json(status, &describe(member)),
        None => respond::json(status, &json!({"id": changed.id})),
    }
}

/// Like [`changed`], with the command that starts the new member.
fn with_command(call: &HttpCall<'_>, context: &Context<'_>, status: StatusCode, added: &Changed) -> Response {
    let Some(member) = &added.member else {
        return changed(status, added);
    };
    let api = &call.app.api;
    let mut others = api.known_members(context).unwrap_or_default();
    others.retain(|other| other.id != member.id);
    let command = start_command(&call.app.config, member, &others, api.is_auth_enabled());
    let member = describe(member);
    respond::json(status, &v1::AddedMember { member, command })
}

/// `POST /members`
pub(super) async fn add(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_params()?;
    let body = call.read_body(context.deadline).await?;
    if body.trim_ascii().is_empty() {
        return Err(invalid(
            r#"the body needs `peer_url`, for example {"peer_url":"http://127.0.0.1:6380"}"#,
        ));
    }
    let member = new_member(super::json::parse(&body)?)?;
    let is_running = member.incarnation.is_some();
    let added = call.app.api.add_member(&context, member).await?;
    let status = match added.progress {
        Progress::Before => StatusCode::OK,
        Progress::Done | Progress::Underway => StatusCode::CREATED,
    };
    match is_running {
        true => Ok(changed(status, &added)),
        false => Ok(with_command(call, &context, status, &added)),
    }
}

/// `POST /members/replace`
pub(super) async fn replace(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_params()?;
    let replace: v1::ReplaceMember<Object<v1::AddMember>> = call.read_json(context.deadline).await?;
    let add = new_member(replace.add.0).map_err(|error| error.within("add"))?;
    if !add.voter {
        return Err(invalid("`add.role` must be `voter`; to add a learner, use `POST /members`"));
    }
    if add.id == Some(replace.remove) {
        return Err(invalid("`add.id` must differ from `remove`: member IDs are never reused"));
    }
    let replaced = call.app.api.replace_member(&context, replace.remove, add).await?;
    let status = match replaced.progress {
        Progress::Underway => StatusCode::ACCEPTED,
        Progress::Done | Progress::Before => StatusCode::OK,
    };
    Ok(with_command(call, &context, status, &replaced))
}

/// `POST /members/{id}/promote`
pub(super) async fn promote(call: &mut HttpCall<'_>) -> Reply {
    let id = member_id(call)?;
    let context = call.finish_params()?;
    call.read_nothing(context.deadline).await?;
    Ok(changed(StatusCode::OK, &call.app.api.promote_member(&context, id).await?))
}

/// `PATCH /members/{id}`
pub(super) async fn update(call: &mut HttpCall<'_>) -> Reply {
    let id = member_id(call)?;
    let context = call.finish_params()?;
    let update: v1::UpdateMember = call.read_json(context.deadline).await?;
    if update == v1::UpdateMember::default() {
        return Err(invalid("at least one of `peer_url`, `client_url` and `name` is required"));
    }
    let update = MemberUpdate {
        id,
        name: update.name.map(check_name).transpose()?,
        client_url: update.client_url.map(|url| check_url("client_url", &url)).transpose()?,
        peer_url: update.peer_url.map(|url| check_url(PEER_URL, &url)).transpose()?,
        ..MemberUpdate::default()
    };
    Ok(changed(StatusCode::OK, &call.app.api.update_member(&context, update).await?))
}

/// `DELETE /members/{id}`
pub(super) async fn remove(call: &mut HttpCall<'_>) -> Reply {
    let id = member_id(call)?;
    let context = call.context()?;
    let force = call.params.flag("force")?;
    call.params.finish()?;
    call.app.api.remove_member(&context, id, force).await?;
    Ok(respond::ok(&json!({"id": id, "removed": true})))
}

/// `GET /leader`
pub(super) async fn leader(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_read_params()?;
    Ok(describe_leader(call.app.api.leader(&context).await?))
}

/// `POST /leader`
pub(super) async fn transfer(call: &mut HttpCall<'_>) -> Reply {
    let context = call.finish_params()?;
    let v1::Transfer { id: to } = call.read_json(context.deadline).await?;
    Ok(describe_leader(call.app.api.transfer_leadership(&context, to).await?))
}

fn describe_leader(Leader { id, term, client_url }: Leader) -> Response {
    respond::ok(&v1::Leader { id, term, client_url })
}

fn member_id(call: &HttpCall<'_>) -> Result<u64, ApiError> {
    decimal(&call.argument).filter(|&id| id > 0).ok_or_else(|| {
        invalid("a member ID must be a positive decimal number; for keys that start with `members/`, use `/v1/kv/members/…`")
    })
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
