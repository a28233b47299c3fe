//! The token of a client: a constant, or the last result of a function.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::HeaderValue;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::ClientError;

/// A call of the function that hangs is abandoned after this time.
const MAX_FETCH: Duration = Duration::from_secs(30);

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
                let mut cached = cached.clone().lock_owned().await;
                if let Some(header) = &*cached {
                    return Ok(header.clone());
                }
                let fetching = timeout(MAX_FETCH, fetch());
                // The task outlives the attempt, so that a later attempt gets the result of a slow function.
                let task = tokio::spawn(async move {
                    let token = fetching.await.map_err(|_elapsed| late())?.map_err(unavailable)?;
                    let header = bearer(&token).map_err(|error| unavailable(error.to_string()))?;
                    Ok(cached.insert(header).clone())
                });
                task.await.map_err(|error| unavailable(error.to_string()))?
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
    let value = HeaderValue::try_from(format!("Bearer {}", crate::text::trim(token)).into_bytes());
    let mut value = value.map_err(|_| ClientError::Invalid("the token must be a single line of text".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

pub(super) fn late() -> ClientError {
    unavailable("the token function did not return in time".to_owned())
}

fn unavailable(why: String) -> ClientError {
    ClientError::rejection(401, "unauthenticated", format!("no token is available: {why}"))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn token_function_outlives_a_cancelled_attempt() {
        let calls = AtomicUsize::new(1);
        let fetch = move || {
            let call = calls.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().map(move |()| Ok(call.to_string())).boxed()
        };
        let credentials = Credentials::Function {
            fetch: Arc::new(fetch),
            cached: Arc::default(),
        };
        assert!(credentials.header().now_or_never().is_none());
        assert_eq!(credentials.header().await.unwrap(), "Bearer 1");
    }
}
