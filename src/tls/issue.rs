//! Creates a private CA and issues server certificates.

use rand::RngExt as _;
use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use time::Duration;
use x509_parser::parse_x509_certificate;

use super::time::now;
use super::{KeyError, pem};

/// Default validity of a server certificate. Apple clients reject a validity above 825 days.
pub const SERVER_DAYS: u16 = 730;
const CA_DAYS: i64 = 3_650;
/// Allowance for clock skew.
const BACKDATED: Duration = Duration::days(1);

/// Error issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// Parsing, key generation or signing failed.
    #[error("{0}")]
    Crypto(#[from] rcgen::Error),
    /// The key of the CA is missing or encrypted.
    #[error("the file {0}")]
    Key(#[from] KeyError),
    /// Certificates signed with this key would not verify.
    #[error("the key does not match the CA certificate: use the key that was created with it")]
    Mismatch,
}

/// A certificate and its key, both as PEM.
pub struct Issued {
    /// The certificate.
    pub cert: String,
    /// The private key.
    pub key: String,
}

/// A CA with its signing key.
pub struct Authority(Issuer<'static, KeyPair>);

impl Authority {
    /// Creates a CA and returns it with its certificate and key.
    ///
    /// # Errors
    /// Fails if the system random number generator is unavailable.
    pub fn create() -> Result<(Authority, Issued), IssueError> {
        // A random suffix keeps clients from confusing two CAs.
        let name = format!("metcd CA {:08x}", rand::rng().random::<u32>());
        let mut params = valid_for(&name, CA_DAYS);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = new_key()?;
        let files = issued(&params.self_signed(&key)?, &key);
        Ok((Authority(Issuer::new(params, key)), files))
    }

    /// Loads a CA.
    ///
    /// # Errors
    /// Fails if the certificate or key cannot be parsed.
    pub fn load(files: &Issued) -> Result<Authority, IssueError> {
        let key = KeyPair::try_from(&pem::private_key(files.key.as_bytes())?)?;
        let certificates = pem::leading_certificates(files.cert.as_bytes());
        let certificate = certificates.first().ok_or(rcgen::Error::CouldNotParseCertificate)?;
        let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
        if *parsed.public_key().subject_public_key.data != *key.public_key_raw() {
            return Err(IssueError::Mismatch);
        }
        Ok(Authority(Issuer::from_ca_cert_der(certificate, key)?))
    }

    /// Issues a server certificate for the given host names and IP addresses. The first name is the common name.
    ///
    /// # Errors
    /// Fails if a name is invalid.
    pub fn sign_server(&self, names: &[String], days: u16) -> Result<Issued, IssueError> {
        let mut params = valid_for(names.first().map_or("metcd", String::as_str), days.into());
        params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = new_key()?;
        Ok(issued(&params.signed_by(&key, &self.0)?, &key))
    }
}

/// The default curve of rcgen is P-384, which makes TLS handshakes more expensive.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn valid_for(name: &str, days: i64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now() - BACKDATED;
    params.not_after = now() + Duration::days(days);
    params
}

fn issued(certificate: &Certificate, key: &KeyPair) -> Issued {
    Issued {
        cert: certificate.pem(),
        key: key.serialize_pem(),
    }
}
