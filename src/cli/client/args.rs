//! Options shared by all client commands, and argument parsers.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read as _;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use metcd_client::member_url::MemberUrl;
use metcd_client::{Client, DEFAULT_ENDPOINT, DEFAULT_TIMEOUT, Range, Trust, spelled_out_as};
use metcd_core::units::{parse_size, read_duration_or_seconds};
use metcd_setup::config::find_home;

use super::{Session, local};
use crate::cli::CliError;
use crate::cli::io::output::{Format, argument, warn};

const ENDPOINTS_VARIABLE: &str = "METCD_ENDPOINTS";
/// There is no flag for the token, because command lines are visible to other users.
const TOKEN_VARIABLE: &str = "METCD_TOKEN";
/// The file is read again if a member rejects its token.
const TOKEN_FILE_VARIABLE: &str = "METCD_TOKEN_FILE";
const CACERT_VARIABLE: &str = "METCD_CACERT";
/// `METCD_KEY` is taken: `metcd watch` passes the changed key in it.
const CERT_VARIABLE: &str = "METCD_CLIENT_CERT";
const KEY_VARIABLE: &str = "METCD_CLIENT_KEY";
/// Likely names for `METCD_ENDPOINTS`, apart from typos.
const MISTAKEN_FOR_ENDPOINTS: [&str; 4] = ["METCD_URL", "METCD_ADDR", "METCD_HOST", "METCD_SERVER"];

/// Help heading of [`ClientArgs`].
pub(crate) const CLIENT_OPTIONS: &str = "Client options";

/// Options of the client commands, accepted before or after the command name.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ClientArgs {
    /// Client URLs of the cluster, tried in order [env: METCD_ENDPOINTS] [default: http://127.0.0.1:3379].
    #[arg(long, global = true, value_name = "URL", value_delimiter = ',', help_heading = CLIENT_OPTIONS)]
    endpoints: Vec<String>,
    /// CA certificate for verifying servers. Makes https the default scheme [env: METCD_CACERT].
    #[arg(long, global = true, overrides_with = "cacert", value_name = "FILE", help_heading = CLIENT_OPTIONS)]
    cacert: Option<PathBuf>,
    /// Client certificate. A token takes precedence. Makes https the default scheme [env: METCD_CLIENT_CERT].
    #[arg(long = "cert", global = true, overrides_with = "client_cert", value_name = "FILE", help_heading = CLIENT_OPTIONS)]
    client_cert: Option<PathBuf>,
    /// Private key of the client certificate [env: METCD_CLIENT_KEY].
    #[arg(long = "key", global = true, overrides_with = "client_key", value_name = "FILE", help_heading = CLIENT_OPTIONS)]
    client_key: Option<PathBuf>,
    /// Connect to the local member as root, with the address, certificate and admin token from its files [default file:
    /// /etc/metcd/metcd.toml].
    #[arg(
        long,
        global = true,
        value_name = "CONFIG",
        num_args = 0..=1,
        require_equals = true,
        conflicts_with = "endpoints",
        help_heading = CLIENT_OPTIONS
    )]
    local: Option<Option<PathBuf>>,
    /// Pinned server certificate, set by `--local`.
    #[arg(skip)]
    certificate: Option<PathBuf>,
    /// Admin token, set by `--local`.
    #[arg(skip)]
    token: Option<String>,
    /// The reason why `--local` found no admin token.
    #[arg(skip)]
    pub(crate) token_error: Option<String>,
    /// The command sends a password.
    #[arg(skip)]
    pub(crate) sends_password: bool,
    /// Output format [default: plain].
    #[arg(
        long,
        short = 'o',
        global = true,
        overrides_with = "output",
        value_enum,
        value_name = "FORMAT",
        help_heading = CLIENT_OPTIONS
    )]
    output: Option<Format>,
    /// Time limit including retries, such as 500ms or 1m. If no endpoint accepts connections, the command fails immediately [default: 5s].
    #[arg(long, global = true, overrides_with = "timeout", value_parser = duration, value_name = "TIME", help_heading = CLIENT_OPTIONS)]
    pub(crate) timeout: Option<Duration>,
    /// Read the local state of the member. Works without a quorum, but the result can be stale.
    #[arg(long, global = true, help_heading = CLIENT_OPTIONS)]
    pub(crate) serializable: bool,
}

pub(crate) fn file_or_variable(flag: Option<&PathBuf>, variable: &str) -> Option<PathBuf> {
    let variable = || std::env::var_os(variable).filter(|path| !path.is_empty());
    // Without a home directory, the error names the unexpanded path.
    let expanded = |path: PathBuf| find_home(&path).unwrap_or(path);
    flag.cloned().or_else(|| variable().map(PathBuf::from).map(expanded))
}

impl ClientArgs {
    /// Validates the options for a command that is not a client command. `has_formats` allows `--output`.
    ///
    /// # Errors
    /// An option of `misleading` is set. The other options cause a warning.
    pub(crate) fn check_elsewhere(&self, has_formats: bool, misleading: &[&str]) -> Result<(), CliError> {
        let given = [
            ("--endpoints", self.has_endpoints()),
            ("--cacert", self.cacert.is_some()),
            ("--cert", self.client_cert.is_some()),
            ("--key", self.client_key.is_some()),
            ("--local", self.local.is_some()),
            ("--output", self.output.is_some() && !has_formats),
            ("--timeout", self.timeout.is_some()),
            ("--serializable", self.serializable),
        ];
        let given: Vec<&str> = given.into_iter().filter_map(|(name, is_given)| is_given.then_some(name)).collect();
        if let Some(name) = given.iter().find(|name| misleading.contains(name)) {
            return Err(CliError::Usage(format!("{name} applies only to client commands: see --help")));
        }
        for name in given {
            warn(&format!("warning: {name} has no effect on this command"));
        }
        Ok(())
    }

    /// Returns whether the command line has `--endpoints`.
    pub(crate) fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Returns whether the command line has `--local`.
    pub(crate) fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Returns a copy with `--local` resolved to an endpoint, a certificate and a token.
    pub(crate) fn located(&self) -> Result<ClientArgs, CliError> {
        let mut args = self.clone();
        if let Some(file) = &self.local {
            let local = local::find(file.as_deref())?;
            args.token_error = local.token.clone().err();
            args.endpoints = vec![local.address.url];
            args.certificate = local.address.certificate;
            args.token = local.token.ok();
        }
        Ok(args)
    }

    /// Replaces a request for credentials with the reason why `--local` has found none.
    pub(crate) fn explain_missing_token(&self, error: CliError) -> CliError {
        match (error, &self.token_error) {
            (CliError::Unauthenticated(_), Some(cause)) => CliError::Unauthenticated(format!("{cause} (unauthenticated)")),
            (error, _) => error,
        }
    }

    /// Returns a copy that connects to `endpoints`, a list with commas.
    pub(crate) fn with_endpoints(&self, endpoints: &str) -> ClientArgs {
        let endpoints = vec![endpoints.to_owned()];
        ClientArgs {
            endpoints,
            local: None,
            ..self.clone()
        }
    }

    /// Returns at least one base URL, without validation. Fails instead of using the default if a misspelled variable has another address.
    pub(crate) fn endpoints(&self) -> Result<Vec<String>, CliError> {
        let typed = if self.endpoints.is_empty() {
            std::env::var(ENDPOINTS_VARIABLE).ok().filter(|text| !text.trim().is_empty())
        } else {
            Some(self.endpoints.join(","))
        };
        Ok(match typed.as_deref().map(|typed| self.spelled_out(typed)) {
            None => {
                let scheme = if self.has_tls_files() { "https" } else { "http" };
                let default = DEFAULT_ENDPOINT.replacen("http", scheme, 1);
                self.check_misspelled_endpoints(&default)?;
                vec![default]
            }
            // An empty list is a mistake and must not select the default endpoint.
            Some(urls) if urls.is_empty() => vec![String::new()],
            Some(urls) => urls,
        })
    }

    fn check_misspelled_endpoints(&self, default: &str) -> Result<(), CliError> {
        let port = MemberUrl::parse(default).ok().and_then(|url| url.port());
        // A wrapper can have the listen address of the local member in `METCD_HOST`.
        let is_here = |url: &MemberUrl| match url.ip() {
            Some(ip) => ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST,
            None => url.is_loopback(),
        };
        let is_default = |url: &String| MemberUrl::parse(url).is_ok_and(|url| is_here(&url) && url.port() == port);
        for (name, value) in std::env::vars_os() {
            let Some(name) = name.to_str() else { continue };
            let is_typo = name.starts_with("METCD_") && (1..=2).contains(&strsim::damerau_levenshtein(name, ENDPOINTS_VARIABLE));
            if !is_typo && !MISTAKEN_FOR_ENDPOINTS.contains(&name) {
                continue;
            }
            // The command would change the keys of another cluster.
            if !self.spelled_out(&value.to_string_lossy()).iter().all(is_default) {
                return Err(CliError::Usage(format!(
                    "{name} is not read, and differs from the default endpoint {default}: rename it to {ENDPOINTS_VARIABLE}, or use --endpoints"
                )));
            }
        }
        Ok(())
    }

    /// Adds missing schemes. Credentials are sent to another machine in plaintext only if the endpoint starts with `http://`.
    fn spelled_out(&self, typed: &str) -> Vec<String> {
        let (plain, secure) = (spelled_out_as("http", typed), spelled_out_as("https", typed));
        let (has_files, has_secret) = (
            self.has_tls_files(),
            self.sends_password || self.constant_token().is_some() || token_file().is_some(),
        );
        let is_here = |url: &str| MemberUrl::parse(url).is_ok_and(|url| url.is_loopback());
        let pairs = plain.into_iter().zip(secure);
        pairs
            .map(|(plain, secure)| {
                if has_files || (has_secret && !is_here(&plain)) {
                    secure
                } else {
                    plain
                }
            })
            .collect()
    }

    fn cacert(&self) -> Option<PathBuf> {
        file_or_variable(self.cacert.as_ref(), CACERT_VARIABLE)
    }

    fn has_tls_files(&self) -> bool {
        self.cacert().is_some() || file_or_variable(self.client_cert.as_ref(), CERT_VARIABLE).is_some()
    }

    /// Returns the TLS settings: the trusted certificates and the client certificate.
    pub(crate) fn trust(&self) -> Result<Trust, CliError> {
        let cert = file_or_variable(self.client_cert.as_ref(), CERT_VARIABLE);
        let (cert, key) = match (cert, file_or_variable(self.client_key.as_ref(), KEY_VARIABLE)) {
            (Some(cert), Some(key)) => (cert, key),
            (None, None) => return self.server_trust(),
            (Some(_), None) => return Err(CliError::usage("--cert requires --key, the file with its private key")),
            (None, Some(_)) => {
                let message = "--key is the private key of a client certificate and requires --cert. A key of the store is an argument";
                return Err(CliError::Usage(message.to_owned()));
            }
        };
        let read = |file: &Path| std::fs::read(file).map_err(|error| CliError::Usage(format!("{}: {error}", file.display())));
        let trust = self.server_trust()?.with_identity(&read(&cert)?, &read(&key)?);
        trust.map_err(|error| CliError::Usage(format!("{} and {}: {error}", cert.display(), key.display())))
    }

    fn server_trust(&self) -> Result<Trust, CliError> {
        let (file, trust): (_, fn(&[u8]) -> _) = match (&self.certificate, self.cacert()) {
            (Some(own), _) => (own.clone(), Trust::exactly),
            (None, Some(authorities)) => (authorities, Trust::only),
            (None, None) => return Ok(Trust::system()),
        };
        let wrong = |why: &dyn std::fmt::Display| CliError::Usage(format!("{}: {why}", file.display()));
        let pem = std::fs::read(&file).map_err(|error| wrong(&error))?;
        trust(&pem).map_err(|error| wrong(&error))
    }

    /// Returns the flags that select the same cluster, for use in a suggested command.
    pub(in crate::cli) fn again(&self) -> String {
        let mut flags = match &self.local {
            Some(Some(file)) => format!(" --local={}", argument(bytes(file))),
            Some(None) => " --local".to_owned(),
            None if self.endpoints.is_empty() => String::new(),
            None => format!(
                " --endpoints {}",
                argument(self.spelled_out(&self.endpoints.join(",")).join(",").as_bytes())
            ),
        };
        for (flag, file) in [("cacert", &self.cacert), ("cert", &self.client_cert), ("key", &self.client_key)] {
            if let Some(file) = file {
                flags += &format!(" --{flag} {}", argument(file.as_os_str().as_bytes()));
            }
        }
        flags
    }

    pub(crate) fn session(&self) -> Result<Session, CliError> {
        let mut client = Client::new(self.endpoints()?)?
            .with_trust(self.trust()?)
            .with_timeout(self.timeout_or_default())
            .with_serializable_reads(self.serializable);
        if let Some(token) = self.constant_token() {
            client = client.with_token(&token)?;
        } else if let Some(file) = token_file() {
            read_token(&file).map_err(CliError::Usage)?;
            client = client.with_token_fn(move || std::future::ready(read_token(&file)));
        }
        Ok(Session {
            client,
            format: self.format(),
            timeout: self.timeout,
            flags: self.again(),
            is_pinned: self.certificate.is_some(),
            is_shell: false,
        })
    }

    /// Returns the current token.
    pub(crate) fn token(&self) -> Option<String> {
        self.constant_token().or_else(|| read_token(&token_file()?).ok())
    }

    /// The admin token of `--local` takes precedence, because `METCD_TOKEN` may have expired.
    fn constant_token(&self) -> Option<String> {
        let given = || std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.trim().is_empty());
        self.token
            .clone()
            .or_else(given)
            .map(|token| metcd_client::text::trim(&token).to_owned())
    }

    /// Returns the time limit of a request, including retries.
    pub(crate) fn timeout_or_default(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// Returns the output format.
    pub(crate) fn format(&self) -> Format {
        self.output.unwrap_or(Format::Plain)
    }
}

/// Parses a positive duration such as `150ms`, `1h30m` or `7d`. The default unit is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    match duration_or_none(text) {
        Ok(duration) if duration.is_zero() => Err("must be greater than zero".to_owned()),
        other => other,
    }
}

/// Like [`duration`], but accepts zero.
pub(crate) fn duration_or_none(text: &str) -> Result<Duration, String> {
    read_duration_or_seconds(text).ok_or_else(|| "expected a duration such as 500ms, 30s, 5m, 1h30m or 7d".to_owned())
}

/// Parses a lease ID in decimal, or in the 16-character hexadecimal format of etcdctl. Both can be negative, as in etcd's API.
pub(crate) fn lease_id(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let is_hexadecimal = digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        && (digits.bytes().any(|byte| byte.is_ascii_alphabetic()) || (text.len() == 16 && digits.starts_with('0')));
    let radix = if is_hexadecimal { 16 } else { 10 };
    let id = match text.starts_with('-') {
        true => i64::from_str_radix(text, radix).map(i64::cast_unsigned),
        false => u64::from_str_radix(text, radix),
    };
    id.map_err(|error| error.to_string())
}

/// Accepts `--prefix P`, `--prefix=P` and `P --prefix`.
#[derive(Debug, Args)]
pub(crate) struct PrefixFlag {
    /// Select all keys with this prefix. '' selects every key.
    #[arg(long, value_name = "PREFIX", num_args = 0..=1)]
    prefix: Option<Option<OsString>>,
}

/// The keys that a command operates on.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Keys<'a> {
    One(&'a OsStr),
    Prefix(&'a OsStr),
}

impl PrefixFlag {
    pub(crate) fn is_given(&self) -> bool {
        self.prefix.is_some()
    }

    /// Returns the range of the positional prefix or of the flag. Defaults to all keys.
    pub(crate) fn or_all(&self, begins: Option<&OsString>) -> Result<Range, CliError> {
        match (begins, self.prefix.as_ref().and_then(Option::as_ref)) {
            (Some(_), Some(_)) => Err(CliError::usage("the prefix is specified twice: see --help")),
            (begins, flag) => Ok(prefix(begins.or(flag))),
        }
    }

    /// Returns the key or the prefix. If the flag has no value, the positional argument is the prefix.
    pub(crate) fn or_key<'a>(&'a self, key: Option<&'a OsString>) -> Result<Keys<'a>, CliError> {
        match (key, &self.prefix) {
            (Some(key), None) => Ok(Keys::One(key)),
            (Some(prefix), Some(None)) | (None, Some(Some(prefix))) => Ok(Keys::Prefix(prefix)),
            (None, None) => Err(CliError::usage("specify a key or --prefix PREFIX: see --help")),
            (None, Some(None)) => Err(CliError::usage("missing prefix: use --prefix PREFIX, or --prefix '' for every key")),
            (Some(_), Some(Some(_))) => Err(CliError::usage("specify either a key or a prefix: see --help")),
        }
    }
}

/// Parses a size in bytes, such as `512`, `64KiB` or `1M`.
pub(crate) fn size(text: &str) -> Result<u32, String> {
    let bytes = parse_size(text)?;
    u32::try_from(bytes).map_err(|_| "must be less than 4 GiB".to_owned())
}

/// Returns the raw bytes of an argument, which need not be UTF-8.
pub(crate) fn bytes(argument: &(impl AsRef<OsStr> + ?Sized)) -> &[u8] {
    argument.as_ref().as_bytes()
}

/// Returns the bytes of a key argument. Rejects the empty key.
pub(crate) fn key(argument: &(impl AsRef<OsStr> + ?Sized)) -> Result<&[u8], CliError> {
    match bytes(argument) {
        b"" => Err(CliError::usage("the key must not be empty")),
        key => Ok(key),
    }
}

/// Rejects a prefix such as `app`, which also selects `app2/`.
pub(crate) fn check_prefix(prefix: &[u8]) -> Result<(), CliError> {
    if String::from_utf8_lossy(prefix).ends_with(char::is_alphanumeric) {
        let (typed, meant) = (argument(prefix), prefix_flag(&[prefix, b"/"].concat()));
        return Err(CliError::Usage(format!(
            "the prefix {typed} includes its neighbors: end it with a separator, as in {meant}"
        )));
    }
    Ok(())
}

/// Returns the range of a prefix. Defaults to all keys.
pub(crate) fn prefix(argument: Option<&(impl AsRef<OsStr> + ?Sized)>) -> Range {
    Range::Prefix(argument.map(|prefix| bytes(prefix).to_vec()).unwrap_or_default())
}

/// Returns a hint if a key or prefix ends with `*`, which is a wildcard in other tools.
pub(crate) fn wildcard_hint(key: &[u8]) -> Option<String> {
    let stars = key.iter().rev().take_while(|byte| **byte == b'*').count();
    let flag = prefix_flag(key.get(..key.len() - stars).filter(|_| stars > 0)?);
    Some(format!("* is not a wildcard: to select all keys with this prefix, use {flag}"))
}

/// Returns `--prefix PREFIX` for a suggested command.
pub(crate) fn prefix_flag(prefix: &[u8]) -> String {
    let separator = if prefix.starts_with(b"-") { '=' } else { ' ' };
    format!("--prefix{separator}{}", argument(prefix))
}

/// Prints [`wildcard_hint`] as a warning.
pub(crate) fn warn_of_wildcard(key: &[u8]) {
    if let Some(hint) = wildcard_hint(key) {
        warn(&format!("warning: {hint}"));
    }
}

/// Warns if a prefix that ends with `*` matched no keys.
pub(crate) fn warn_of_unmatched_wildcard(range: &Range, count: u64) {
    if let (Range::Prefix(prefix), 0) = (range, count) {
        warn_of_wildcard(prefix);
    }
}

/// Reads a file, or standard input for `-`. Stops after `max_bytes`, the upper bound of the server's `setting`.
pub(crate) fn read_input(file: &Path, setting: &str, max_bytes: u64) -> Result<Vec<u8>, CliError> {
    let mut content = Vec::new();
    let (name, read) = if file == Path::new("-") {
        let read = std::io::stdin().lock().take(max_bytes + 1).read_to_end(&mut content);
        ("standard input".to_owned(), read)
    } else {
        let read = File::open(file).and_then(|file| file.take(max_bytes + 1).read_to_end(&mut content));
        (file.display().to_string(), read)
    };
    match read.map_err(|error| CliError::Failed(format!("cannot read {name}: {error}")))? as u64 > max_bytes {
        true => Err(CliError::Failed(format!(
            "{name} is too large: it exceeds {}, the highest possible value of {setting}. Split the data",
            crate::cli::io::output::size(max_bytes)
        ))),
        false => Ok(content),
    }
}

fn token_file() -> Option<PathBuf> {
    std::env::var_os(TOKEN_FILE_VARIABLE)
        .filter(|file| !file.is_empty())
        .map(PathBuf::from)
}

fn read_token(file: &Path) -> Result<String, String> {
    match metcd_client::text::read_file(file) {
        Ok(token) => Ok(metcd_client::text::trim(&token).to_owned()),
        Err(error) => Err(format!("cannot read {} ({TOKEN_FILE_VARIABLE}): {error}", file.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_endpoints_default_to_https_with_a_token() {
        let args = |token: Option<&str>| ClientArgs {
            token: token.map(str::to_owned),
            ..ClientArgs::default()
        };
        let typed = "db:1,http://db:2,localhost:3,127.0.0.1:4,[::1]:5";
        let spelled_out = |token| args(token).spelled_out(typed).join(",");
        let here = "http://localhost:3,http://127.0.0.1:4,http://[::1]:5";
        assert_eq!(spelled_out(Some("mct_1_x")), format!("https://db:1,http://db:2,{here}"));
        assert_eq!(spelled_out(None), format!("http://db:1,http://db:2,{here}"));
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(duration("150ms"), Ok(Duration::from_millis(150)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("30"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("1d"), Ok(Duration::from_secs(86_400)));
        for bad in ["", "s", "-1s", "1w", "0s", "1e9h", "1..2s", "1h30", "99999999999999999999h"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        assert_eq!(duration_or_none("0s"), Ok(Duration::ZERO));
        assert_eq!((size("512"), size("64KiB"), size("1M")), (Ok(512), Ok(64 << 10), Ok(1 << 20)));
        assert!(size("5GiB").is_err() && size("-1").is_err());
    }

    #[test]
    fn lease_id_is_decimal_or_etcdctl_hexadecimal() {
        for (typed, meant) in [
            ("10", 10),
            ("0000000000000010", 16),
            ("694d8f1c2b3a4d5e", 0x694d_8f1c_2b3a_4d5e),
            ("00000000000000FF", 255),
            ("1f", 31),
            ("7587891234567890", 7_587_891_234_567_890),
            ("7587891234567890123", 7_587_891_234_567_890_123),
            ("010", 10),
            ("-1", u64::MAX),
            ("-000000000000010", u64::MAX - 15),
            ("-1f", u64::MAX - 30),
            ("-9223372036854775808", 1 << 63),
        ] {
            assert_eq!(lease_id(typed), Ok(meant), "{typed}");
        }
        for bad in ["", "x", "-", "--1", "-9223372036854775809", "0x10", "1 0", "10000000000000000f"] {
            assert!(lease_id(bad).is_err(), "{bad}");
        }
    }
}
