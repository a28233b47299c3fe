//! Prevents a web page from accessing a server on its visitor's machine or network. `Host` (DNS rebinding), `Origin` and `Sec-Fetch-Site`
//! are checked before a request is dispatched.

use std::net::{Ipv4Addr, Ipv6Addr};

use http::header::{HeaderMap, HeaderName, HeaderValue, ORIGIN};
use http::request::Parts;
use http::{Method, StatusCode, Version, header};
use metcd_setup::config::Config;
use metcd_setup::config::advice::{ALLOW_HOSTS, ALLOW_ORIGINS};

use crate::api::http::error::{ApiError, Problem, Reply};
use crate::api::http::respond;
use crate::api::http::route::Route;
use crate::listener::{LocalListener, OverTls};

static SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
static SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// The longest valid target is a list with `start`, `end` and a page token, for fully escaped keys of 4 KiB.
const MAX_TARGET_BYTES: usize = 32 << 10;
/// Limit for the total size of header names and values.
const MAX_HEADER_BYTES: usize = 64 << 10;

/// Cache lifetime of a preflight response.
const PREFLIGHT_SECONDS: &str = "600";

/// Rejects unsupported transfer codings and oversized targets or headers. The buffer limit in [`crate::listener`] is higher, so that this
/// check can report which part is too large.
pub(super) fn check_head(parts: &Parts) -> Result<(), ApiError> {
    let bytes = parts.uri.path_and_query().map_or(0, |target| target.as_str().len());
    if bytes > MAX_TARGET_BYTES {
        let max = MAX_TARGET_BYTES;
        return Err(Problem::UriTooLong { bytes, max }.into());
    }
    let is_chunked = |coding: &HeaderValue| coding.as_bytes().eq_ignore_ascii_case(b"chunked");
    let mut codings = parts.headers.get_all(header::TRANSFER_ENCODING).iter();
    if !codings.next().is_none_or(is_chunked) || codings.next().is_some() {
        // Only chunking is decoded. Any other coding would become part of the value.
        let detail = "`Transfer-Encoding` must be a single `chunked`: send the body without other codings".to_owned();
        return Err(Problem::InvalidRequest(detail).into());
    }
    let headers: usize = parts.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if headers > MAX_HEADER_BYTES {
        return Err(Problem::HeadersTooLarge { max: MAX_HEADER_BYTES }.into());
    }
    Ok(())
}

/// Domains that cannot be registered, so an attacker cannot host a page there. Single-label names cannot be registered either.
const PRIVATE_DOMAINS: [&str; 7] = [".local", ".internal", ".lan", ".home.arpa", ".test", ".svc", ".cluster.local"];

/// Pages that other sites can link to.
const LINKED_PAGES: [&str; 3] = ["/", "/ui", "/ui/"];

/// The allowed hosts and origins.
#[derive(Debug)]
pub(super) struct Guard {
    /// The advertised hosts and `http.allowed_hosts`, in lower case and without port. `.example.com` matches all subdomains.
    hosts: Vec<String>,
    /// A listener is not on loopback. Names that cannot be registered are then allowed.
    is_public: bool,
    /// `etcd.host_whitelist`, if `etcd.drop_in` is set.
    whitelist: Option<Vec<String>>,
    /// The advertised origin, in lower case.
    own_origin: String,
    /// `http.allowed_origins`, in lower case.
    allowed_origins: Vec<String>,
}

impl Guard {
    /// Reads `[listen]`, `[advertise]` and `[http]`.
    pub(super) fn new(config: &Config) -> Guard {
        let advertised = [&config.advertise.client_url, &config.advertise.peer_url];
        let advertised = advertised.into_iter().filter_map(|url| url.split_once("://"));
        let advertised = advertised.map(|(_, authority)| authority.trim_end_matches('/'));
        let configured = config.http.allowed_hosts.iter().chain(&config.etcd.host_whitelist);
        let configured = configured.map(|host| host.trim().trim_start_matches('*'));
        let hosts = advertised
            .chain(configured)
            .map(|host| host_of(host).trim_end_matches('.').to_ascii_lowercase());
        let origins = config.http.allowed_origins.iter();
        let mut listeners = config.client_listeners();
        Guard {
            hosts: hosts.collect(),
            is_public: listeners.any(|url| !url.address.ip().to_canonical().is_loopback()),
            whitelist: config.etcd.drop_in.then(|| config.etcd.host_whitelist.clone()),
            own_origin: config.advertise.client_url.trim_end_matches('/').to_ascii_lowercase(),
            allowed_origins: origins.map(|origin| origin.trim_end_matches('/').to_ascii_lowercase()).collect(),
        }
    }

    /// Returns whether responses need `Vary: Origin`.
    pub(super) fn depends_on_origin(&self) -> bool {
        !self.allowed_origins.is_empty()
    }

    /// Checks the host and origin. Returns the origin for the CORS headers if `http.allowed_origins` lists it.
    /// `any_host` is set for requests that are served only with valid credentials.
    pub(super) fn check(&self, parts: &Parts, any_host: bool) -> Result<Option<HeaderValue>, ApiError> {
        let authority = self.check_host(parts, any_host)?;
        let site = Site::of(&parts.headers);
        let mut origins = parts.headers.get_all(ORIGIN).iter();
        let Some(origin) = origins.next() else {
            return match site {
                Site::Cross if !is_link(parts) => Err(cross_origin("cross-site")),
                Site::Same | Site::Cross | Site::Other => Ok(None),
            };
        };
        let Ok(text) = origin.to_str() else {
            return Err(cross_origin("unreadable"));
        };
        if origins.next().is_none() {
            let text = text.to_ascii_lowercase();
            if self.allowed_origins.contains(&text) {
                return Ok(Some(origin.clone()));
            }
            // A proxy may rewrite `Host` or add TLS, so the browser's `Sec-Fetch-Site` takes precedence.
            let is_own = match site {
                Site::Same => true,
                Site::Cross => false,
                Site::Other => text == self.own_origin || is_origin_of(&text, authority),
            };
            if is_own {
                return Ok(None);
            }
        }
        Err(cross_origin(text))
    }

    /// Checks and returns the authority of the request, which is empty if the request has none.
    fn check_host<'a>(&self, parts: &'a Parts, any_host: bool) -> Result<&'a str, ApiError> {
        let authority = match parts.uri.authority() {
            // `:authority` in HTTP/2 and the absolute form in HTTP/1 override `Host`.
            Some(authority) => authority.as_str(),
            None => match single_host(&parts.headers)? {
                Some(host) => host,
                // `Host` is optional in HTTP/1.0, and browsers always send it.
                None if parts.version < Version::HTTP_11 => return Ok(""),
                None => return Err(Problem::InvalidRequest("the `Host` header is missing".to_owned()).into()),
            },
        };
        // Legitimate clients send no user information (`@`) in the authority.
        let host = host_of(authority);
        let listener = parts.extensions.get::<LocalListener>();
        // With TLS, the client has verified the name. A browser cannot connect to a Unix socket.
        let is_sure = parts.extensions.get::<OverTls>().is_some() || listener == Some(&LocalListener::Socket);
        // Scrapers and load balancers use any name of the machine, and that listener serves no keys.
        let is_monitoring = || parts.extensions.get::<super::target::OnMetricsListener>().is_some();
        let is_public = self.is_public && listener.is_none();
        let is_accepted = || match self.whitelist_for(parts) {
            Some([]) if is_public => true,
            Some(listed @ [_, ..]) => listed.iter().any(|entry| is_whitelisted(host, entry)),
            Some([]) | None => any_host || self.knows(host, is_public),
        };
        if !authority.contains('@') && (is_sure || is_accepted() || is_monitoring()) {
            return Ok(authority);
        }
        // The message is logged, and must be safe to paste into a shell.
        let plain = |c: char| {
            if c.is_ascii_alphanumeric() || "-._:[]".contains(c) {
                c
            } else {
                '?'
            }
        };
        let shown: String = host.rsplit('@').next().unwrap_or_default().chars().take(80).map(plain).collect();
        let detail = format!(
            "unknown host name `{shown}`: add it to `http.allowed_hosts` (`{ALLOW_HOSTS}[\"{shown}\"]'`), or use an \
             IP address"
        );
        Err(Problem::UnknownHost(detail).into())
    }

    /// Returns the whitelist if the request follows etcd's rule for host names.
    fn whitelist_for(&self, parts: &Parts) -> Option<&[String]> {
        let is_for_etcd = || super::target::resolve(parts).is_ok_and(|target| is_route_of_etcd(target.route));
        self.whitelist.as_deref().filter(|_| is_for_etcd())
    }

    /// Returns the response to a request that [`check`](Self::check) has rejected. etcd has its own status for a host name.
    pub(super) fn reject(&self, parts: &Parts, error: ApiError) -> Reply {
        if !matches!(error.problem, Problem::UnknownHost(_)) || self.whitelist_for(parts).is_none() {
            return Err(error);
        }
        let text = "unknown host name, rejected to prevent DNS rebinding: add it to --host-whitelist (etcd.host_whitelist)\n";
        let plain = HeaderValue::from_static("text/plain; charset=utf-8");
        Ok(respond::with_body(StatusCode::MISDIRECTED_REQUEST, plain, text))
    }

    fn knows(&self, host: &str, is_public: bool) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        if host.parse::<Ipv4Addr>().is_ok() {
            return true;
        }
        let host = host.to_ascii_lowercase();
        let v6 = host.strip_prefix('[').and_then(|inner| inner.strip_suffix(']'));
        host == "localhost"
            || v6.is_some_and(|inner| inner.parse::<Ipv6Addr>().is_ok())
            || self.hosts.iter().any(|known| is_named(&host, known))
            || (is_public && is_private_name(&host))
    }
}

/// Returns whether etcd also has this route.
pub(super) fn is_route_of_etcd(route: Route) -> bool {
    use Route::{Etcd, Health, Livez, LivezCheck, Metrics, Readyz, ReadyzCheck, Version};
    matches!(route, Etcd | Health | Livez | LivezCheck | Metrics | Readyz | ReadyzCheck | Version)
}

/// etcd compares IPv6 addresses without their brackets.
fn is_whitelisted(host: &str, entry: &str) -> bool {
    let bare = |host: &str| host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
    entry == "*" || is_named(&bare(host), &bare(entry.trim_start_matches('*')))
}

/// Returns whether `host` equals `known`. If `known` starts with a dot, its subdomains match.
fn is_named(host: &str, known: &str) -> bool {
    match known.strip_prefix('.') {
        Some(_) => host.len() > known.len() && host.ends_with(known),
        None => !host.is_empty() && host == known,
    }
}

/// Returns whether the host is a single label (a container or a LAN host) or belongs to a reserved domain.
fn is_private_name(host: &str) -> bool {
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_name && (!host.contains('.') || PRIVATE_DOMAINS.iter().any(|domain| is_named(host, domain)))
}

/// The value of `Sec-Fetch-Site`. The browser sets it, and scripts cannot change it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Site {
    /// `same-origin`
    Same,
    /// `cross-site`, or a repeated header.
    Cross,
    /// `none`, `same-site`, or no header.
    Other,
}

impl Site {
    fn of(headers: &HeaderMap) -> Site {
        let mut values = headers.get_all(&SEC_FETCH_SITE).iter().map(HeaderValue::as_bytes);
        match (values.next(), values.next()) {
            (Some(site), None) if site.eq_ignore_ascii_case(b"same-origin") => Site::Same,
            (Some(site), None) if !site.eq_ignore_ascii_case(b"cross-site") => Site::Other,
            (None, _) => Site::Other,
            (Some(_), _) => Site::Cross,
        }
    }
}

/// Returns whether the request is a navigation to one of [`LINKED_PAGES`].
fn is_link(parts: &Parts) -> bool {
    let navigates = parts.headers.get(&SEC_FETCH_MODE).is_some_and(|mode| mode == "navigate");
    navigates && parts.method == Method::GET && LINKED_PAGES.contains(&parts.uri.path())
}

fn single_host(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let mut hosts = headers.get_all(header::HOST).iter();
    let Some(host) = hosts.next() else { return Ok(None) };
    if hosts.next().is_some() {
        return Err(Problem::InvalidRequest("the `Host` header is given twice".to_owned()).into());
    }
    match host.to_str() {
        Ok(host) => Ok(Some(host)),
        Err(_) => Err(Problem::UnknownHost("the `Host` header contains invalid characters".to_owned()).into()),
    }
}

/// Returns the host of `host[:port]`. An IPv6 literal keeps its brackets.
fn host_of(authority: &str) -> &str {
    match authority.rfind(':') {
        Some(colon) if authority[colon + 1..].bytes().all(|byte| byte.is_ascii_digit()) && !authority[colon..].contains(']') => {
            &authority[..colon]
        }
        _ => authority,
    }
}

/// Compares a lower-case origin with an authority, ignoring default ports. `https` matches too, because a proxy may terminate TLS.
fn is_origin_of(origin: &str, authority: &str) -> bool {
    let (of_origin, port) = match (origin.strip_prefix("http://"), origin.strip_prefix("https://")) {
        (Some(rest), _) => (rest, ":80"),
        (None, Some(rest)) => (rest, ":443"),
        (None, None) => return false,
    };
    let plain = |authority: &str| authority.strip_suffix(port).unwrap_or(authority).to_ascii_lowercase();
    !authority.is_empty() && plain(of_origin) == plain(authority)
}

fn cross_origin(origin: &str) -> ApiError {
    let shown: String = origin.chars().take(80).collect();
    let remedy = match origin {
        "null" => "a page from a file has no origin. Serve it over HTTP, and add that origin to `http.allowed_origins`".to_owned(),
        "cross-site" => {
            "it has no `Origin`. Use `fetch` or `<script type=\"module\">`, and add the page's origin to `http.allowed_origins`".to_owned()
        }
        // The message must be safe to paste into a shell.
        _ if shown.contains("://") && shown.chars().all(|c| c.is_ascii_alphanumeric() || ":/.-".contains(c)) => {
            format!("if you trust this page, add the origin to `http.allowed_origins` (`{ALLOW_ORIGINS}{shown}`)")
        }
        _ => "add the origin to `http.allowed_origins`".to_owned(),
    };
    Problem::CrossOrigin(format!("cross-origin request ({shown}) rejected: {remedy}")).into()
}

/// Adds the CORS headers for an allowed origin.
pub(super) fn add_cors(headers: &mut HeaderMap, origin: HeaderValue, method: &Method, allow: &'static str) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    let exposed = "ETag, Link, Retry-After, Metcd-Cluster, Metcd-Member, Metcd-Revision, Metcd-Data-Age, Idempotent-Replayed, Idempotency-Key-Ignored, \
                   traceparent";
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(exposed));
    if method == Method::OPTIONS {
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(allow));
        let allowed = "Accept, Authorization, Content-Type, If-Match, If-None-Match, Idempotency-Key, Last-Event-ID, traceparent";
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(allowed));
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(PREFLIGHT_SECONDS));
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn guard(listen: &str) -> Guard {
        let mut config = Config::default();
        config.listen.client = listen.parse().unwrap();
        config.advertise.client_url = "http://kv.example:3379".to_owned();
        config.advertise.peer_url = "http://peer.example:3380".to_owned();
        config.http.allowed_hosts = vec!["db.example".to_owned(), "*.apps.example".to_owned()];
        config.http.allowed_origins = vec!["https://console.example".to_owned()];
        Guard::new(&config)
    }

    fn check_at(listen: &str, target: &str, headers: &[(&'static str, &'static str)]) -> Result<Option<HeaderValue>, &'static str> {
        let mut request = Request::builder().uri(target);
        for &(name, value) in headers {
            request = request.header(name, value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();
        guard(listen).check(&parts, false).map_err(|error| error.problem.code())
    }

    fn check(headers: &[(&'static str, &'static str)]) -> Result<Option<HeaderValue>, &'static str> {
        check_at("127.0.0.1:3379", "/a", headers)
    }

    #[test]
    fn hosts_are_literals_localhost_and_the_listed_ones() {
        for host in [
            "127.0.0.1:3379",
            "10.1.2.3",
            "[::1]:3379",
            "[fe80::1]",
            "localhost",
            "LocalHost:1",
            "kv.example:3379",
            "KV.example.",
            "peer.example:3379",
            "db.example",
            "one.apps.example",
            "a.b.APPS.example:80",
        ] {
            assert_eq!(check(&[("host", host)]), Ok(None), "{host}");
        }
        for host in [
            "evil.example",
            "localhost.evil.example",
            "kv.example.evil",
            "127.0.0.1.evil.example",
            "apps.example",
            ".apps.example",
            "evilapps.example",
            "[::1",
            "",
            ".",
            "a@127.0.0.1",
            "256.1.1.1",
            "::1",
        ] {
            for listen in ["127.0.0.1:3379", "0.0.0.0:3379"] {
                assert_eq!(check_at(listen, "/a", &[("host", host)]), Err("unknown_host"), "{host} at {listen}");
            }
        }
        assert_eq!(check(&[]), Err("invalid_request"));
        assert_eq!(check(&[("host", "localhost"), ("host", "localhost")]), Err("invalid_request"));
    }

    #[test]
    fn private_names_pass_on_a_non_loopback_listener() {
        for host in [
            "metcd:3379",
            "my_app-1",
            "nas.local",
            "kv.eu.internal:3379",
            "kv.lan",
            "kv.home.arpa",
            "kv.test",
            "metcd.default.svc",
            "metcd-0.metcd.default.svc.cluster.local:3379",
        ] {
            for listen in ["0.0.0.0:3379", "10.1.2.3:3379", "[::]:3379"] {
                assert_eq!(check_at(listen, "/a", &[("host", host)]), Ok(None), "{host} at {listen}");
            }
            for listen in ["127.0.0.1:3379", "127.8.9.1:3379", "[::1]:3379", "[::ffff:127.0.0.1]:3379"] {
                assert_eq!(check_at(listen, "/a", &[("host", host)]), Err("unknown_host"), "{host} at {listen}");
            }
        }
        for host in [
            "local.evil.example",
            "kv.localx",
            "home.arpa",
            "kv.cluster.example",
            "met cd",
            "a/b",
        ] {
            assert_eq!(check_at("0.0.0.0:3379", "/a", &[("host", host)]), Err("unknown_host"), "{host}");
        }
    }

    /// The certificate check already prevents DNS rebinding.
    #[test]
    fn over_tls_every_name_passes_and_other_origins_do_not() {
        let check = |origin: &str| {
            let request = Request::builder().header("host", "db.other.example").header("origin", origin);
            let (parts, ()) = request.extension(OverTls).body(()).unwrap().into_parts();
            guard("127.0.0.1:3379").check(&parts, false).map_err(|error| error.problem.code())
        };
        assert_eq!(check("https://db.other.example"), Ok(None));
        assert_eq!(check("https://evil.example"), Err("cross_origin"));
    }

    #[test]
    fn requests_whose_credentials_are_verified_can_use_any_host() {
        let request = |headers: &[(&str, &str)]| {
            let mut request = Request::builder().uri("/a");
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            request.body(()).unwrap().into_parts().0
        };
        let check = |headers: &[(&str, &str)], any_host| guard("127.0.0.1:3379").check(&request(headers), any_host).is_ok();
        let (host, token) = (("host", "kv.shop.example"), ("authorization", "Bearer x"));
        assert!(check(&[host, token], true));
        assert!(!check(&[host, token], false));
        assert!(!check(&[host, token, ("origin", "http://evil.example")], true));
    }

    #[test]
    fn http_2_authority_overrides_the_host() {
        let (parts, ()) = Request::builder()
            .uri("http://evil.example/a")
            .header("host", "localhost")
            .body(())
            .unwrap()
            .into_parts();
        assert_eq!(
            guard("127.0.0.1:3379").check(&parts, false).unwrap_err().problem.code(),
            "unknown_host"
        );
    }

    #[test]
    fn only_the_same_origin_passes() {
        for origin in ["http://localhost:3379", "http://LOCALHOST:3379", "http://kv.example:3379"] {
            assert_eq!(check(&[("host", "localhost:3379"), ("origin", origin)]), Ok(None), "{origin}");
        }
        for origin in [
            "http://localhost:4000",
            "https://localhost",
            "ws://localhost:3379",
            "http://evil.example",
            "null",
            "http://localhost:33790",
        ] {
            assert_eq!(
                check(&[("host", "localhost:3379"), ("origin", origin)]),
                Err("cross_origin"),
                "{origin}"
            );
        }
        assert_eq!(check(&[("host", "127.0.0.1"), ("origin", "http://127.0.0.1:80")]), Ok(None));
    }

    #[test]
    fn a_page_behind_a_proxy_is_same_origin() {
        // The proxy keeps the name and adds TLS. Old browsers send no `Sec-Fetch-Site`.
        for host in ["kv.example", "kv.example:443"] {
            assert_eq!(check(&[("host", host), ("origin", "https://kv.example")]), Ok(None), "{host}");
        }
        assert_eq!(
            check(&[("host", "kv.example"), ("origin", "https://kv.example:8443")]),
            Err("cross_origin")
        );
        // The proxy rewrites `Host`.
        let page = [("host", "127.0.0.1:3379"), ("origin", "https://shop.example")];
        assert_eq!(check(&page), Err("cross_origin"));
        for (site, expected) in [
            ("same-origin", Ok(None)),
            ("same-site", Err("cross_origin")),
            ("cross-site", Err("cross_origin")),
            ("none", Err("cross_origin")),
        ] {
            assert_eq!(check(&[page[0], page[1], ("sec-fetch-site", site)]), expected, "{site}");
        }
        let same = ("sec-fetch-site", "same-origin");
        assert_eq!(
            check(&[page[0], page[1], same, ("sec-fetch-site", "cross-site")]),
            Err("cross_origin")
        );
        // The host check comes first.
        assert_eq!(
            check(&[("host", "evil.example"), ("origin", "http://evil.example"), same]),
            Err("unknown_host")
        );
    }

    #[test]
    fn cross_site_links_open_only_the_start_page_and_the_web_ui() {
        let host = ("host", "localhost:3379");
        let (cross, link) = (("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate"));
        for (target, expected) in [
            ("/", Ok(None)),
            ("/ui", Ok(None)),
            ("/ui?key=a", Ok(None)),
            ("/a", Err("cross_origin")),
            ("/v1/kv", Err("cross_origin")),
        ] {
            assert_eq!(check_at("127.0.0.1:3379", target, &[host, cross, link]), expected, "{target}");
        }
        assert_eq!(check_at("127.0.0.1:3379", "/", &[host, cross]), Err("cross_origin"));
        let form = [host, cross, link, ("origin", "http://evil.example")];
        assert_eq!(check_at("127.0.0.1:3379", "/", &form), Err("cross_origin"));
    }

    #[test]
    fn cross_site_fetches_are_rejected_unless_listed() {
        let host = ("host", "localhost:3379");
        assert_eq!(check(&[host, ("sec-fetch-site", "cross-site")]), Err("cross_origin"));
        assert_eq!(check(&[host, ("sec-fetch-site", "same-origin")]), Ok(None));
        assert_eq!(check(&[host, ("sec-fetch-site", "none")]), Ok(None));
        assert_eq!(
            check(&[host, ("sec-fetch-site", "cross-site"), ("origin", "http://localhost:3379")]),
            Err("cross_origin")
        );
        let listed = check(&[host, ("sec-fetch-site", "cross-site"), ("origin", "https://console.example")]);
        assert_eq!(listed, Ok(Some(HeaderValue::from_static("https://console.example"))));
    }
}
