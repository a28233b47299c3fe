//! The HTTP client for a bucket. object_store's own client cannot use the verifier of metcd, so this module applies its options.

use std::net::SocketAddr;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use metcd_client::Trust;
use metcd_setup::tls::{Anchors, TrustError, no_server_config};
use object_store::client::{HttpClient, HttpConnector as _, ReqwestConnector};
use object_store::{ClientConfigKey as Key, ClientOptions};
use rand::seq::SliceRandom as _;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, NoProxy, Proxy};
use tokio_rustls::rustls::ClientConfig;

type Error = Box<dyn std::error::Error + Send + Sync>;
type SetDuration = fn(ClientBuilder, Duration) -> ClientBuilder;

const DURATIONS: [(Key, SetDuration); 6] = [
    (Key::Timeout, ClientBuilder::timeout),
    (Key::ConnectTimeout, ClientBuilder::connect_timeout),
    (Key::ReadTimeout, ClientBuilder::read_timeout),
    (Key::PoolIdleTimeout, ClientBuilder::pool_idle_timeout),
    (Key::Http2KeepAliveInterval, ClientBuilder::http2_keep_alive_interval),
    (Key::Http2KeepAliveTimeout, ClientBuilder::http2_keep_alive_timeout),
];

/// That of earlier releases, because a proxy or the policy of a bucket can depend on it.
const USER_AGENT: &str = "object_store/0.14.2";

pub(super) fn new(options: &ClientOptions) -> Result<HttpClient, Error> {
    let settings = Settings(options);
    if settings.is_set(Key::AllowInvalidCertificates)? {
        return Ok(ReqwestConnector::default().connect(options)?);
    }
    let agent = settings.text(Key::UserAgent);
    // The size of an object is its Content-Length, so responses must not be compressed.
    let mut builder = (reqwest::Client::builder().no_gzip().no_brotli().no_zstd().no_deflate())
        .user_agent(agent.as_deref().unwrap_or(USER_AGENT))
        .https_only(!settings.is_set(Key::AllowHttp)?)
        .http2_keep_alive_while_idle(settings.is_set(Key::Http2KeepAliveWhileIdle)?)
        .http2_max_frame_size(settings.parse(Key::Http2MaxFrameSize, |text| text.parse::<u32>().ok())?);
    for (key, set) in DURATIONS {
        if let Some(duration) = settings.parse(key, |text| humantime::parse_duration(text).ok())? {
            builder = set(builder, duration);
        }
    }
    if let Some(count) = settings.parse(Key::PoolMaxIdlePerHost, |text| text.parse().ok())? {
        builder = builder.pool_max_idle_per_host(count);
    }
    if settings.is_set(Key::RandomizeAddresses)? {
        builder = builder.dns_resolver(ShuffledAddresses);
    }
    let mut proxy_ca = None;
    if let Some(url) = settings.text(Key::ProxyUrl) {
        let excluded = settings.text(Key::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
        builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
        proxy_ca = settings.text(Key::ProxyCaCertificate);
    }
    let mut tls = tls_config(!settings.is_set(Key::NoSystemCertificates)?, proxy_ca)?;
    let protocols: &[&[u8]] = if settings.is_set(Key::Http2Only)? {
        builder = builder.http2_prior_knowledge();
        &[b"h2"]
    } else if settings.is_set(Key::Http1Only)? {
        builder = builder.http1_only();
        &[b"http/1.1"]
    } else {
        &[b"h2", b"http/1.1"]
    };
    tls.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(HttpClient::new(builder.tls_backend_preconfigured(tls).build()?))
}

/// The CA of a proxy also verifies the store, because such a proxy can replace its certificate.
fn tls_config(uses_system_cas: bool, proxy_ca: Option<String>) -> Result<ClientConfig, TrustError> {
    let trust = match (proxy_ca, uses_system_cas) {
        (None, false) => return Ok(no_server_config()),
        (None, true) => Trust::system(),
        (Some(pem), false) => Trust::only(pem.as_bytes())?,
        (Some(mut pem), true) => {
            for encoded in Anchors::system().iter().map(|certificate| BASE64_STANDARD.encode(certificate)) {
                pem.extend(["\n-----BEGIN CERTIFICATE-----\n", &encoded, "\n-----END CERTIFICATE-----\n"]);
            }
            Trust::only(pem.as_bytes())?
        }
    };
    Ok(ClientConfig::clone(&*trust.config()?))
}

/// The options of object_store, which returns them only as text.
struct Settings<'a>(&'a ClientOptions);

impl Settings<'_> {
    fn text(&self, key: Key) -> Option<String> {
        self.0.get_config_value(&key)
    }

    fn parse<T>(&self, key: Key, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, Error> {
        let Some(text) = self.text(key) else { return Ok(None) };
        let name = key.as_ref().to_ascii_uppercase();
        let invalid = || format!("the variable that ends in {name} has the invalid value {text:?}: correct it");
        Ok(Some(parse(&text).ok_or_else(invalid)?))
    }

    fn is_set(&self, key: Key) -> Result<bool, Error> {
        let value = self.parse(key, |text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" | "1" => Some(true),
            "false" | "no" | "n" | "off" | "0" => Some(false),
            _ => None,
        })?;
        Ok(value == Some(true))
    }
}

/// Spreads the connections over the addresses of a store.
struct ShuffledAddresses;

impl Resolve for ShuffledAddresses {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut addresses: Vec<SocketAddr> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            addresses.shuffle(&mut rand::rng());
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}
