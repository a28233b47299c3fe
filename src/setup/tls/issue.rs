//! Creates a private CA and issues certificates and revocation lists.

use rand::RngExt as _;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use time::Duration;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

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
    /// The certificate to revoke is malformed or belongs to another CA.
    #[error("the file contains no certificate of this CA")]
    Foreign,
    /// The existing revocation list is malformed or belongs to another CA.
    #[error("the existing revocation list is corrupted or belongs to another CA")]
    RevocationList,
}

/// A certificate and its key, both as PEM.
pub struct Issued {
    pub cert: String,
    pub key: String,
}

/// A CA with its signing key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The subject of the CA certificate, as text.
    subject: String,
}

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
        Ok((Authority::load(&files)?, files))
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
        Ok(Authority {
            issuer: Issuer::from_ca_cert_der(certificate, key)?,
            subject: parsed.subject().to_string(),
        })
    }

    /// Issues a server certificate for the given host names and IP addresses. The first name is the common name.
    ///
    /// # Errors
    /// Fails if a name is invalid.
    pub fn sign_server(&self, names: &[String], days: u16) -> Result<Issued, IssueError> {
        self.sign(first(names), names, vec![ExtendedKeyUsagePurpose::ServerAuth], days)
    }

    /// Like [`sign_server`](Self::sign_server), for a peer, which is both a server and a client.
    ///
    /// # Errors
    /// Fails if a name is invalid.
    pub fn sign_peer(&self, names: &[String], days: u16) -> Result<Issued, IssueError> {
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(first(names), names, usages, days)
    }

    /// Issues a client certificate with the user name as its common name.
    ///
    /// # Errors
    /// Fails if the system random number generator is unavailable.
    pub fn sign_client(&self, user: &str, days: u16) -> Result<Issued, IssueError> {
        self.sign(user, &[], vec![ExtendedKeyUsagePurpose::ClientAuth], days)
    }

    fn sign(&self, common_name: &str, names: &[String], usages: Vec<ExtendedKeyUsagePurpose>, days: u16) -> Result<Issued, IssueError> {
        let mut params = valid_for(common_name, days.into());
        params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        let key = new_key()?;
        Ok(issued(&params.signed_by(&key, &self.issuer)?, &key))
    }

    /// Returns a revocation list (PEM) with the entries of `list` and the first certificate in `certificate`.
    ///
    /// # Errors
    /// Fails if the list or the certificate is malformed or belongs to another CA.
    pub fn revoke(&self, list: Option<&[u8]>, certificate: &[u8]) -> Result<String, IssueError> {
        let chain = pem::leading_certificates(certificate);
        let parsed = chain.first().and_then(|leaf| parse_x509_certificate(leaf).ok());
        let (_, parsed) = parsed
            .filter(|(_, parsed)| parsed.issuer().to_string() == self.subject)
            .ok_or(IssueError::Foreign)?;
        let mut entries = match list {
            Some(list) => self.entries_of(list).ok_or(IssueError::RevocationList)?,
            None => Vec::new(),
        };
        let entry = revocation(parsed.raw_serial(), now());
        if entries.iter().all(|known| known.serial_number != entry.serial_number) {
            entries.push(entry);
        }
        let list = CertificateRevocationListParams {
            this_update: now() - BACKDATED,
            next_update: now() + Duration::days(CA_DAYS),
            // Entries are never removed, so their count increases with each list.
            crl_number: SerialNumber::from(entries.len() as u64),
            issuing_distribution_point: None,
            revoked_certs: entries,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }

    fn entries_of(&self, list: &[u8]) -> Option<Vec<RevokedCertParams>> {
        let [list] = <[_; 1]>::try_from(pem::revocation_lists(list).ok()?).ok()?;
        let (_, list) = parse_x509_crl(&list).ok()?;
        let entries = list.iter_revoked_certificates();
        let entries = entries.map(|entry| revocation(entry.raw_serial(), entry.revocation_date.to_datetime()));
        (list.issuer().to_string() == self.subject).then(|| entries.collect())
    }
}

/// Issues a self-signed server certificate.
///
/// # Errors
/// Fails if a name is invalid.
pub fn self_signed(names: &[String], days: u16) -> Result<Issued, IssueError> {
    let mut params = valid_for("etcd", days.into());
    params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = new_key()?;
    Ok(issued(&params.self_signed(&key)?, &key))
}

fn first(names: &[String]) -> &str {
    names.first().map_or("metcd", String::as_str)
}

fn revocation(serial: &[u8], revocation_time: time::OffsetDateTime) -> RevokedCertParams {
    RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial),
        revocation_time,
        reason_code: None,
        invalidity_date: None,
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
