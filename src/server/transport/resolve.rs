//! DNS resolution for peers. A slow lookup must not make a peer appear down, so it continues after a connect timeout and its result is
//! cached. If a later lookup is slow or fails, the cached addresses are used.

use std::{
    collections::HashMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::{runtime::Handle, time::timeout};

/// Time to wait for a lookup if cached addresses exist.
pub(super) const TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of cached names. Unknown peers can also supply names.
const MAX_NAMES: usize = 256;

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A caching resolver that runs at most one lookup per name at a time.
#[derive(Clone)]
pub(super) struct Resolver {
    runtime: Handle,
    lookup: Arc<Lookup>,
    names: Arc<Mutex<HashMap<String, Known>>>,
}

#[derive(Default)]
struct Known {
    addresses: Vec<SocketAddr>,
    /// The lookup in progress. It resolves to its error, if any.
    underway: Option<Shared<BoxFuture<'static, Option<String>>>>,
}

impl Resolver {
    /// Uses the system resolver on blocking threads of `runtime`.
    pub(super) fn system(runtime: Handle) -> Resolver {
        Resolver::new(runtime, |name| Ok((name, 0).to_socket_addrs()?.collect()))
    }

    fn new(runtime: Handle, lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Resolver {
        Resolver {
            runtime,
            lookup: Arc::new(lookup),
            names: Arc::default(),
        }
    }

    /// Returns the cached addresses and the lookup in progress, which is started if necessary.
    fn look_up(&self, name: &str) -> (Vec<SocketAddr>, Shared<BoxFuture<'static, Option<String>>>) {
        let mut names = self.names.lock();
        if names.len() >= MAX_NAMES && !names.contains_key(name) {
            names.retain(|_, known| known.underway.is_some());
        }
        let known = names.entry(name.to_owned()).or_default();
        let underway = known.underway.get_or_insert_with(|| self.begin(name.to_owned())).clone();
        (known.addresses.clone(), underway)
    }

    fn begin(&self, name: String) -> Shared<BoxFuture<'static, Option<String>>> {
        let (lookup, names) = (self.lookup.clone(), self.names.clone());
        let task = self.runtime.spawn_blocking(move || {
            let found = lookup(&name);
            let mut names = names.lock();
            let known = names.entry(name).or_default();
            known.underway = None;
            match found {
                Ok(addresses) if !addresses.is_empty() => {
                    known.addresses = addresses;
                    None
                }
                Ok(_) => Some("the name has no address".to_owned()),
                Err(error) => Some(error.to_string()),
            }
        });
        task.map(|ended| ended.unwrap_or_else(|error| Some(error.to_string())))
            .boxed()
            .shared()
    }

    fn addresses(&self, name: &str) -> Vec<SocketAddr> {
        self.names.lock().get(name).map(|known| known.addresses.clone()).unwrap_or_default()
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let resolver = self.clone();
        Box::pin(async move {
            let name = name.as_str();
            let (known, underway) = resolver.look_up(name);
            let error = if known.is_empty() {
                underway.await
            } else {
                timeout(TIMEOUT, underway).await.unwrap_or(None)
            };
            let addresses = resolver.addresses(name);
            match error {
                Some(error) if addresses.is_empty() => Err(format!("{name}: {error}").into()),
                Some(_) | None => Ok(Box::new(addresses.into_iter()) as Addrs),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use metcd_setup::tls::Security;

    use super::*;
    use crate::transport::http::Client;
    use metcd_core::sender::TransportLimits;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

    type LookupResult = io::Result<Vec<SocketAddr>>;

    /// Returns a resolver whose results and timing the test controls.
    fn resolver() -> (Resolver, SyncSender<LookupResult>, Arc<AtomicUsize>) {
        let (responses, given): (SyncSender<LookupResult>, Receiver<LookupResult>) = sync_channel(64);
        let (given, asked) = (Mutex::new(given), Arc::new(AtomicUsize::new(0)));
        let count = asked.clone();
        let resolver = Resolver::new(Handle::current(), move |_| {
            count.fetch_add(1, SeqCst);
            // The channel closes at the end of the test.
            given.lock().recv().unwrap_or_else(|_| Ok(vec![]))
        });
        (resolver, responses, asked)
    }

    async fn ask(resolver: &Resolver) -> Result<Vec<SocketAddr>, String> {
        let response = resolver.resolve("peer.test".parse().expect("a name")).await;
        response.map(Iterator::collect).map_err(|error| error.to_string())
    }

    /// Waits until `count` lookup threads have started and returns their number.
    async fn begun(asked: &AtomicUsize, count: usize) -> usize {
        while asked.load(SeqCst) < count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        asked.load(SeqCst)
    }

    #[tokio::test]
    async fn lookups_are_shared_and_fall_back_to_the_cache() {
        let (resolver, responses, asked) = resolver();
        let (old, new) = (SocketAddr::from(([10, 0, 0, 1], 0)), SocketAddr::from(([10, 0, 0, 2], 0)));
        responses.send(Err(io::Error::other("no server"))).unwrap();
        assert_eq!(ask(&resolver).await, Err("peer.test: no server".to_owned()));
        let response = async { responses.send(Ok(vec![old])).unwrap() };
        let (first, second, ()) = tokio::join!(ask(&resolver), ask(&resolver), response);
        assert_eq!((first, second), (Ok(vec![old]), Ok(vec![old])));
        assert_eq!(asked.load(SeqCst), 2);
        assert_eq!(ask(&resolver).await, Ok(vec![old]), "a slow lookup uses the cache");
        assert_eq!(ask(&resolver).await, Ok(vec![old]));
        assert_eq!(begun(&asked, 3).await, 3, "one lookup at a time");
        responses.send(Err(io::Error::other("no server"))).unwrap();
        assert_eq!(ask(&resolver).await, Ok(vec![old]), "a failed lookup uses the cache");
        responses.send(Ok(vec![new])).unwrap();
        while ask(&resolver).await != Ok(vec![new]) {
            // The previous lookup may still have been in progress.
            responses.send(Ok(vec![new])).unwrap();
        }
    }

    /// A healthy cluster must elect a leader even if DNS lookups take longer than the connect timeout.
    #[tokio::test]
    async fn slow_lookup_does_not_make_a_peer_unreachable() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (resolver, responses, asked) = resolver();
        let limits = TransportLimits {
            connect_timeout: Duration::from_millis(50),
            ..TransportLimits::default()
        };
        let client = Client::new(&limits, 1, resolver, Security::None).unwrap();
        let url: reqwest::Url = format!("http://peer.test:{port}/").parse().unwrap();
        let send = || client.send(client.request(reqwest::Method::GET, url.clone()).build().unwrap());
        assert!(send().await.unwrap_err().is_unsent(), "the name is not cached yet");
        assert!(send().await.unwrap_err().is_unsent());
        assert_eq!(begun(&asked, 1).await, 1, "the lookup continues");
        responses.send(Ok(vec![SocketAddr::from(([127, 0, 0, 1], 0))])).unwrap();
        // Later lookups never complete.
        let connected = async {
            loop {
                tokio::select! {
                    accepted = listener.accept() => return accepted.map(drop),
                    _ = send() => {}
                }
            }
        };
        timeout(Duration::from_secs(60), connected).await.expect("a connection").unwrap();
        drop(responses);
    }
}
