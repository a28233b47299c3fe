//! Fuzz targets for the parsers that run before a request has any effect. See [`crate::fuzzing`].

#![cfg(any(feature = "fuzzing", debug_assertions))]

use std::time::Duration;

use http::HeaderMap;
use metcd_client::v1::{AddMember, Compact, Grant, ReplaceMember, Transfer, UpdateMember, percent};
use metcd_setup::config::{Config, Sources};
use prost::Message as _;

use super::accept::{Form, negotiate};
use super::conditions::ConditionHeaders;
use super::lease::ttl_ms;
use super::member::{check_url, new_member};
use super::page::PageToken;
use super::params::Params;
use super::route::{Route, resolve};
use super::{json, span, txn, watch};
use crate::api::{NewMember, Txn, check_txn};

/// Parses a path with an optional query.
pub(crate) fn urls(data: &[u8]) {
    // hyper passes only UTF-8.
    let Ok(text) = std::str::from_utf8(data) else { return };
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    if let Ok(target) = resolve(path)
        && matches!(target.route, Route::Key | Route::ShortKey)
    {
        let long = format!("/v1/kv/{}", percent::encode(&target.argument));
        let again = resolve(&long).ok().map(|target| target.argument);
        assert_eq!(again.as_ref(), Some(&target.argument), "every key has a URL");
    }
    let Ok(mut params) = Params::parse(Some(query)) else { return };
    let again = Params::parse(Some(&params.without("timeout")));
    assert!(again.is_ok_and(|again| again.identity() == params.identity()));
    read_params(&mut params);
}

/// Parses every kind of parameter, to detect panics.
fn read_params(params: &mut Params) {
    let max = Duration::from_secs(3600);
    let _ = (
        params.revision("revision"),
        params.revision("from_revision"),
        params.number("min_revision"),
    );
    let _ = (
        params.duration("timeout", false, max),
        params.duration("ttl", true, max),
        params.lease(),
    );
    let _ = (params.flag("prev"), params.text("order"), params.number("limit"));
    if let (Ok(Some(span)), Some(after)) = (span::from_params(params), params.bytes("after"))
        && let Ok(token) = PageToken::decode(&after, &span, false)
    {
        assert_eq!(
            PageToken::decode(token.encode(&span, false).as_bytes(), &span, false).ok(),
            Some(token)
        );
    }
    let _ = params.finish();
}

/// Passes the input to every JSON body parser.
pub(crate) fn json_bodies(data: &[u8]) {
    thread_local! {
        static CONFIG: Option<Config> = metcd_setup::config::load(&Sources::default()).ok().map(|loaded| loaded.config);
    }
    CONFIG.with(|config| {
        let Some(config) = config else { return };
        if let Ok(mut command) = txn::parse(data, config.limits.max_txn_ops)
            && check_txn(&mut command, &config.limits).is_ok()
        {
            assert_eq!(Txn::decode(&command.encode_to_vec()[..]).ok(), Some(command));
        }
        // A low limit selects the pass that only counts. It must agree with the check of the whole transaction.
        if let Ok(whole) = txn::parse(data, usize::MAX) {
            let mut limits = config.limits.clone();
            for max_txn_ops in 0..4 {
                limits.max_txn_ops = max_txn_ops;
                match txn::parse(data, max_txn_ops) {
                    Ok(command) => assert_eq!(command, whole),
                    Err(_) => assert!(check_txn(&mut whole.clone(), &limits).is_err()),
                }
            }
        }
    });
    if let Ok(ms) = json::parse::<Grant>(data).and_then(|grant| ttl_ms(grant.ttl)) {
        assert!(ms >= 1, "a TTL is positive");
    }
    if let Ok(NewMember { peer_url, .. }) = json::parse::<AddMember>(data).and_then(new_member) {
        assert_eq!(check_url("peer_url", &peer_url).ok(), Some(peer_url));
    }
    // These calls only check for panics.
    let _ = json::parse::<UpdateMember>(data);
    let _ = json::parse::<ReplaceMember<json::Object<AddMember>>>(data).map(|replace| new_member(replace.add.0));
    let _ = json::parse::<Transfer>(data);
    let _ = json::parse::<Compact>(data);
}

/// Parses request headers.
pub(crate) fn headers(headers: &HeaderMap) {
    if let Ok(conditions) = ConditionHeaders::parse(headers)
        && let Some(command) = conditions.to_command()
    {
        assert!(command.if_match.is_sorted() && command.if_none_match.is_sorted());
    }
    let _ = negotiate(headers, Form::Json, Form::Ndjson);
    let _ = negotiate(headers, Form::Raw, Form::Json);
    if let Ok(Some(after)) = watch::resume_point(headers, None) {
        let text = headers.get("last-event-id").and_then(|id| id.to_str().ok());
        assert_eq!(text.and_then(|id| id.parse().ok()), Some(after));
    }
}
