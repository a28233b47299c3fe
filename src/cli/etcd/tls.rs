//! Translates etcd's TLS flags, and creates the certificates of `--auto-tls` and `--peer-auto-tls`.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use metcd_setup::config::{Config, GeneratedCertificate, PeersWithoutCa};
use metcd_storage::disk::{self, NewFile};

use super::translate::{Translation, data_dir, path};

impl Translation<'_> {
    /// Validates the versions, which etcd also does without an https URL.
    pub(super) fn tls_versions(&mut self) -> Result<(), String> {
        let [min, max] = ["tls-min-version", "tls-max-version"].map(|flag| {
            let version = self.input.text(flag).map(str::to_uppercase);
            if let Some(other) = version.as_deref().filter(|version| !["TLS1.2", "TLS1.3"].contains(version)) {
                self.errors
                    .push(format!("{}: {other:?} is not TLS1.2 or TLS1.3", self.origin(flag)));
            }
            version
        });
        self.as_etcd.clients_need_tls12 = max.as_deref() == Some("TLS1.2");
        if self.as_etcd.clients_need_tls12 && min.as_deref() == Some("TLS1.3") {
            let (min, max) = (self.origin("tls-min-version"), self.origin("tls-max-version"));
            return Err(format!("{min} is above {max}: remove one of them"));
        }
        Ok(())
    }

    /// `hosts` are the addresses of the listeners.
    pub(super) fn client_tls(&mut self, hosts: Vec<String>) -> Result<(), String> {
        let input = self.input;
        self.attempt(Self::client_protocols);
        if self.generates("client", "", hosts) {
            return Ok(());
        }
        self.require("an https URL for clients or metrics", "--auto-tls", &["cert-file", "key-file"])?;
        self.copy_path("cert-file", "tls.client.cert");
        self.copy_path("key-file", "tls.client.key");
        // etcd requires certificates whenever a CA is set. Their names are users only with --client-cert-auth.
        let has_ca = input.get("trusted-ca-file").is_some();
        if !has_ca && !input.is_true("client-cert-auth") {
            let flags = ["client-crl-file", "client-cert-allowed-cn", "client-cert-allowed-hostname"];
            self.ignore(&flags, "clients need no certificate without --trusted-ca-file");
            return Ok(());
        }
        if !has_ca && !self.has_variable("tls.client.ca") {
            self.as_etcd.clients_use_system_cas = true;
            let text = "accepts the certificates of all CAs of this system: set --trusted-ca-file";
            self.warn("client-cert-auth", text);
        }
        self.copy_path("trusted-ca-file", "tls.client.ca");
        self.copy_path("client-crl-file", "tls.client.crl");
        let cause = if has_ca { "trusted-ca-file" } else { "client-cert-auth" };
        self.set(cause, "tls.client.require_cert", true);
        self.set("client-cert-auth", "tls.client.cert_auth", input.is_true("client-cert-auth"));
        self.allowed_names("client")
    }

    /// Keeps the supported suites. Omitting unsupported suites only makes the policy stricter.
    fn client_protocols(&mut self) -> Result<(), String> {
        const TLS13_PREFIXES: [&str; 2] = ["TLS_AES_", "TLS_CHACHA20_"];
        let listed = self.input.list("cipher-suites");
        let mut suites = metcd_setup::tls::cipher_suites();
        // Go also has the ChaCha20 suites without the suffix.
        suites.retain(|suite| {
            listed
                .iter()
                .any(|name| name == suite || suite.strip_suffix("_SHA256") == Some(name))
        });
        if suites.is_empty() && !listed.is_empty() {
            let supported = metcd_setup::tls::cipher_suites().join(", ");
            let problem = format!("contains no supported cipher suite for TLS 1.2: choose from {supported}");
            if self.as_etcd.clients_need_tls12 {
                return Err(format!("{} {problem}", self.origin("cipher-suites")));
            }
            if listed
                .iter()
                .any(|name| !TLS13_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
            {
                self.warn("cipher-suites", format_args!("{problem}. Clients need TLS 1.3"));
            }
            self.set("cipher-suites", "tls.client.min_version", "tls1.3");
        } else if let Some(version) = self.input.text("tls-min-version").map(str::to_lowercase) {
            // `tls_versions` reports other values.
            if metcd_setup::config::TlsVersion::NAMES.contains(&version.as_str()) {
                self.set("tls-min-version", "tls.client.min_version", version);
            }
        }
        self.set_list("cipher-suites", "tls.client.cipher_suites", suites);
        Ok(())
    }

    /// `hosts` are the addresses of the listeners.
    pub(super) fn peer_tls(&mut self, hosts: Vec<String>) -> Result<(), String> {
        let input = self.input;
        if self.as_etcd.clients_need_tls12 {
            self.note("tls-max-version", "applies only to clients: peers always use TLS 1.3");
        }
        if self.has_variable("tls.peer.secret_file") && input.get("peer-cert-file").is_none() {
            self.ignore(&["peer-auto-tls"], "the peers use METCD__TLS__PEER__SECRET_FILE");
            return Ok(());
        }
        if self.generates("peer", "peer-", hosts) {
            self.as_etcd.peers_without_ca = PeersWithoutCa::Unverified;
            return Ok(());
        }
        self.require("an https URL for peers", "--peer-auto-tls", &["peer-cert-file", "peer-key-file"])?;
        self.copy_path("peer-cert-file", "tls.peer.cert");
        self.copy_path("peer-key-file", "tls.peer.key");
        self.copy_path("peer-trusted-ca-file", "tls.peer.ca");
        self.copy_path("peer-crl-file", "tls.peer.crl");
        if input.get("peer-trusted-ca-file").is_none() && !self.has_variable("tls.peer.ca") {
            if input.is_true("peer-client-cert-auth") {
                let text = "accepts the certificates of all CAs of this system: set --peer-trusted-ca-file";
                self.warn("peer-client-cert-auth", text);
            } else {
                self.as_etcd.peers_without_ca = PeersWithoutCa::ServerOnly;
                let text = "does not authenticate connecting peers, so anyone who can connect can read and change all data: set \
                            --peer-trusted-ca-file";
                self.warn("peer-cert-file", text);
            }
        }
        self.as_etcd.skips_peer_names = input.is_true("peer-skip-client-san-verification");
        self.attempt(|translation| translation.allowed_names("peer"));
        match ["peer-client-cert-file", "peer-client-key-file"].map(|flag| input.text(flag)) {
            [Some(cert), Some(key)] => self.as_etcd.peer_client = Some((path(cert).into(), path(key).into())),
            [None, None] => {}
            [..] => return Err("--peer-client-cert-file and --peer-client-key-file must be set together: set both or neither".to_owned()),
        }
        Ok(())
    }

    /// Selects a self-signed certificate if it is requested and no files are set. As in etcd, it replaces all TLS flags of its side.
    fn generates(&mut self, side: &str, prefix: &str, mut names: Vec<String>) -> bool {
        let (input, flag) = (self.input, format!("{prefix}auto-tls"));
        if !input.is_true(&flag) {
            return false;
        }
        if ["cert-file", "key-file"]
            .iter()
            .any(|file| input.get(&format!("{prefix}{file}")).is_some())
        {
            self.ignore(&[&flag], "certificate files are set");
            return false;
        }
        let years = input.number("self-signed-cert-validity").unwrap_or(1);
        // In etcd's file, 0 selects the default.
        let days = u16::try_from(years.max(1).saturating_mul(365)).unwrap_or(u16::MAX);
        let directory = PathBuf::from(data_dir(input)).join("fixtures").join(side);
        let (cert, key) = (directory.join("cert.pem"), directory.join("key.pem"));
        for (file, name) in [(&cert, "cert"), (&key, "key")] {
            self.set(&flag, &format!("tls.{side}.{name}"), file.display());
        }
        if names.iter().any(|name| name == "127.0.0.1") {
            names.push("localhost".to_owned());
        }
        self.as_etcd.generated.push(GeneratedCertificate { cert, key, names, days });
        let remedy = format!("set --{prefix}cert-file, --{prefix}key-file and --{prefix}trusted-ca-file");
        self.warn(
            &flag,
            format_args!("encrypts connections, but authenticates neither the {side} nor this member: {remedy}"),
        );
        let of_verification = [
            format!("{prefix}trusted-ca-file"),
            format!("{prefix}client-cert-auth"),
            format!("{side}-crl-file"),
            format!("{side}-cert-allowed-cn"),
            format!("{side}-cert-allowed-hostname"),
        ];
        for other in of_verification
            .iter()
            .filter(|other| input.text(other).is_some_and(|value| value != "false"))
        {
            self.warn(other, format_args!("has no effect with --{flag}, as in etcd: {remedy}"));
        }
        true
    }

    fn require(&self, cause: &str, alternative: &str, flags: &[&str]) -> Result<(), String> {
        match flags.iter().find(|flag| self.input.get(flag).is_none()) {
            Some(missing) => Err(format!("{cause} requires --{missing}: set it too, or use {alternative}")),
            None => Ok(()),
        }
    }

    fn copy_path(&mut self, flag: &str, key: &str) {
        if let Some(value) = self.input.text(flag) {
            self.set(flag, key, path(value));
        }
    }

    /// `side` is `client` or `peer`.
    fn allowed_names(&mut self, side: &str) -> Result<(), String> {
        let [by_name, by_host] = ["cn", "hostname"].map(|kind| format!("{side}-cert-allowed-{kind}"));
        let (common_names, hosts) = (self.input.list(&by_name), self.input.list(&by_host));
        if !common_names.is_empty() && !hosts.is_empty() {
            let (one, other) = (self.origin(&by_name), self.origin(&by_host));
            return Err(format!("{one} and {other} exclude each other: remove one of them"));
        }
        let key = format!("tls.{side}.allowed_names");
        self.set_list(&by_name, &key, common_names.iter().map(|name| format!("CN={name}")));
        self.set_list(&by_host, &key, hosts);
        Ok(())
    }
}

/// Creates the missing self-signed certificates. The files of an earlier start, also of etcd, stay in use.
pub(super) fn generate(config: &Config) -> Result<(), String> {
    let missing = config.as_etcd.iter().flat_map(|etcd| &etcd.generated).filter(|one| !one.exists());
    for GeneratedCertificate { cert, key, names, days } in missing {
        let create = || {
            let issued = metcd_setup::tls::self_signed(names, *days).map_err(io::Error::other)?;
            disk::create_dir_durably(disk::parent_of(cert))?;
            // After a crash between the two files, the next start must not find an old certificate with a new key.
            std::fs::remove_file(cert).or_else(|error| if cert.exists() { Err(error) } else { Ok(()) })?;
            write_private(key, &issued.key)?;
            write_private(cert, &issued.cert)
        };
        create().map_err(|error: io::Error| format!("cannot create {}: {error}: check the data directory", cert.display()))?;
    }
    Ok(())
}

fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let options = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).clone();
    let mut file = NewFile::create_as(path, disk::temporary_name(path), &options)?;
    file.write_all(text.as_bytes())?;
    file.finish()
}
