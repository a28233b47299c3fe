//! The token of a client: a constant, or the last result of a function.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::HeaderValue;
use tokio::sync::Mutex;

use super::ClientError;

type TokenFunction = dyn Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync;

#[derive(Clone)]
pub(super) enum Credentials {
    Constant(HeaderValue),
    Function {
        fetch: Arc<TokenFunction>,
        /// Locked during a call of the function, so that concurrent requests share it.
        cached: Arc<Mutex<Option<HeaderValue>>>,
    },
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    /// Returns the value of the `Authorization` header.
    pub(super) async fn header(&self) -> Result<HeaderValue, ClientError> {
        match self {
            Self::Constant(header) => Ok(header.clone()),
            Self::Function { fetch, cached } => {
                let mut cached = cached.lock().await;
                if let Some(header) = &*cached {
                    return Ok(header.clone());
                }
                let token = fetch().await.map_err(unavailable)?;
                let header = bearer(&token).map_err(|error| unavailable(error.to_string()))?;
                Ok(cached.insert(header).clone())
            }
        }
    }

    /// Makes the next request call the function, unless another request has replaced the token.
    pub(super) async fn discard(&self, rejected: &HeaderValue) {
        let Self::Function { cached, .. } = self else { return };
        let mut cached = cached.lock().await;
        if cached.as_ref() == Some(rejected) {
            *cached = None;
        }
    }
}

pub(super) fn bearer(token: &str) -> Result<HeaderValue, ClientError> {
    let value = HeaderValue::try_from(format!("Bearer {}", crate::text::trim(token)));
    let mut value = value.map_err(|_| ClientError::Invalid("the token must be a single line of text".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

pub(super) fn unavailable(why: String) -> ClientError {
    ClientError::rejection(401, "unauthenticated", format!("no token is available: {why}"))
}
