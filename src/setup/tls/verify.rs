//! Verification of the certificates that clients and peers present: CA, revocation list and allowed names.

use std::net::IpAddr;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::anchors::{Anchors, Usage, parse};
use super::revocation::Revoked;
use super::{Policy, chain, provider, trust, verify_signatures};

/// Prefix of an allowed name that refers to the common name.
const COMMON_NAME: &str = "CN=";

#[derive(Debug, thiserror::Error)]
#[error("the certificate has none of the names in allowed_names")]
struct NameNotAllowed;

/// Accepts certificates that a CA has signed or that are in the CA file, if they are not revoked and have an allowed name.
#[derive(Debug)]
pub struct CaVerifier {
    anchors: Anchors,
    hints: Vec<DistinguishedName>,
    revoked: Revoked,
    /// The certificates of the CA file that are not among the anchors, because of a revocation.
    distrusted: Vec<CertificateDer<'static>>,
    /// All names are allowed if the list is empty.
    allowed_names: Vec<String>,
    is_required: bool,
}

impl CaVerifier {
    /// Returns `None` if `authorities` contains an unusable certificate.
    pub(super) fn new(mut authorities: Vec<CertificateDer<'static>>, revoked: Revoked, policy: &Policy) -> Option<CaVerifier> {
        let distrusted = revoked.distrusted(&authorities);
        authorities.retain(|authority| !distrusted.contains(authority));
        let anchors = Anchors::new(authorities).ok()?;
        Some(CaVerifier {
            // The names of the system's CAs would fill the handshake.
            hints: if policy.uses_system_cas { Vec::new() } else { anchors.hints() },
            anchors,
            revoked,
            distrusted,
            allowed_names: policy.allowed_names.clone(),
            is_required: policy.require_cert,
        })
    }

    /// Verifies the certificate of a peer that this member has connected to.
    pub(super) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        trust::verify_server(&self.anchors, leaf, intermediates, name, now).map_err(|error| self.explain(error, leaf))?;
        self.check_lists(leaf, intermediates)
    }

    /// Reports a revocation if the issuer is unknown only because of it.
    fn explain(&self, error: Error, leaf: &CertificateDer<'_>) -> Error {
        let Ok(leaf) = parse(leaf) else { return error };
        let mut distrusted = self.distrusted.iter().filter_map(|one| parse(one).ok());
        if error == CertificateError::UnknownIssuer.into() && distrusted.any(|one| one.subject() == leaf.issuer()) {
            return CertificateError::Revoked.into();
        }
        error
    }

    fn check_lists(&self, leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        for certificate in std::iter::once(leaf).chain(intermediates) {
            if self.revoked.contains(&parse(certificate)?) {
                return Err(CertificateError::Revoked.into());
            }
        }
        if self.allowed_names.is_empty() || self.allowed_names.iter().any(|name| has_name(leaf, name)) {
            return Ok(());
        }
        Err(CertificateError::Other(OtherError(Arc::new(NameNotAllowed))).into())
    }
}

/// Returns the common name. As in etcd, the last one counts: Active Directory writes `CN=Users, CN=alice`.
fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let name = certificate.subject().iter_common_name().last()?;
    name.as_str().ok().filter(|name| !name.is_empty()).map(str::to_owned)
}

/// Matches an entry of `allowed_names`: `CN=name`, `*.domain`, a host name or an IP address.
fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Ok(parsed) = parse(certificate) else { return false };
    if let Some(expected) = name.strip_prefix(COMMON_NAME) {
        return common_name(&parsed).as_deref() == Some(expected);
    }
    let Some(domain) = name.strip_prefix('*') else {
        return chain::has_host(certificate, name);
    };
    let alternatives = parsed.subject_alternative_name().ok().flatten();
    let mut names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    names.any(|name| matches!(name, GeneralName::DNSName(host) if host.to_ascii_lowercase().ends_with(domain)))
}

impl ClientCertVerifier for CaVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.anchors.verify(leaf, intermediates, Usage::Client, now);
        verified.map_err(|error| self.explain(error, leaf))?;
        self.check_lists(leaf, intermediates).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!(allow_tls12: true);
}

/// The certificate chain that the client of a connection presented in the handshake.
#[derive(Debug)]
pub struct ClientCertificate {
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    /// The common name of the subject.
    pub common_name: Option<String>,
    /// Expiry time as a Unix timestamp.
    pub expires: i64,
    /// The listener accepts separate client certificates of peers.
    pub can_be_separate: bool,
}

impl ClientCertificate {
    /// Returns `None` for an empty or malformed chain.
    pub fn of(chain: &[CertificateDer<'static>]) -> Option<ClientCertificate> {
        let (leaf, intermediates) = chain.split_first()?;
        let parsed = parse(leaf).ok()?;
        Some(ClientCertificate {
            leaf: leaf.clone(),
            intermediates: intermediates.to_vec(),
            common_name: common_name(&parsed),
            expires: parsed.validity().not_after.timestamp(),
            can_be_separate: false,
        })
    }

    /// Verifies the chain again at the current time.
    ///
    /// # Errors
    /// The certificate has expired, was revoked or is not trusted anymore.
    pub fn verify(&self, verifier: &dyn ClientCertVerifier) -> Result<(), Error> {
        verifier
            .verify_client_cert(&self.leaf, &self.intermediates, UnixTime::now())
            .map(drop)
    }

    /// Returns whether the holder can act as the peer at `host`. The peer secret is valid for all hosts.
    pub fn identifies_peer(&self, host: &str) -> bool {
        self.common_name.as_deref() == Some(super::trust::PEER_NAME) || chain::has_host(&self.leaf, host)
    }

    /// Returns whether a holder that connects from `address` can act as any peer. As in etcd, a separate client certificate needs either
    /// that address or no names at all.
    pub fn identifies_any_peer(&self, address: IpAddr) -> bool {
        let has_no_names = || parse(&self.leaf).is_ok_and(|parsed| super::describe::names(&parsed).is_empty());
        self.can_be_separate && (has_no_names() || chain::has_host(&self.leaf, &address.to_canonical().to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Authority, Issued, RevocationError, pem};
    use super::*;

    fn chain(issued: &Issued) -> ClientCertificate {
        ClientCertificate::of(&pem::leading_certificates(issued.cert.as_bytes())).unwrap()
    }

    fn verifier(ca: &Issued, revoked: Revoked, names: &[&str]) -> CaVerifier {
        let policy = Policy {
            allowed_names: names.iter().map(|name| (*name).to_owned()).collect(),
            require_cert: true,
            ..Policy::default()
        };
        CaVerifier::new(pem::leading_certificates(ca.cert.as_bytes()), revoked, &policy).unwrap()
    }

    #[test]
    fn certificate_needs_the_ca_the_client_usage_and_valid_dates() {
        let ((authority, ca), (other, _)) = (Authority::create().unwrap(), Authority::create().unwrap());
        let verifier = verifier(&ca, Revoked::default(), &[]);
        let alice = chain(&authority.sign_client("alice", 1).unwrap());
        assert_eq!((alice.verify(&verifier), alice.common_name.as_deref()), (Ok(()), Some("alice")));
        assert!(chain(&other.sign_client("alice", 1).unwrap()).verify(&verifier).is_err());
        assert!(
            chain(&authority.sign_server(&["alice".to_owned()], 1).unwrap())
                .verify(&verifier)
                .is_err()
        );
        let later = UnixTime::since_unix_epoch(std::time::Duration::from_secs(alice.expires.unsigned_abs() + 1));
        assert!(verifier.verify_client_cert(&alice.leaf, &[], later).is_err());
    }

    #[test]
    fn revocation_list_is_read_as_pem_and_der_and_rejects_only_its_certificates() {
        let (authority, ca) = Authority::create().unwrap();
        let [stolen, renewed, second] = [1, 2, 3].map(|_| authority.sign_client("alice", 1).unwrap());
        let list = authority.revoke(None, stolen.cert.as_bytes()).unwrap();
        let list = authority.revoke(Some(list.as_bytes()), second.cert.as_bytes()).unwrap();
        let authorities = pem::leading_certificates(ca.cert.as_bytes());
        let der = pem::revocation_lists(list.as_bytes()).unwrap().remove(0);
        for file in [list.as_bytes(), format!("\u{feff}{}", list.replace('\n', "\r\n")).as_bytes(), &der] {
            let verifier = verifier(&ca, Revoked::parse(file, &authorities).unwrap(), &[]);
            for revoked in [&stolen, &second] {
                assert_eq!(chain(revoked).verify(&verifier), Err(CertificateError::Revoked.into()));
            }
            assert_eq!(chain(&renewed).verify(&verifier), Ok(()));
        }
        for invalid in [&b""[..], ca.cert.as_bytes(), &list.as_bytes()[..150], &der[..60]] {
            assert_eq!(Revoked::parse(invalid, &authorities).unwrap_err(), RevocationError::Malformed);
        }
        let (other, _) = Authority::create().unwrap();
        assert!(other.revoke(None, stolen.cert.as_bytes()).is_err());
    }

    #[test]
    fn allowed_names_match_the_common_name_or_an_alternative_name() {
        let (authority, ca) = Authority::create().unwrap();
        let peer = chain(&authority.sign_peer(&["a.kv.example", "10.0.0.1"].map(str::to_owned), 1).unwrap());
        let client = chain(&authority.sign_client("a.kv.example", 1).unwrap());
        for (name, allows_peer, allows_client) in [
            ("CN=a.kv.example", true, true),
            ("CN=10.0.0.1", false, false),
            ("a.kv.example", true, false),
            ("*.kv.example", true, false),
            ("*.v.example", false, false),
            ("10.0.0.1", true, false),
            ("10.0.0.2", false, false),
        ] {
            let verifier = verifier(&ca, Revoked::default(), &["other", name]);
            let allowed = [&peer, &client].map(|certificate| certificate.verify(&verifier).is_ok());
            assert_eq!(allowed, [allows_peer, allows_client], "{name}");
        }
        assert!(peer.identifies_peer("10.0.0.1") && !peer.identifies_peer("10.0.0.2") && !client.identifies_peer("a.kv.example"));
    }
}
