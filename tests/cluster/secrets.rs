//! Certificates and credentials for a cluster with TLS and authentication. No other cluster runs beside such a cluster.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metcd::tls::{PeerKeys, provider};
use parking_lot::RwLock;
use reqwest::header::{AUTHORIZATION, HeaderMap};
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::program::program;

/// The files of `metcd cert new`.
pub struct Secrets(PathBuf);

impl Drop for Secrets {
    /// A later cluster with authentication would reject the token, also on routes that it serves anonymously.
    fn drop(&mut self) {
        *ACCESS.write() = None;
    }
}

/// Trust roots and token of a client.
#[derive(Clone)]
struct Access {
    tls: ClientConfig,
    ca: PathBuf,
    token: String,
}

static ACCESS: RwLock<Option<Access>> = RwLock::new(None);

impl Secrets {
    /// Creates the files in `dir`. Clients created afterwards trust the CA and authenticate as root.
    pub fn create(dir: &Path, metcd: &OsStr) -> Secrets {
        let dir = dir.join("secure");
        let made = program(metcd)
            .args(["cert", "new"])
            .arg(&dir)
            .args(["--member", "1=127.0.0.1"])
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join("ca.pem")).unwrap()).unwrap();
        let tls = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        let tls = tls.with_root_certificates(roots).with_no_client_auth();
        let token = std::fs::read_to_string(dir.join("root.token")).unwrap().trim().to_owned();
        let ca = dir.join("ca.pem");
        *ACCESS.write() = Some(Access { tls, ca, token });
        Secrets(dir)
    }

    /// Returns the settings for an initial or joining member.
    pub fn settings(&self) -> Vec<String> {
        let file = |key: &str, name: &str| format!("{key}={}", self.0.join(name).display());
        vec![
            file("tls.client.cert", "member1/cert.pem"),
            file("tls.client.key", "member1/key.pem"),
            file("tls.peer.secret_file", "member1/peer.secret"),
            file("auth.root_token_file", "member1/root.token"),
            file("cluster.join_ca", "ca.pem"),
            file("cluster.join_token_file", "root.token"),
        ]
    }

    /// Returns the peer keys, with which a proxy can terminate peer TLS.
    pub fn keys(&self) -> Arc<PeerKeys> {
        PeerKeys::open(&self.0.join("member1/peer.secret")).unwrap()
    }
}

/// Sets the token for clients that are created afterwards.
pub fn sign_in(token: &str) {
    token.clone_into(&mut ACCESS.write().as_mut().unwrap().token);
}

/// Returns the variables with the CA and the token for the command line, if a secured cluster exists.
pub fn environment() -> Vec<(&'static str, OsString)> {
    let variables = |Access { ca, token, .. }| vec![("METCD_CACERT", ca.into()), ("METCD_TOKEN", token.into())];
    ACCESS.read().clone().map(variables).unwrap_or_default()
}

/// Adds the CA and the token to a client, if a secured cluster exists.
pub fn trusting(client: reqwest::ClientBuilder) -> reqwest::ClientBuilder {
    let Some(Access { tls, token, .. }) = ACCESS.read().clone() else {
        return client.tls_backend_preconfigured(metcd::tls::no_server_config());
    };
    let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Bearer {token}").parse().unwrap())]);
    client.tls_backend_preconfigured(tls).default_headers(headers)
}
