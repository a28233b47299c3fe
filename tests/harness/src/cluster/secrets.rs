//! Certificates and credentials for a cluster with TLS and authentication.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use metcd_client::tls::provider;
use reqwest::header::{AUTHORIZATION, HeaderMap};
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::{program, succeeds};

/// The files of `metcd cert new`.
pub struct Secrets(PathBuf);

/// The trust roots and the token of a client.
#[derive(Clone)]
pub struct Credentials {
    tls: ClientConfig,
    ca: PathBuf,
    pub token: String,
}

impl Secrets {
    /// Creates the files in `dir`.
    pub fn create(dir: &Path, metcd: &OsStr) -> Secrets {
        let dir = dir.join("secure");
        succeeds(program(metcd).args(["cert", "new"]).arg(&dir).args(["--member", "1=127.0.0.1"]));
        Secrets(dir)
    }

    /// Returns the credentials of the administrator.
    pub fn root(&self) -> Credentials {
        let dir = &self.0;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join("ca.pem")).unwrap()).unwrap();
        let tls = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        let tls = tls.with_root_certificates(roots).with_no_client_auth();
        let token = std::fs::read_to_string(dir.join("root.token")).unwrap().trim().to_owned();
        let ca = dir.join("ca.pem");
        Credentials { tls, ca, token }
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

    pub fn peer_secret(&self) -> PathBuf {
        self.0.join("member1/peer.secret")
    }
}

impl Credentials {
    /// Returns the variables for the command line.
    pub fn environment(&self) -> [(&'static str, OsString); 2] {
        [("METCD_CACERT", self.ca.clone().into()), ("METCD_TOKEN", self.token.clone().into())]
    }

    pub fn add_to(&self, client: reqwest::ClientBuilder) -> reqwest::ClientBuilder {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Bearer {}", self.token).parse().unwrap())]);
        client.tls_backend_preconfigured(self.tls.clone()).default_headers(headers)
    }
}
