//! Fetches the certificate chain of a server, even if it is not trusted.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::Uri;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{self, ClientConfig, DigitallySignedStruct, SignatureScheme};

use super::connect::server_name;
use super::provider;
use super::trust::{Trust, verdict};

/// Returns the server's certificate chain and the verification error under `trust`, if any.
///
/// # Errors
/// Fails if no TLS connection can be established.
pub async fn presented_by(url: &str, trust: &Trust, limit: Duration) -> Result<(Vec<CertificateDer<'static>>, Option<String>), String> {
    let uri: Uri = url.parse().map_err(|error| format!("it is not a URL ({error})"))?;
    let host = uri.host().ok_or("the URL has no host")?;
    let address = format!("{host}:{}", uri.port_u16().unwrap_or(443));
    let name = server_name(host).map_err(|error| error.to_string())?;
    let attempt = async {
        let chain = fetch_chain(&address, name.clone()).await.map_err(describe_error)?;
        let failed = match trust.config() {
            Ok(config) => handshake(config, &address, name).await.err().map(describe_error),
            Err(error) => Some(error.to_string()),
        };
        Ok((chain, failed))
    };
    let response = timeout(limit, attempt).await;
    response.unwrap_or_else(|_elapsed| Err(format!("no response within {} s", limit.as_secs_f64())))
}

fn describe_error(error: io::Error) -> String {
    verdict(&error).map_or_else(|| error.to_string(), |verdict| verdict.to_string())
}

async fn handshake(config: Arc<ClientConfig>, address: &str, name: ServerName<'static>) -> io::Result<()> {
    let tcp = TcpStream::connect(address).await?;
    TlsConnector::from(config).connect(name, tcp).await.map(drop)
}

async fn fetch_chain(address: &str, name: ServerName<'static>) -> io::Result<Vec<CertificateDer<'static>>> {
    let seen = Arc::new(ChainRecorder::default());
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(seen.clone());
    handshake(Arc::new(builder.with_no_client_auth()), address, name).await?;
    let mut chain = seen.0.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(std::mem::take(&mut chain))
}

/// Accepts and records any certificate chain. No data is sent over such a connection.
#[derive(Debug, Default)]
struct ChainRecorder(Mutex<Vec<CertificateDer<'static>>>);

impl ServerCertVerifier for ChainRecorder {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain = std::iter::once(own).chain(others).map(|one| one.clone().into_owned());
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = chain.collect();
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
