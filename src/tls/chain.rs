//! Accepts the certificates that etcd accepts and WebPKI rejects: version 1, `CA:TRUE`, the usage `anyExtendedKeyUsage`, critical
//! certificate policies, and a wildcard for a single label such as `*.etcd`.
//!
//! *Invariant*: a chain with an extension that is not evaluated here, such as name constraints, is rejected.

use std::net::IpAddr;

use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use super::anchors::{Anchors, Usage, can_sign, has_usage, parse};
use super::provider;
use super::signatures::{element, is_signed};

/// Bounds the signature checks for one handshake.
const MAX_INTERMEDIATES: usize = 6;

/// Whether a CA among the anchors has issued `leaf`, directly or through some of the intermediates.
pub(super) fn is_trusted(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    anchors: &Anchors,
    usage: Usage,
    now: UnixTime,
) -> bool {
    let Some(now) = i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok()) else {
        return false;
    };
    let is_usable = |certificate: &X509Certificate<'_>| is_usable(certificate, usage, now);
    let mut subject = leaf;
    // `below` counts the intermediates between the leaf and the next issuer.
    for below in 0..=MAX_INTERMEDIATES {
        let Some(parsed) = parse(subject).ok().filter(is_usable) else {
            return false;
        };
        let has_issued = |issuer: &X509Certificate<'_>| is_usable(issuer) && has_issued(issuer, subject, &parsed, below);
        if anchors
            .all
            .iter()
            .any(|anchor| parse(anchor).is_ok_and(|anchor| has_issued(&anchor)))
        {
            return true;
        }
        // Only an anchor can be a CA of version 1.
        let mut candidates = intermediates.iter().take(MAX_INTERMEDIATES).filter(|one| *one != subject);
        match candidates.find(|one| parse(one).is_ok_and(|one| one.version() == X509Version::V3 && has_issued(&one))) {
            Some(issuer) => subject = issuer,
            None => return false,
        }
    }
    false
}

fn is_usable(certificate: &X509Certificate<'_>, usage: Usage, now: ASN1Time) -> bool {
    let is_understood = certificate.extensions().iter().all(|extension| {
        let is_known = matches!(
            extension.parsed_extension(),
            ParsedExtension::BasicConstraints(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::CertificatePolicies(_)
        );
        is_known || !extension.critical && extension.oid != OID_X509_EXT_NAME_CONSTRAINTS
    });
    is_understood && has_usage(certificate, usage) && certificate.validity().is_valid_at(now)
}

fn has_issued(issuer: &X509Certificate<'_>, encoded: &[u8], subject: &X509Certificate<'_>, below: usize) -> bool {
    if issuer.subject().as_raw() != subject.issuer().as_raw() || !can_sign(issuer) {
        return false;
    }
    let limit = (issuer.basic_constraints().ok().flatten()).and_then(|constraints| constraints.value.path_len_constraint);
    let signature_type = element(encoded, 1);
    let algorithms = provider().signature_verification_algorithms.all.iter().copied();
    let algorithms = algorithms.filter(|algorithm| signature_type == Some(algorithm.signature_alg_id().as_ref()));
    limit.is_none_or(|limit| below <= limit as usize)
        && is_signed(
            algorithms,
            issuer.public_key(),
            subject.tbs_certificate.as_ref(),
            &subject.signature_value.data,
        )
}

/// Whether an alternative name matches the host name or IP address.
pub(super) fn has_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = parse(certificate) else { return false };
    let Ok(Some(names)) = parsed.subject_alternative_name() else {
        return false;
    };
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let host = host.trim_end_matches('.');
    let domain = host.split_once('.').map(|(_, domain)| domain);
    names.value.general_names.iter().any(|name| match (name, address) {
        (GeneralName::IPAddress(bytes), Some(IpAddr::V4(address))) => **bytes == address.octets(),
        (GeneralName::IPAddress(bytes), Some(IpAddr::V6(address))) => **bytes == address.octets(),
        (GeneralName::DNSName(name), None) => match name.strip_prefix("*.") {
            Some(expected) => domain.is_some_and(|domain| domain.eq_ignore_ascii_case(expected)),
            None => name.eq_ignore_ascii_case(host),
        },
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, NameConstraints,
        date_time_ymd,
    };

    use super::*;

    type Change = fn(&mut CertificateParams);

    /// Returns a root, an intermediate and a leaf. All have `CA:TRUE` before the change of one of them.
    fn chain(changed: usize, change: Change) -> [CertificateDer<'static>; 3] {
        let mut issuer: Option<Issuer<'_, KeyPair>> = None;
        [0, 1, 2].map(|position| {
            let mut params = CertificateParams::new(["*.etcd".to_owned(), "10.0.0.1".to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, position.to_string());
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            if position == changed {
                change(&mut params);
            }
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let certificate = issuer
                .as_ref()
                .map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
            issuer = Some(Issuer::new(params, key));
            certificate.unwrap().der().clone()
        })
    }

    fn accepts([root, intermediate, leaf]: [CertificateDer<'static>; 3]) -> bool {
        is_trusted(
            &leaf,
            &[intermediate],
            &Anchors::new(vec![root]).unwrap(),
            Usage::Client,
            UnixTime::now(),
        )
    }

    #[test]
    fn each_certificate_of_the_chain_is_checked() {
        let constrain: Change = |params| {
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("other".to_owned())],
                excluded_subtrees: Vec::new(),
            });
        };
        // The verdict if the root, the intermediate or the leaf is changed.
        let changes: [(Change, [bool; 3]); 6] = [
            (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any], [true; 3]),
            (
                |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
                [false; 3],
            ),
            (|params| params.not_after = date_time_ymd(2001, 1, 1), [false; 3]),
            (|params| params.is_ca = IsCa::ExplicitNoCa, [false, false, true]),
            (
                |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
                [false, true, true],
            ),
            (constrain, [false; 3]),
        ];
        for (number, (change, expected)) in changes.into_iter().enumerate() {
            assert_eq!(
                [0, 1, 2].map(|changed| accepts(chain(changed, change))),
                expected,
                "change {number}"
            );
        }
        // The names match, and the signatures do not.
        for forged in 0..3 {
            let mut mixed = chain(0, |_| {});
            mixed[forged] = chain(0, |_| {})[forged].clone();
            assert!(!accepts(mixed), "{forged}");
        }
    }

    #[test]
    fn wildcard_matches_one_label() {
        let [.., leaf] = chain(0, |_| {});
        let matches = ["a.etcd", "A.ETCD.", "10.0.0.1", "etcd", "a.b.etcd", "10.0.0.2"].map(|host| has_host(&leaf, host));
        assert_eq!(matches, [true, true, true, false, false, false]);
    }
}
