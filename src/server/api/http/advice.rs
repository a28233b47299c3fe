//! Names the request that a client probably meant. The mistakes are guesses from the URL, and habits from other key-value stores.
//!
//! Advice changes only the `detail` of an error. It depends only on the request, so it reveals no data and costs no lookup.

use http::Method;
use http::header::ACCEPT;
use http::request::Parts;
use metcd_client::v1::percent;

use super::error::Problem;
use super::route::{Route, Target, resolve};
use crate::api::{AuthError, CommandError, RequestError};

/// Other names for the start of a route.
const SYNONYMS: [(&str, &str); 14] = [
    ("key keys kvs range list get put set", "kv"),
    ("lease session sessions session/create lease/grant leases/grant", "leases"),
    ("lock mutex", "locks"),
    ("elect election", "elections"),
    ("transaction transactions tx", "txn"),
    ("events subscribe watches", "watch"),
    ("history", "changes"),
    ("backup", "snapshot"),
    ("member nodes cluster peers", "members"),
    ("user users", "auth/users"),
    ("role roles", "auth/roles"),
    ("token tokens", "auth/tokens"),
    ("login", "auth/login"),
    ("healthz ping", "health"),
];
/// Other names for `keepalive`.
const RENEWALS: [&str; 4] = ["/renew", "/refresh", "/keep-alive", "/keep_alive"];

/// Query parameters that carry a secret in other APIs. Logs omit their values.
pub(crate) const SECRET_PARAMETERS: [&str; 8] = [
    "token",
    "access_token",
    "auth_token",
    "api_key",
    "apikey",
    "auth",
    "authorization",
    "password",
];
const TOKEN_IN_URL: &str = "credentials are never read from the URL: send `Authorization: Bearer TOKEN`";
const FROM_A_BROWSER: &str = "A browser's `EventSource` cannot send that header: use `fetch`, or `follow` of the module `/ui/metcd.js`";

/// Returns the message for a failed request, or `None` if the general message of the problem needs no advice.
pub(crate) fn detail(problem: &Problem, parts: &Parts) -> Option<String> {
    let Target { route, argument } = resolve(parts.uri.path()).ok()?;
    let mistake = Mistake {
        parts,
        route,
        argument: &argument,
    };
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other messages name their remedy")]
    let advice = match problem {
        Problem::UnknownParameter { name, .. } => return Some(format!("unknown parameter `{name}`: {}", mistake.of_parameter(name)?)),
        Problem::UnknownRoute(_) if route == Route::Unknown => return Some(format!("unknown route; {}", mistake.of_path()?)),
        // No application has keys below a version of the API.
        Problem::ReservedKey { .. } if ["v1/", "v2/"].iter().any(|version| mistake.path().starts_with(version)) => {
            return Some(format!(
                "`/{}` does not support {}. {}",
                mistake.path(),
                parts.method,
                mistake.of_method()?
            ));
        }
        Problem::ReservedKey { .. } if route.allows(&Method::POST) => {
            mistake.of_method().map(|advice| format!("The endpoint takes a POST. {advice}"))
        }
        Problem::Refused(RequestError::EmptyKey) if route == Route::Key && parts.method != Method::PUT => {
            Some(format!("For example, {}", mistake.for_prefix(&mistake.parameter("prefix")?)))
        }
        Problem::InvalidRequest(_) if route == Route::Watch && matches!(mistake.parameter("prefix").as_deref(), Some("" | "true")) => {
            Some(format!("Watch a prefix with `GET /v1/watch?prefix={}`", mistake.parameter("key")?))
        }
        Problem::MethodNotAllowed { .. } => mistake.of_method(),
        Problem::InvalidJson(_) => mistake.example(),
        Problem::Refused(RequestError::State(CommandError::NotFound)) => mistake.of_missing_key(),
        Problem::Refused(RequestError::State(CommandError::LeaseNotFound { .. })) if mistake.key().is_some() || route == Route::Txn => {
            Some("A lease that `?ttl=` created cannot be used for other keys".to_owned())
        }
        Problem::Refused(RequestError::State(CommandError::Auth(AuthError::NoCredentials))) => mistake.of_missing_credentials(),
        Problem::Refused(RequestError::State(CommandError::Auth(AuthError::Denied(_))))
            if matches!(route, Route::Lock | Route::Election) && !matches!(parts.method, Method::GET | Method::HEAD) =>
        {
            Some(format!(
                "This request needs `readwrite` on the prefix `{}/`",
                percent::encode(&argument)
            ))
        }
        _ => None,
    }?;
    Some(format!("{}. {advice}", problem.detail()))
}

/// A failed request.
struct Mistake<'a> {
    parts: &'a Parts,
    route: Route,
    argument: &'a [u8],
}

impl Mistake<'_> {
    /// Returns the encoded key of a request for one key.
    fn key(&self) -> Option<String> {
        matches!(self.route, Route::ShortKey | Route::Key).then(|| percent::encode(self.argument))
    }

    /// Returns the decoded path without the leading `/`, encoded canonically.
    fn path(&self) -> String {
        let raw = self.parts.uri.path();
        percent::encode(&percent::decode(raw.strip_prefix('/').unwrap_or(raw).as_bytes()).unwrap_or_default())
    }

    /// Returns the canonically encoded value of a query parameter. Names are compared without case.
    fn parameter(&self, name: &str) -> Option<String> {
        let pairs = self.parts.uri.query()?.split('&');
        let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let (_, value) = pairs.find(|(given, _)| given.eq_ignore_ascii_case(name))?;
        Some(percent::encode(&super::params::decode_part(value)?))
    }

    /// Returns the request that lists the keys with a prefix, or deletes them if this request deletes.
    fn for_prefix(&self, prefix: &str) -> String {
        let prefix = prefix.trim_end_matches("%2A");
        match self.parts.method == Method::DELETE {
            // Advice must not delete all keys.
            true if prefix.is_empty() => "to delete all keys with a prefix, use `DELETE /v1/kv?prefix=PREFIX`".to_owned(),
            true => format!("to delete all keys with this prefix, use `DELETE /v1/kv?prefix={prefix}`"),
            false => format!("to list the keys with this prefix, use `GET /v1/kv?prefix={prefix}`"),
        }
    }

    fn of_missing_key(&self) -> Option<String> {
        let key = self.key()?;
        let prefix = match key.ends_with('/') || key.ends_with("%2A") {
            true => key,
            false if self.parts.method == Method::DELETE => return None,
            false => format!("{key}/"),
        };
        Some(self.or_endpoint(format!("A path names one key: {}", self.for_prefix(&prefix))))
    }

    /// Adds the endpoint that a short key resembles, such as `/v1/leases` for `/leases`.
    fn or_endpoint(&self, advice: String) -> String {
        match (self.route == Route::ShortKey).then(|| self.similar_request()).flatten() {
            Some(request) => format!("{advice}. If you meant the endpoint, use {request}"),
            None => advice,
        }
    }

    fn of_parameter(&self, name: &str) -> Option<String> {
        let name = name.to_ascii_lowercase();
        let is = |names: &str| names.split(' ').any(|known| known == name);
        let (key, method) = (self.key(), &self.parts.method);
        let reads = method == Method::GET || method == Method::HEAD;
        let is_recursive = is("recurse recursive dir list all children");
        let is_watch = is("watch stream follow subscribe");
        if name == "token" && self.parameter("token").is_some_and(|token| token.parse::<u64>().is_ok()) {
            return Some("the token of a lock is `?fencing_token=`".to_owned());
        }
        if SECRET_PARAMETERS.contains(&&*name) {
            return Some(TOKEN_IN_URL.to_owned());
        }
        if reads && self.route.is_data() && is("stale consistent quorum serializable linearizable") {
            return Some("reads are linearizable, and `?consistency=serializable` reads the state of this member".to_owned());
        }
        if let Some(key) = key {
            let prefix = self.parameter("prefix").filter(|given| !["", "true"].contains(&given.as_str()));
            let lists = is_recursive || is("prefix keys keys_only count_only separator delimiter limit");
            let advice = match *method {
                _ if reads && is_watch => format!("watch the key with `GET /v1/watch?key={key}`"),
                _ if reads && is("index waitindex") => format!("wait for a change with `GET /v1/kv/{key}?wait=30s&after=REVISION`"),
                _ if reads && is("value ttl lease") => format!("write the key with `curl -X PUT /v1/kv/{key} -d VALUE`"),
                Method::PUT if is("value val data") => format!("the value is the body, as in `curl -X PUT /v1/kv/{key} -d VALUE`"),
                Method::PUT if is("ex expire expires expiry expires_in") => "use `?ttl=30s`".to_owned(),
                Method::PUT if is("acquire release lock") => format!("locks have their own endpoint, `POST /v1/locks/{key}`"),
                _ if !reads && is("cas previndex prevexist prevvalue if_match if_absent nx xx version revision mod_revision") => {
                    "conditions are headers: `If-Match: \"REVISION\"` for compare-and-swap, and `If-None-Match: *` for a new key".to_owned()
                }
                Method::PUT => return None,
                _ if lists => self.for_prefix(&prefix.unwrap_or(key)),
                _ if self.route == Route::ShortKey => return Some(format!("did you mean {}?", self.similar_request()?)),
                _ => return None,
            };
            return Some(self.or_endpoint(advice));
        }
        let prefix = || self.parameter("prefix").or(self.parameter("key")).unwrap_or_default();
        #[expect(clippy::wildcard_enum_match_arm, reason = "other routes list their parameters")]
        match self.route {
            Route::Range | Route::Root if reads && is_watch => Some(format!("watch the keys with `GET /v1/watch?prefix={}`", prefix())),
            Route::Range | Route::Root if is("key") => Some(format!("one key is in the path, as in `{method} /v1/kv/{}`", prefix())),
            Route::Range | Route::Root if is_recursive || is("prefix") => Some(self.for_prefix(&prefix())),
            Route::Range if reads && is("separator") => Some("use `?delimiter=/`".to_owned()),
            Route::Range if reads && is("offset page cursor next") => Some("pass `next` of the previous page as `?after=`".to_owned()),
            Route::Lock | Route::Election if is("ttl wait lease fencing_token") => Some(format!(
                "acquire with `curl -X POST '/{}?ttl=30s&wait=1m'`, renew with PUT and release with DELETE, both with `?fencing_token=`",
                self.path()
            )),
            Route::Watch if is_recursive => Some(format!("watch a prefix with `GET /v1/watch?prefix={}`", prefix())),
            Route::Watch if is("rev revision since after index waitindex start_revision") => {
                Some("use `?from_revision=` with the first revision to receive".to_owned())
            }
            Route::Leases | Route::Tokens | Route::Login | Route::Compact | Route::Members | Route::Leader
                if !reads && is("ttl id user label revision peer_url name") =>
            {
                Some(format!("this request takes a JSON body. {}", self.example()?))
            }
            _ => None,
        }
    }

    /// Advises on a path that starts like a route but matches none.
    fn of_path(&self) -> Option<String> {
        let path = self.path();
        match self.similar_request() {
            Some(request) => Some(format!("did you mean {request}?")),
            None if ["v1", "v3", "ui", "favicon.ico"].contains(&path.split('/').next()?) => None,
            None => Some(format!(
                "the key with this name is `/v1/kv/{path}`, and `/openapi.json` describes the API"
            )),
        }
    }

    fn of_method(&self) -> Option<String> {
        let (path, method) = (self.path(), &self.parts.method);
        let reads = method == Method::GET || method == Method::HEAD;
        let has_id = self.argument.iter().all(u8::is_ascii_digit);
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other routes have general advice")]
        Some(match self.route {
            // In etcd's raftexample, this request adds a member.
            Route::ShortKey if has_id && method == Method::POST => {
                format!("Add a member with `POST /members`, or write the key with `curl -X PUT /{path} -d VALUE`")
            }
            Route::ShortKey | Route::Key => self.or_endpoint(format!("Write the key with `curl -X PUT /{path} -d VALUE`")),
            Route::Root | Route::Range => "Write a key with `curl -X PUT /v1/kv/KEY -d VALUE`, or several with `POST /v1/txn`".to_owned(),
            Route::Unknown => format!("Use {}", self.similar_request()?),
            Route::Member if reads => "List the members with `GET /members`".to_owned(),
            Route::Member if !has_id => "Add a member with `POST /members`".to_owned(),
            Route::Lease if !has_id => "Grant a lease with `POST /v1/leases`, and renew it with `POST /v1/leases/ID/keepalive`".to_owned(),
            Route::Lease => format!("Renew the lease with `curl -X POST /{path}/keepalive`"),
            Route::Users | Route::Roles => format!("Create an entry with `PUT /{path}/NAME`"),
            _ if !reads && resolve(&format!("/{path}/1")).is_ok_and(|entry| entry.route.allows(method)) => {
                let placeholder = if path.ends_with("locks") { "NAME" } else { "ID" };
                format!("Use `{method} /{path}/{placeholder}`")
            }
            route if route.allows(&Method::POST) => self.example().unwrap_or_else(|| format!("Use `curl -X POST /{path}`")),
            route if route.allows(&Method::PUT) && method == Method::POST => format!("Use `curl -X PUT /{path}`"),
            _ if method == Method::POST && !path.starts_with("v1/") => {
                format!("Write the key with this name with `curl -X PUT /v1/kv/{path} -d VALUE`")
            }
            Route::Watch => "Use `curl -N '/v1/watch?prefix=PREFIX'`".to_owned(),
            _ => return None,
        })
    }

    /// Returns a valid request for a route that takes a JSON body.
    fn example(&self) -> Option<String> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other routes have no body or only optional fields")]
        let (method, body) = match self.route {
            Route::Leases => ("POST", r#"{"ttl":30}"#),
            Route::Txn => ("POST", r#"{"compare":[],"then":[{"put":{"key":"a","value":"b"}}]}"#),
            Route::Compact => ("POST", r#"{"revision":1}"#),
            Route::Login => ("POST", r#"{"user":"NAME","password":"PASSWORD"}"#),
            Route::Tokens => ("POST", r#"{"user":"NAME","ttl":"8h"}"#),
            Route::Check => ("POST", r#"{"access":"read","prefix":"app/"}"#),
            Route::Members => ("POST", r#"{"peer_url":"http://HOST:3380"}"#),
            Route::Replace => ("POST", r#"{"remove":2,"add":{"peer_url":"http://HOST:3380"}}"#),
            Route::Leader => ("POST", r#"{"id":2}"#),
            Route::Auth => ("PUT", r#"{"enabled":true}"#),
            Route::Role => ("PUT", r#"{"permissions":[{"access":"read","prefix":"app/"}]}"#),
            Route::User if self.parts.method == Method::PATCH => ("PATCH", r#"{"roles":["app"]}"#),
            Route::User => ("PUT", r#"{"roles":["app"]}"#),
            _ => return None,
        };
        Some(format!("For example: `curl -X {method} /{} -d '{body}'`", self.path()))
    }

    fn of_missing_credentials(&self) -> Option<String> {
        let is_event_stream = self.parts.headers.get(ACCEPT).is_some_and(|accept| accept == "text/event-stream");
        let is_in_url = SECRET_PARAMETERS.iter().any(|name| self.parameter(name).is_some());
        match (is_in_url, is_event_stream) {
            (true, true) => Some(format!("Credentials are never read from the URL. {FROM_A_BROWSER}")),
            (true, false) => Some("Credentials are never read from the URL".to_owned()),
            (false, true) => Some(FROM_A_BROWSER.to_owned()),
            (false, false) => None,
        }
    }

    /// Returns the request, in backticks, whose path differs from this path by its version prefix or by synonyms.
    fn similar_request(&self) -> Option<String> {
        let path = self.path();
        let rest = ["api/", "v1/", "v2/"]
            .iter()
            .fold(&*path, |rest, prefix| rest.strip_prefix(prefix).unwrap_or(rest));
        let names = SYNONYMS
            .iter()
            .flat_map(|(names, meant)| names.split(' ').map(move |name| (name, *meant)));
        let after = |name: &str| rest.strip_prefix(name).filter(|tail| tail.is_empty() || tail.starts_with('/'));
        let renamed = names
            .filter_map(|(name, meant)| Some((after(name)?, meant)))
            .min_by_key(|(tail, _)| tail.len());
        // Applications have keys such as `users/alice`.
        let renamed = renamed.filter(|(tail, meant)| self.route != Route::ShortKey || tail.is_empty() || *meant == "kv");
        let mut rest = renamed.map_or_else(|| rest.to_owned(), |(tail, meant)| format!("{meant}{tail}"));
        if let Some(lease) = RENEWALS.iter().find_map(|name| rest.strip_suffix(name)) {
            rest = format!("{lease}/keepalive");
        }
        if let Some(lease) = rest.strip_suffix("/revoke").filter(|lease| lease.starts_with("leases/")) {
            return Some(format!("`DELETE /v1/{lease}`"));
        }
        if let Some(key) = rest.strip_prefix("watch/") {
            let name = if key.is_empty() || key.ends_with('/') { "prefix" } else { "key" };
            return Some(format!("`GET /v1/watch?{name}={key}`"));
        }
        // One list has the locks and the elections.
        let rest = Some(rest.trim_end_matches('/'))
            .filter(|rest| *rest != "elections")
            .unwrap_or("locks");
        let (route, meant) = [format!("/v1/{rest}"), format!("/{rest}")].into_iter().find_map(|meant| {
            let route = resolve(&meant).ok()?.route;
            (!matches!(route, Route::ShortKey | Route::Unknown | Route::Root)).then_some((route, meant))
        })?;
        let method = match &self.parts.method {
            method if route.allows(method) => method.as_str(),
            &Method::POST if route.allows(&Method::PUT) => "PUT",
            _ if route.allows(&Method::POST) => "POST",
            _ if route.allows(&Method::GET) => "GET",
            _ => return None,
        };
        Some(match self.parameter("prefix") {
            Some(prefix) if matches!(route, Route::Range | Route::Watch) => format!("`{method} {meant}?prefix={prefix}`"),
            _ => format!("`{method} {meant}`"),
        })
    }
}
