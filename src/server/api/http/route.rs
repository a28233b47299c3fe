//! Declares the routes and maps a request target to a [`Route`].
//!
//! The path is decoded once and matched as bytes. axum's `Router` matches the raw path, so `/h%65alth` and `/members/4/x` would become keys.

use bytes::Bytes;
use metcd_client::v1::percent;

use super::error::{ApiError, Problem};
use super::probes::check::Check;

/// The properties of a route.
#[derive(Clone, Copy, PartialEq)]
enum Class {
    /// Needs credentials and accesses the store. Its responses have `Metcd-Revision`.
    Store,
    /// Needs credentials.
    Private,
    /// Needs credentials except for `GET` and `HEAD`.
    OpenReads,
    /// Needs no credentials.
    Open,
}

/// Returns the part of the `Allow` header for one method.
macro_rules! allowed {
    (GET) => {
        "GET, HEAD, "
    };
    ($method:ident) => {
        concat!(stringify!($method), ", ")
    };
}

/// Declares each route with its path template, its [`Class`] and its methods. `api/router/handlers.rs` has the handlers.
macro_rules! routes {
    ($($(#[$doc:meta])* $name:ident $template:literal $class:ident { $($method:ident),* })*) => {
        /// An endpoint.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(usize)]
        pub(crate) enum Route {
            $($(#[$doc])* $name,)*
        }

        impl Route {
            /// All routes, indexed by discriminant.
            pub(crate) const ALL: [Route; [$($template),*].len()] = [$(Route::$name),*];

            /// Returns the path template used in OpenAPI and metrics.
            pub(crate) fn template(self) -> &'static str {
                match self {
                    $(Route::$name => $template,)*
                }
            }

            /// Returns the `Allow` header. `GET` implies `HEAD`, and all routes support `OPTIONS`.
            pub(crate) fn allow(self) -> &'static str {
                match self {
                    $(Route::$name => concat!($(allowed!($method),)* "OPTIONS"),)*
                }
            }

            /// Returns whether the route supports a method.
            pub(crate) fn allows(self, method: &http::Method) -> bool {
                let method = if method == http::Method::HEAD { &http::Method::GET } else { method };
                match self {
                    $(Route::$name => matches!(*method, $(http::Method::$method |)* http::Method::OPTIONS),)*
                }
            }

            fn class(self) -> Class {
                match self {
                    $(Route::$name => Class::$class,)*
                }
            }
        }
    };
}

routes! {
    ShortKey    "/{key}"                    Store     { GET, PUT, DELETE }
    Key         "/v1/kv/{key}"              Store     { GET, PUT, DELETE }
    Range       "/v1/kv"                    Store     { GET, DELETE }
    Txn         "/v1/txn"                   Store     { POST }
    Watch       "/v1/watch"                 Store     { GET }
    Leases      "/v1/leases"                Store     { GET, POST }
    Lease       "/v1/leases/{id}"           Store     { GET, DELETE }
    KeepAlive   "/v1/leases/{id}/keepalive" Store     { POST }
    Locks       "/v1/locks"                 Store     { GET }
    Lock        "/v1/locks/{name}"          Store     { GET, POST, PUT, DELETE }
    Election    "/v1/elections/{name}"      Store     { GET, POST, PUT, DELETE }
    Compact     "/v1/compact"               Store     { POST }
    Changes     "/v1/changes"               Store     { GET }
    Hash        "/v1/hash"                  Store     { GET }
    Usage       "/v1/usage"                 Store     { GET }
    Quotas      "/v1/quotas"                Store     { GET, PUT, DELETE }
    Top         "/v1/top"                   Private   { GET }
    Snapshot    "/v1/snapshot"              Store     { GET }
    Auth        "/v1/auth"                  OpenReads { GET, PUT }
    Identity    "/v1/auth/me"               Private   { GET }
    Login       "/v1/auth/login"            Open      { POST }
    Check       "/v1/auth/check"            Private   { POST }
    Users       "/v1/auth/users"            Private   { GET }
    User        "/v1/auth/users/{name}"     Private   { GET, PUT, PATCH, DELETE }
    Roles       "/v1/auth/roles"            Private   { GET }
    Role        "/v1/auth/roles/{name}"     Private   { GET, PUT, DELETE }
    Tokens      "/v1/auth/tokens"           Private   { GET, POST }
    Token       "/v1/auth/tokens/{id}"      Private   { DELETE }
    Members     "/members"                  Private   { GET, POST }
    Replace     "/members/replace"          Private   { POST }
    Member      "/members/{id}"             Private   { PATCH, DELETE }
    Promote     "/members/{id}/promote"     Private   { POST }
    Leader      "/leader"                   Private   { GET, POST }
    Root        "/"                         Open      { GET }
    Health      "/health"                   Open      { GET }
    Livez       "/livez"                    Open      { GET }
    LivezCheck  "/livez/{check}"            Open      { GET }
    Readyz      "/readyz"                   Open      { GET }
    ReadyzCheck "/readyz/{check}"           Open      { GET }
    Status      "/status"                   Private   { GET }
    Version     "/version"                  Open      { GET }
    Metrics     "/metrics"                  Private   { GET }
    OpenApi     "/openapi.json"             Open      { GET }
    DebugLog    "/debug/log"                Private   { GET, PUT }
    /// The JSON gateway of the etcd API. `api::router` detects it before [`resolve`].
    Etcd        "/v3/{call}"                Private   { POST }
    Ui          "/ui"                       Open      { GET }
    UiFile      "/ui/{file}"                Open      { GET }
    /// Any other path with a reserved first segment.
    Unknown     "unknown"                   Private   {}
}

impl Route {
    /// Returns whether the route needs no credentials while authentication is enabled.
    pub(crate) fn is_open(self, method: &http::Method) -> bool {
        let reads = method == http::Method::GET || method == http::Method::HEAD;
        self.class() == Class::Open || (self.class() == Class::OpenReads && reads)
    }

    /// Returns whether the route accesses the store. Its responses then have `Metcd-Revision`.
    pub(crate) fn is_data(self) -> bool {
        self.class() == Class::Store
    }
}

/// A route with its path parameter.
#[derive(Debug, PartialEq)]
pub(crate) struct Target {
    pub(crate) route: Route,
    /// The path parameter, or empty. For [`Route::Unknown`], the path without the leading `/`.
    pub(crate) argument: Bytes,
}

impl Target {
    /// Creates a target without a path parameter.
    pub(crate) fn whole(route: Route) -> Target {
        Target {
            route,
            argument: Bytes::new(),
        }
    }
}

/// Finds the target of a raw path.
pub(crate) fn resolve(raw_path: &str) -> Result<Target, ApiError> {
    // `*` is not a path. The target of CONNECT has an empty path.
    let Some(raw) = raw_path.strip_prefix('/').or(raw_path.is_empty().then_some("")) else {
        return Err(Problem::InvalidRequest("the request target must begin with `/`".to_owned()).into());
    };
    let Some(path) = percent::decode(raw.as_bytes()) else {
        return Err(Problem::InvalidKey("invalid percent escape in the path: use `%25` for a percent sign".to_owned()).into());
    };
    const KEY_PATH: &[u8] = b"v1/kv/";
    let path = Bytes::from(path);
    let first = path.split(|&byte| byte == b'/').next().unwrap_or_default();
    let (route, argument) = match first {
        b"" if path.is_empty() => (Route::Root, path),
        // Keys do not pay for the search of the templates.
        b"v1" if path.starts_with(KEY_PATH) => (Route::Key, path.slice(KEY_PATH.len()..)),
        b"v1" | b"v2" | b"v3" | b"members" | b"leader" | b"health" | b"livez" | b"readyz" | b"metrics" | b"status" | b"version" | b"ui"
        | b"openapi.json" | b"debug" | b"favicon.ico" => {
            // A template without a placeholder takes precedence: `/members/replace` is not a member.
            let mut routes = Route::ALL.into_iter();
            let whole = routes
                .clone()
                .find(|route| route.template().as_bytes().strip_prefix(b"/") == Some(&path[..]) && !path.contains(&b'{'));
            let found = whole.map(|route| (route, Bytes::new()));
            let found = found.or_else(|| routes.find_map(|route| Some((route, path.slice_ref(argument_of(route, &path)?)))));
            found.unwrap_or((Route::Unknown, path))
        }
        _ => (Route::ShortKey, path),
    };
    Ok(Target { route, argument })
}

/// If `path` matches the template of a route, returns the value of its placeholder.
fn argument_of(route: Route, path: &[u8]) -> Option<&[u8]> {
    let (before, rest) = route.template().strip_prefix('/')?.split_once('{')?;
    let argument = path
        .strip_prefix(before.as_bytes())?
        .strip_suffix(rest.split_once('}')?.1.as_bytes())?;
    #[expect(clippy::wildcard_enum_match_arm, reason = "other placeholders match one path segment")]
    let is_valid = match route {
        // Resolved before the templates.
        Route::ShortKey | Route::Key | Route::Etcd => false,
        // A name can contain slashes.
        Route::User | Route::Role | Route::Token | Route::Lock | Route::Election => !argument.is_empty(),
        Route::LivezCheck => Check::named(argument) == Some(Check::SerializableRead),
        Route::ReadyzCheck => Check::named(argument).is_some(),
        Route::UiFile => !argument.contains(&b'/'),
        _ => !argument.is_empty() && !argument.contains(&b'/'),
    };
    is_valid.then_some(argument)
}

/// Returns the error for an unsupported method, with the `Allow` list and the correct URL if one exists.
pub(crate) fn reject_method(target: &Target, method: &http::Method, raw_path: &str) -> ApiError {
    let allow = target.route.allow();
    let writes = method == http::Method::PUT || method == http::Method::DELETE;
    let route = target.route;
    if route == Route::Root && writes {
        return Problem::InvalidKey("the key is empty: put it after the first `/` of the path".to_owned()).into();
    }
    if matches!(route, Route::ShortKey | Route::Key) {
        let detail = format!("keys support {allow}, but not {method}");
        return Problem::MethodNotAllowed { allow, detail }.into();
    }
    if writes {
        let key = percent::decode(raw_path.strip_prefix('/').unwrap_or(raw_path).as_bytes()).unwrap_or_default();
        let detail = format!(
            "`{raw_path}` is reserved: use `/v1/kv/{}` for the key with this name",
            percent::encode(&key)
        );
        return Problem::ReservedKey { allow, detail }.into();
    }
    if route == Route::Unknown {
        return unknown(&target.argument).into();
    }
    Problem::MethodNotAllowed {
        allow,
        detail: format!("`{}` supports {allow}", route.template()),
    }
    .into()
}

/// Returns the error for an unknown path (without the leading `/`). Suggests a route that differs by a typo or by `/v1`.
fn unknown(path: &[u8]) -> Problem {
    fn plain(path: &str) -> &str {
        let path = path.trim_matches('/');
        path.strip_prefix("v1/").unwrap_or(path)
    }
    let typed = String::from_utf8_lossy(path);
    let typed = plain(&typed);
    let routes = Route::ALL.into_iter().map(Route::template);
    let whole = routes.filter(|template| template.len() > 1 && template.starts_with('/') && !template.contains('{'));
    let nearest = whole.map(|template| (strsim::osa_distance(typed, plain(template)), template)).min();
    let meant = nearest.filter(|(slips, _)| *slips <= 1 && slips * 3 <= typed.len());
    Problem::UnknownRoute(meant.map(|(_, template)| template))
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn key(path: &str) -> Vec<u8> {
        let target = resolve(path).unwrap();
        assert!(matches!(target.route, Route::ShortKey | Route::Key), "{path}: {target:?}");
        target.argument.to_vec()
    }

    fn route(path: &str) -> Route {
        resolve(path).unwrap().route
    }

    #[test]
    fn a_key_is_everything_after_the_first_slash_decoded_once() {
        let cases: [(&str, &[u8]); 9] = [
            ("/hello", b"hello"),
            ("/a/b/c", b"a/b/c"),
            ("/a%2Fb", b"a/b"),
            ("/a+b", b"a+b"),
            ("//a//b/", b"/a//b/"),
            ("/a/../b/./c", b"a/../b/./c"),
            ("/..", b".."),
            ("/%00", b"\0"),
            ("/%2541", b"%41"),
        ];
        for (path, expected) in cases {
            assert_eq!(key(path), expected, "{path}");
            assert_eq!(key(&format!("/v1/kv{path}")), expected, "full form of {path}");
        }
        assert_eq!(key("/h%C3%A9"), "hé".as_bytes());
        assert_eq!(key("/hé"), "hé".as_bytes());
    }

    #[test]
    fn a_broken_escape_is_an_invalid_key() {
        for path in ["/%", "/a%4", "/v1/kv/%zz", "/members/%"] {
            assert_eq!(resolve(path).unwrap_err().problem.code(), "invalid_key", "{path}");
        }
    }

    #[test]
    fn reserved_first_segments_are_compared_after_decoding() {
        assert_eq!(route("/%76%31/kv"), Route::Range);
        assert_eq!(route("/v1%2Fkv%2Fx"), Route::Key);
        assert_eq!(route("/h%65alth"), Route::Health);
        for reserved in "v1 v2 v3 members leader health livez readyz metrics status version ui openapi.json debug favicon.ico".split(' ') {
            assert_eq!(route(&format!("/{reserved}/zzz/y")), Route::Unknown, "{reserved}");
            assert_ne!(route(&format!("/{reserved}")), Route::ShortKey, "{reserved}");
            assert_eq!(route(&format!("/{reserved}x")), Route::ShortKey, "{reserved}x");
            assert_eq!(route(&format!("/x/{reserved}")), Route::ShortKey, "x/{reserved}");
            assert_eq!(key(&format!("/v1/kv/{reserved}/a")), format!("{reserved}/a").into_bytes());
        }
    }

    #[test]
    fn ids_are_one_segment() {
        let target = resolve("/v1/leases/17/keepalive").unwrap();
        assert_eq!((target.route, &target.argument[..]), (Route::KeepAlive, &b"17"[..]));
        let target = resolve("/members/4").unwrap();
        assert_eq!((target.route, &target.argument[..]), (Route::Member, &b"4"[..]));
        assert_eq!(route("/members/4/promote"), Route::Promote);
        assert_eq!(route("/members/replace"), Route::Replace);
        assert_eq!(&resolve("/members/{id}").unwrap().argument[..], b"{id}");
        for path in [
            "/members/",
            "/members/4/x",
            "/v1/leases/",
            "/v1/leases/1/2",
            "/members//promote",
            "/v1",
            "/v1/",
            "/ui/a/b",
            "/favicon.ico",
        ] {
            assert_eq!(route(path), Route::Unknown, "{path}");
        }
    }

    #[test]
    fn writing_a_reserved_short_form_names_the_url_that_works() {
        let cases = [
            ("/health", "/v1/kv/health"),
            ("/v1/x%20y", "/v1/kv/v1/x%20y"),
            ("/members", "/v1/kv/members"),
            ("/ui/a", "/v1/kv/ui/a"),
        ];
        for (path, works) in cases {
            let error = reject_method(&resolve(path).unwrap(), &Method::PUT, path);
            assert_eq!(error.problem.code(), "reserved_key", "{path}");
            assert!(error.problem.detail().contains(&format!("`{works}`")), "{}", error.problem.detail());
        }
    }

    #[test]
    fn other_methods_are_not_allowed_and_unknown_routes_unknown() {
        let rejection = |path, method| reject_method(&resolve(path).unwrap(), &method, path).problem.code();
        assert_eq!(rejection("/hello", Method::PATCH), "method_not_allowed");
        assert_eq!(rejection("/v1/kv/x", Method::POST), "method_not_allowed");
        assert_eq!(rejection("/health", Method::POST), "method_not_allowed");
        assert_eq!(rejection("/v2/x", Method::GET), "unknown_route");
        assert_eq!(rejection("/", Method::PUT), "invalid_key");
        assert_eq!(rejection("/", Method::POST), "method_not_allowed");
    }

    #[test]
    fn a_similar_route_is_suggested() {
        for (path, meant) in [
            ("v1/members", Some("/members")),
            ("members/", Some("/members")),
            ("v1/lease", Some("/v1/leases")),
            ("v1/kvs", Some("/v1/kv")),
            ("v1/auth/user", Some("/v1/auth/users")),
            ("health/", Some("/health")),
            ("v2/keys/a", None),
            ("v1", None),
            ("v1/", None),
            ("favicon.ico", None),
        ] {
            assert_eq!(unknown(path.as_bytes()), Problem::UnknownRoute(meant), "{path}");
        }
    }

    #[test]
    fn routes_are_indexed_by_discriminant_and_get_implies_head() {
        for (at, route) in Route::ALL.into_iter().enumerate() {
            assert_eq!(route as usize, at);
            assert_eq!(route.allows(&Method::GET), route.allows(&Method::HEAD), "{route:?}");
            assert!(route.allows(&Method::OPTIONS), "{route:?}");
        }
    }
}
