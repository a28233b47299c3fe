//! Handshakes between the trust of the client and the certificates that the server issues.

use std::sync::Arc;

use metcd_client::Trust;
use tokio::io::duplex;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{self, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::trust::verdict;
use super::{Authority, Issued, TrustError, provider};

/// Runs a handshake for host `name` and returns the client's verification result.
async fn judge(trust: &Trust, server: &Issued, name: &'static str) -> Result<(), TrustError> {
    let chain = vec![CertificateDer::from_pem_slice(server.cert.as_bytes()).unwrap()];
    let key = rustls::pki_types::PrivateKeyDer::from_pem_slice(server.key.as_bytes()).unwrap();
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap();
    let config = builder.with_no_client_auth().with_single_cert(chain, key).unwrap();
    let (one, other) = duplex(1 << 16);
    let connector = TlsConnector::from(trust.config().unwrap());
    let dial = connector.connect(ServerName::try_from(name).unwrap(), one);
    let (_, dialled) = tokio::join!(TlsAcceptor::from(Arc::new(config)).accept(other), dial);
    dialled
        .map(drop)
        .map_err(|error| verdict(&error).unwrap_or_else(|| panic!("{error}")))
}

#[tokio::test]
async fn issuer_and_host_name_are_verified() {
    let (authority, ca) = Authority::create().unwrap();
    let server = authority.sign_server(&["kv.example".to_owned()], 7).unwrap();
    let trust = Trust::only(ca.cert.as_bytes()).unwrap();
    assert_eq!(judge(&trust, &server, "kv.example").await, Ok(()));
    let other = judge(&trust, &server, "other.example").await;
    assert!(
        matches!(&other, Err(TrustError::Refused(why)) if why.contains("other.example")),
        "{other:?}"
    );
    let (_, stranger) = Authority::create().unwrap();
    let trust = Trust::only(stranger.cert.as_bytes()).unwrap();
    assert_eq!(judge(&trust, &server, "kv.example").await, Err(TrustError::UnknownIssuer));
    // A pinned certificate is valid for any name.
    assert_eq!(
        judge(&Trust::exactly(server.cert.as_bytes()).unwrap(), &server, "other.example").await,
        Ok(())
    );
    assert!(
        judge(&Trust::exactly(ca.cert.as_bytes()).unwrap(), &server, "kv.example")
            .await
            .is_err()
    );
    assert_eq!(Trust::only(server.key.as_bytes()).unwrap_err(), TrustError::NoCertificate);
}

/// `openssl req -x509` sets the CA flag on self-signed certificates.
#[tokio::test]
async fn self_signed_certificate_is_its_own_ca() {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["kv.example".to_owned()]).unwrap();
    for is_ca in [rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained), rcgen::IsCa::NoCa] {
        params.is_ca = is_ca;
        let server = Issued {
            cert: params.self_signed(&key).unwrap().pem(),
            key: key.serialize_pem(),
        };
        let trust = Trust::only(server.cert.as_bytes()).unwrap();
        assert_eq!(judge(&trust, &server, "kv.example").await, Ok(()));
        assert!(judge(&trust, &server, "other.example").await.is_err());
    }
}
