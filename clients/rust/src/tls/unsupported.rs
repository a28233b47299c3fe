//! Names the features of a certificate that etcd can accept and the verifiers reject, with a remedy. Nothing here accepts a certificate.

use std::sync::Arc;
use std::{fmt, io};

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{CertificateError, Error, OtherError};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::oid_registry::{OID_X509_EXT_CERTIFICATE_POLICIES, OID_X509_EXT_CRL_DISTRIBUTION_POINTS, OID_X509_EXT_NAME_CONSTRAINTS};
use x509_parser::public_key::{PublicKey, RSAPublicKey};
use x509_parser::x509::X509Version;

use super::anchors::parse;
use super::provider;
use super::signatures::element;

/// A feature of a certificate. The message follows the words "it has".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Feature {
    #[error(
        "name constraints for {0}, which are not supported, so each certificate below it with such a name is rejected: issue the CA \
         certificate again with the same key and only DNS and IP constraints"
    )]
    NameConstraints(&'static str),
    #[error(
        "the critical extension {0}, which is supported only in the CA file: add this certificate to the CA file of the other side, or \
         issue it again without the extension"
    )]
    CriticalExtension(String),
    #[error("{0}, which is not supported below a CA with name constraints: issue it again without this property")]
    BelowConstraints(&'static str),
    #[error("{0}, which is not supported: issue it again with a key from `openssl genpkey -algorithm RSA`")]
    Key(String),
}

/// The cause of a failed verification: a [`Feature`], or a restriction of an issuer.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the certificate {subject:?} has {property}")]
pub struct Unsupported {
    subject: String,
    property: String,
}

impl Unsupported {
    /// Returns the error of a verifier with this cause.
    pub(super) fn error(certificate: &X509Certificate<'_>, property: &dyn fmt::Display) -> Error {
        let cause = Unsupported {
            subject: certificate.subject().to_string(),
            property: property.to_string(),
        };
        CertificateError::Other(OtherError(Arc::new(cause))).into()
    }

    /// Returns the cause that a verifier has attached to its error.
    pub fn of(error: &Error) -> Option<&Unsupported> {
        let Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error else {
            return None;
        };
        cause.downcast_ref()
    }

    /// Like [`of`](Self::of), for the error of a connection.
    pub fn of_handshake(error: &io::Error) -> Option<&Unsupported> {
        Unsupported::of(error.get_ref()?.downcast_ref()?)
    }
}

impl Feature {
    /// Examines a certificate of a CA file, whose other extensions are ignored.
    pub fn of_anchor(certificate: &X509Certificate<'_>) -> Option<Feature> {
        key(certificate).or_else(|| name_constraints(certificate, |_| true))
    }

    /// Examines a certificate that a server or a client presents.
    pub fn of_presented(certificate: &X509Certificate<'_>) -> Option<Feature> {
        Feature::of_anchor(certificate).or_else(|| critical_extension(certificate))
    }

    /// Examines the key of a certificate whose private key must sign. ring verifies more kinds of RSA keys than it can load.
    pub(super) fn of_own_key(certificate: &X509Certificate<'_>) -> Option<Feature> {
        let Ok(PublicKey::RSA(rsa)) = certificate.public_key().parsed() else {
            return key(certificate);
        };
        if let Ok(exponent @ ..65_537) = rsa.try_exponent() {
            return Some(Feature::Key(format!("an RSA key with the exponent {exponent} instead of 65537")));
        }
        match bits(&rsa) {
            2048 | 3072 | 4096 => None,
            bits => Some(Feature::Key(format!("an RSA key of {bits} bits instead of 2048, 3072 or 4096"))),
        }
    }

    fn into_error(self, certificate: &X509Certificate<'_>) -> Error {
        Unsupported::error(certificate, &self)
    }
}

/// Replaces the error of a handshake signature if the key is unsupported.
pub fn explain_signature(error: Error, certificate: &CertificateDer<'_>) -> Error {
    let Ok(parsed) = parse(certificate) else { return error };
    key(&parsed).map_or(error, |feature| feature.into_error(&parsed))
}

/// Replaces the error of a chain that has an unsupported feature.
pub(super) fn explain(
    error: Error,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    anchors: &[CertificateDer<'_>],
) -> Error {
    use CertificateError::{Expired, ExpiredContext, NotValidYetContext, UnknownIssuer};
    // No feature causes these errors.
    if matches!(
        error,
        Error::InvalidCertificate(UnknownIssuer | Expired | ExpiredContext { .. } | NotValidYetContext { .. })
    ) {
        return error;
    }
    // Only the dates and the usage of a listed certificate are checked.
    if anchors.contains(leaf) {
        return error;
    }
    let Ok(leaf) = parse(leaf) else { return error };
    let mut presented = vec![leaf];
    presented.extend(
        intermediates
            .iter()
            .filter(|one| !anchors.contains(one))
            .filter_map(|one| parse(one).ok()),
    );
    let is_issuer = |anchor: &X509Certificate<'_>| presented.iter().any(|one| one.issuer().as_raw() == anchor.subject().as_raw());
    let issuers = Vec::from_iter(anchors.iter().filter_map(|one| parse(one).ok()).filter(is_issuer));
    // WebPKI reports a property such as `CA:TRUE` before it looks for the issuer.
    if issuers.is_empty() {
        return UnknownIssuer.into();
    }

    let mut is_constrained = false;
    for certificate in presented.iter().chain(&issuers) {
        let applies = |base: &GeneralName<'_>| presented.iter().any(|one| has_name_like(one, base));
        if let Some(feature) = key(certificate).or_else(|| name_constraints(certificate, applies)) {
            return feature.into_error(certificate);
        }
        is_constrained |= matches!(certificate.name_constraints(), Ok(Some(_)));
    }
    for (position, certificate) in presented.iter().enumerate() {
        if let Some(feature) = critical_extension(certificate) {
            return feature.into_error(certificate);
        }
        // Only WebPKI evaluates name constraints.
        if is_constrained && let Some(property) = rejected_by_webpki(certificate, position == 0) {
            return Feature::BelowConstraints(property).into_error(certificate);
        }
    }
    error
}

/// Whether [`super::chain`] accepts the extension even if it is critical.
pub(super) fn is_evaluated(extension: &X509Extension<'_>) -> bool {
    matches!(
        extension.parsed_extension(),
        ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::CertificatePolicies(_)
    )
}

fn critical_extension(certificate: &X509Certificate<'_>) -> Option<Feature> {
    // A self-signed certificate is trusted only through the CA file.
    if certificate.subject() == certificate.issuer() {
        return None;
    }
    let of_webpki = [OID_X509_EXT_NAME_CONSTRAINTS, OID_X509_EXT_CRL_DISTRIBUTION_POINTS];
    let mut extensions = certificate.extensions().iter();
    let unknown = extensions.find(|one| one.critical && !is_evaluated(one) && !of_webpki.contains(&one.oid))?;
    let oid = unknown.oid.to_id_string();
    let name = match oid.as_str() {
        "2.5.29.33" => "policyMappings",
        "2.5.29.36" => "policyConstraints",
        "2.5.29.54" => "inhibitAnyPolicy",
        other => other,
    };
    Some(Feature::CriticalExtension(name.to_owned()))
}

fn name_constraints(certificate: &X509Certificate<'_>, applies: impl Fn(&GeneralName<'_>) -> bool) -> Option<Feature> {
    let constraints = certificate.name_constraints().ok()??.value;
    let subtrees = constraints
        .permitted_subtrees
        .iter()
        .chain(&constraints.excluded_subtrees)
        .flatten();
    let mut bases = subtrees.map(|subtree| &subtree.base).filter(|base| applies(base));
    #[expect(clippy::wildcard_enum_match_arm, reason = "the remaining kinds are rare")]
    let kind = bases.find_map(|base| match base {
        GeneralName::DNSName(_) | GeneralName::IPAddress(_) => None,
        GeneralName::URI(_) => Some("URIs"),
        GeneralName::RFC822Name(_) => Some("email addresses"),
        GeneralName::DirectoryName(_) => Some("subjects (dirName)"),
        _ => Some("other names"),
    });
    kind.map(Feature::NameConstraints)
}

fn has_name_like(certificate: &X509Certificate<'_>, base: &GeneralName<'_>) -> bool {
    use std::mem::discriminant;
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let mut names = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    matches!(base, GeneralName::DirectoryName(_)) || names.any(|name| discriminant(name) == discriminant(base))
}

fn rejected_by_webpki(certificate: &X509Certificate<'_>, is_leaf: bool) -> Option<&'static str> {
    let is_critical_policy = |extension: &X509Extension<'_>| extension.critical && extension.oid == OID_X509_EXT_CERTIFICATE_POLICIES;
    let usages = certificate.extended_key_usage().ok().flatten().map(|extension| extension.value);
    if certificate.version() != X509Version::V3 {
        Some("X.509 version 1")
    } else if is_leaf && certificate.is_ca() {
        Some("CA:TRUE")
    } else if certificate.extensions().iter().any(is_critical_policy) {
        Some("critical certificate policies")
    } else if usages.is_some_and(|usages| usages.any && !(usages.server_auth && usages.client_auth)) {
        Some("anyExtendedKeyUsage")
    } else {
        None
    }
}

/// Examines whether the signatures of the certificate's key can be verified.
fn key(certificate: &X509Certificate<'_>) -> Option<Feature> {
    let key_type = element(certificate.public_key().raw, 0);
    let mut algorithms = provider().signature_verification_algorithms.all.iter();
    if !algorithms.any(|algorithm| key_type == Some(algorithm.public_key_alg_id().as_ref())) {
        return Some(Feature::Key("a key of a rare type or curve".to_owned()));
    }
    let Ok(PublicKey::RSA(rsa)) = certificate.public_key().parsed() else {
        return None;
    };
    let bits = bits(&rsa);
    // ring rounds the size up to bytes.
    if (2048..=8192).contains(&bits.next_multiple_of(8)) {
        return None;
    }
    Some(Feature::Key(format!("an RSA key of {bits} bits instead of 2048 to 8192")))
}

fn bits(key: &RSAPublicKey<'_>) -> usize {
    let mut bytes = key.modulus.iter().skip_while(|byte| **byte == 0);
    let first = bytes.next().map_or(0, |byte| 8 - byte.leading_zeros() as usize);
    first + 8 * bytes.count()
}
