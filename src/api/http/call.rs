//! [`HttpCall`]: the request as handlers see it, with common parsing helpers.

use axum::response::Response;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use prost::Message as _;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::App;
use super::body::{BodyLimits, RequestBody};
use super::credentials::is_one_word;
use super::error::{ApiError, Problem};
use super::json::{self, invalid};
use super::params::Params;
use super::route::Route;
use crate::api::{AuthError, Caller, CommandError, Conditions, Consistency, Context, FailedRequest, IdempotencyKey, RequestError, Stages};
use crate::listener::Remote;

static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const MAX_LOGIN_BYTES: u64 = 16 << 10;
/// Maximum length of an `Idempotency-Key`.
const MAX_IDEMPOTENCY_KEY: usize = 64;

/// The result of a handler.
pub(crate) type Reply = Result<Response, ApiError>;

/// A request with its route and query parsed.
pub(crate) struct HttpCall<'a> {
    pub(crate) app: &'a App,
    pub(crate) parts: &'a Parts,
    pub(crate) body: &'a mut RequestBody,
    pub(crate) route: Route,
    /// The key or ID in the path.
    pub(crate) argument: Bytes,
    pub(crate) params: Params,
    /// Collects the duration of each stage.
    pub(crate) stages: &'a Stages,
    pub(crate) arrived: Instant,
    pub(crate) caller: Caller,
}

impl<'a> HttpCall<'a> {
    pub(crate) fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    /// Returns the context of a write: the caller, and the deadline from `?timeout=`.
    pub(crate) fn context(&mut self) -> Result<Context<'a>, ApiError> {
        let timeout = self.params.duration("timeout", false, self.app.config.limits.max_timeout)?;
        let deadline = self.app.api.deadline(self.arrived, timeout);
        Ok(Context {
            deadline,
            ..self.default_context()
        })
    }

    fn default_context(&self) -> Context<'a> {
        let address = self.parts.extensions.get::<Remote>().map(|remote| remote.addr.ip());
        self.app.api.context(self.caller.clone(), address, self.arrived, self.stages)
    }

    /// Authenticates the caller. Runs before the handler, so unauthenticated requests are not parsed further.
    pub(crate) async fn authenticate_caller(&mut self) -> Result<(), ApiError> {
        if self.app.api.knows_token(&self.caller) {
            return Ok(());
        }
        let mut context = self.default_context();
        let timeout = self.params.peek_timeout(self.app.config.limits.max_timeout);
        context.deadline = self.app.api.deadline(self.arrived, timeout);
        // Operators need the diagnostics after a quorum loss, when the member cannot catch up.
        let is_local = self.is_diagnostic() && !self.app.api.is_led();
        context.consistency.serializable = is_local || self.params.is("consistency", b"serializable");
        let authenticated = self.app.api.authenticate_caller(&context).await;
        let is_wrong = |failed: &FailedRequest| failed.rejection == RequestError::State(CommandError::Auth(AuthError::WrongCredentials));
        if authenticated.as_ref().is_err_and(is_wrong) && is_one_word(&self.parts.headers) {
            return Err(Problem::NoScheme.into());
        }
        self.caller = authenticated?;
        Ok(())
    }

    /// Waits for pending authentication changes if the response depends on them.
    pub(crate) async fn wait_for_auth_state(&mut self) -> Result<(), ApiError> {
        let is_serializable = self.params.is("consistency", b"serializable");
        let is_public = self.route.is_open(&self.parts.method) && !matches!(self.route, Route::Auth | Route::Login);
        // A watch waits in `NewWatch::ready`, because a browser does not reconnect an event stream after a 503.
        if is_public || self.route == Route::Watch {
            return Ok(());
        }
        let mut context = self.context()?;
        context.consistency.serializable = is_serializable || self.is_diagnostic();
        Ok(self.app.api.wait_for_auth_state(&context).await?)
    }

    /// Returns whether the route concerns only this member and needs no quorum.
    fn is_diagnostic(&self) -> bool {
        matches!(self.route, Route::Status | Route::Metrics | Route::DebugLog | Route::Top)
    }

    /// Returns the context of a read, including `?consistency=` and `?min_revision=`.
    pub(super) fn read_context(&mut self) -> Result<Context<'a>, ApiError> {
        let mut context = self.context()?;
        context.consistency = self.consistency()?;
        Ok(context)
    }

    /// Returns the [`context`](Self::context) and rejects all query parameters that the handler has not read.
    pub(super) fn finish_params(&mut self) -> Result<Context<'a>, ApiError> {
        let context = self.context()?;
        self.params.finish().map(|()| context)
    }

    /// Like [`finish_params`](Self::finish_params), for a read.
    pub(super) fn finish_read_params(&mut self) -> Result<Context<'a>, ApiError> {
        let context = self.read_context()?;
        self.params.finish().map(|()| context)
    }

    fn consistency(&mut self) -> Result<Consistency, ApiError> {
        let serializable = match self.params.bytes("consistency").as_deref() {
            None | Some(b"linearizable") => false,
            Some(b"serializable") => true,
            Some(_) => return Err(invalid("`consistency` must be `linearizable` or `serializable`")),
        };
        let min_revision = self.params.number("min_revision")?.unwrap_or(0);
        Ok(Consistency {
            serializable,
            min_revision,
        })
    }

    /// Reads the value of a PUT.
    pub(super) async fn read_value(&mut self, deadline: Instant) -> Result<Bytes, ApiError> {
        let too_large = |max| Problem::Refused(RequestError::ValueTooLarge { max });
        self.receive(self.app.config.limits.max_value_bytes, deadline, too_large).await
    }

    /// Reads a body that is not a value.
    pub(super) async fn read_body(&mut self, deadline: Instant) -> Result<Bytes, ApiError> {
        let too_large = |max| Problem::RequestTooLarge { max };
        self.receive(self.app.config.limits.max_request_bytes, deadline, too_large).await
    }

    /// Reads a login body. The limit is small because the caller is not authenticated.
    pub(super) async fn read_login<T: DeserializeOwned>(&mut self, deadline: Instant) -> Result<T, ApiError> {
        let too_large = |max| Problem::InvalidRequest(format!("a login request must have at most {max} bytes"));
        json::parse(&self.receive(MAX_LOGIN_BYTES, deadline, too_large).await?)
    }

    /// Requires an empty body or `{}`, so that no field is silently ignored.
    pub(super) async fn read_nothing(&mut self, deadline: Instant) -> Result<(), ApiError> {
        #[derive(serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Nothing {}
        let body = self.read_body(deadline).await?;
        if !body.is_empty() {
            let Nothing {} = super::json::parse(&body)?;
        }
        Ok(())
    }

    /// Rejects condition headers on writes that do not support them. An ignored condition would appear to have succeeded.
    pub(super) fn reject_conditions(&self) -> Result<(), ApiError> {
        if self.headers().contains_key(IF_MATCH) || self.headers().contains_key(IF_NONE_MATCH) {
            return Err(invalid(
                "`If-Match` and `If-None-Match` apply to one key only: use the comparisons of `POST /v1/txn`",
            ));
        }
        Ok(())
    }

    async fn receive(&mut self, max_bytes: u64, deadline: Instant, too_large: fn(u64) -> Problem) -> Result<Bytes, ApiError> {
        let idle = self.app.config.limits.header_timeout;
        let limits = BodyLimits { max_bytes, idle, deadline };
        let begun = Instant::now();
        let body = self.body.read(limits, too_large).await;
        self.stages.note(|times| times.receive = begun.elapsed());
        let body = body?;
        // A form starts with its boundary. Storing it would add the boundary and the part headers to the value.
        if body.starts_with(b"--") && self.is_multipart_form() {
            let detail = "`multipart/form-data` is not supported: send the file as the request body (`curl --data-binary @FILE`)";
            return Err(invalid(detail));
        }
        Ok(body)
    }

    fn is_multipart_form(&self) -> bool {
        let content_type = self.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let media_type = content_type.and_then(|value| value.split(';').next());
        media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("multipart/form-data"))
    }

    /// Parses the body as JSON, regardless of `Content-Type`.
    pub(super) async fn read_json<T: DeserializeOwned>(&mut self, deadline: Instant) -> Result<T, ApiError> {
        json::parse(&self.read_body(deadline).await?)
    }

    /// Reads an unconditional write that has a JSON body and no parameters of its own.
    pub(super) async fn read_command<T: DeserializeOwned>(&mut self) -> Result<(Context<'a>, T, Option<IdempotencyKey>), ApiError> {
        let context = self.finish_params()?;
        self.reject_conditions()?;
        let body = self.read_body(context.deadline).await?;
        let idempotency = self.idempotency(None, &body)?;
        Ok((context, json::parse(&body)?, idempotency))
    }

    /// Returns the `Idempotency-Key` with the fingerprint of the request.
    pub(super) fn idempotency(&self, conditions: Option<&Conditions>, body: &[u8]) -> Result<Option<IdempotencyKey>, ApiError> {
        let mut keys = self.headers().get_all(&IDEMPOTENCY_KEY).iter();
        let Some(key) = keys.next() else { return Ok(None) };
        let printable = key.as_bytes().iter().all(|byte| (b' '..=b'~').contains(byte));
        if keys.next().is_some() || key.is_empty() || key.len() > MAX_IDEMPOTENCY_KEY || !printable {
            return Err(invalid(format!(
                "`Idempotency-Key` must be 1 to {MAX_IDEMPOTENCY_KEY} printable ASCII characters, given once"
            )));
        }
        Ok(Some(IdempotencyKey {
            key: String::from_utf8_lossy(key.as_bytes()).into_owned(),
            fingerprint: self.fingerprint(conditions, body),
        }))
    }

    /// Hashes the method, decoded key, conditions, body, and all parameters except `timeout`. Length prefixes keep the fields unambiguous.
    fn fingerprint(&self, conditions: Option<&Conditions>, body: &[u8]) -> Bytes {
        let mut hasher = blake3::Hasher::new();
        let mut add = |chunk: &[u8]| {
            hasher.update(&(chunk.len() as u64).to_le_bytes());
            hasher.update(chunk);
        };
        add(self.parts.method.as_str().as_bytes());
        // The short and the full URL of a key identify the same request.
        let route = if self.route == Route::ShortKey { Route::Key } else { self.route };
        add(route.template().as_bytes());
        add(&self.argument);
        add(&conditions.map(Conditions::encode_to_vec).unwrap_or_default());
        add(body);
        for (name, value) in self.params.identity() {
            add(name);
            add(value);
        }
        Bytes::copy_from_slice(hasher.finalize().as_bytes())
    }
}
