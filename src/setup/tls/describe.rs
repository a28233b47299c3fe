//! Certificate inspection and diagnostics.

use std::net::IpAddr;

use time::OffsetDateTime;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, RootCertStore};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use super::anchors::{Anchors, Usage, can_sign, has_usage, parse};
use super::chain::verify_name;
use super::pem::leading_certificates;
use super::time::now;
use super::unsupported::{Feature, Unsupported};

const WARN_DAYS: i64 = 30;
const NO_NAMES: &str = "it has no host name or address (subjectAltName), so clients reject it as a server certificate";

/// Summary of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    pub subject: String,
    pub issuer: String,
    /// Host names and addresses that it is valid for.
    pub names: Vec<String>,
    /// Start of the validity period.
    pub begins: OffsetDateTime,
    /// Expiry time.
    pub ends: OffsetDateTime,
    /// Whether this is a CA certificate.
    pub is_ca: bool,
    /// Detected problems, if any.
    pub flaws: Vec<String>,
}

/// Describes the certificates in a PEM file, in file order.
pub fn describe_pem(pem: &[u8]) -> Vec<Description> {
    describe(&leading_certificates(pem))
}

/// Describes the certificates of a CA file, whose order and names do not matter.
pub fn describe_ca_pem(pem: &[u8]) -> Vec<Description> {
    let all = leading_certificates(pem);
    let describe = |certificate: X509Certificate<'_>| {
        let mut description = describe_one(&certificate);
        description.flaws = flaws_of_dates(&description);
        let flaw = "it is not a CA (basicConstraints, keyUsage), so it is trusted only as itself and not as an issuer";
        description.flaws.extend((!can_sign(&certificate)).then(|| flaw.to_owned()));
        description.flaws.extend(Feature::of_anchor(&certificate).map(as_flaw));
        description
    };
    all.iter().filter_map(|certificate| parse(certificate).ok()).map(describe).collect()
}

/// Like [`describe_ca_pem`], with only the flaws for which metcd rejects certificates that etcd accepts.
pub fn unsupported_in_ca_file(pem: &[u8]) -> Vec<Description> {
    let all = leading_certificates(pem);
    let describe = |certificate: X509Certificate<'_>| Description {
        flaws: Vec::from_iter(Feature::of_anchor(&certificate).map(as_flaw)),
        ..describe_one(&certificate)
    };
    all.iter().filter_map(|certificate| parse(certificate).ok()).map(describe).collect()
}

/// Like [`describe_ca_pem`], with only the flaw that a CA cannot vouch for this usage.
pub fn without_usage_in_ca_file(pem: &[u8], usage: Usage) -> Vec<Description> {
    let name = match usage {
        Usage::Server => "serverAuth",
        Usage::Client => "clientAuth",
    };
    let describe = |certificate: X509Certificate<'_>| Description {
        flaws: vec![format!(
            "it has an extendedKeyUsage without {name}, so each certificate below it is rejected for this purpose: if the CA is meant \
             for it, issue the CA certificate again with the same key and this usage"
        )],
        ..describe_one(&certificate)
    };
    let all = leading_certificates(pem);
    let parsed = all.iter().filter_map(|certificate| parse(certificate).ok());
    parsed.filter(|ca| can_sign(ca) && !has_usage(ca, usage)).map(describe).collect()
}

/// Returns the unsupported feature or the restriction for which the other side would reject the chain. `ca` is its probable CA file, and
/// defaults to the system's CAs. Both files are PEM.
pub fn rejection_of_chain(chain: &[u8], ca: Option<&[u8]>, usage: Usage) -> Option<Unsupported> {
    let chain = leading_certificates(chain);
    let (leaf, intermediates) = chain.split_first()?;
    let verify = |all: Vec<CertificateDer<'static>>| {
        // An issuer that is no CA is included, so that the error names it.
        let mut issuers = RootCertStore::empty();
        issuers.add_parsable_certificates(all.iter().cloned());
        Anchors { issuers, all }.verify(leaf, intermediates, usage, UnixTime::now())
    };
    let mut error = verify(ca.map_or_else(Anchors::system, leading_certificates)).err()?;
    // The other side has another CA. The restrictions within the chain apply nevertheless.
    if error == CertificateError::UnknownIssuer.into() {
        error = verify(vec![intermediates.last()?.clone()]).err()?;
    }
    Unsupported::of(&error).cloned()
}

fn as_flaw(feature: Feature) -> String {
    format!("it has {feature}")
}

/// Like [`describe_pem`], but also checks that the first certificate is valid for a server at `host`.
pub fn describe_server_pem(pem: &[u8], host: &str) -> Vec<Description> {
    let chain = leading_certificates(pem);
    let mut all = describe(&chain);
    let (Some(certificate), Some(server)) = (chain.first(), all.first_mut()) else {
        return all;
    };
    if server.names.is_empty() {
        // `describe` does not require names of a CA, and `openssl req -x509` marks self-signed server certificates as CAs.
        server.flaws.extend(server.is_ca.then(|| NO_NAMES.to_owned()));
    } else if ServerName::try_from(host).is_ok_and(|name| verify_name(certificate, &name).is_err()) {
        server.flaws.push(format!(
            "it is not valid for the advertised host {host}, only for {}",
            server.names.join(", ")
        ));
    }
    all
}

/// Describes a chain that starts with the leaf certificate.
pub fn describe(chain: &[CertificateDer<'_>]) -> Vec<Description> {
    let parsed: Vec<_> = chain.iter().filter_map(|one| Some(parse_x509_certificate(one).ok()?.1)).collect();
    let mut all: Vec<Description> = parsed.iter().map(describe_one).collect();
    for (at, pair) in parsed.windows(2).enumerate() {
        if let [one, next] = pair
            && one.issuer() != next.subject()
            && !one.tbs_certificate.is_ca()
            && let Some(description) = all.get_mut(at)
        {
            let flaw = "the next certificate in the chain is not its issuer: the server certificate comes first, followed by its issuer";
            description.flaws.push(flaw.to_owned());
        }
    }
    all
}

fn describe_one(certificate: &X509Certificate<'_>) -> Description {
    let validity = certificate.validity();
    let mut description = Description {
        subject: certificate.subject().to_string(),
        issuer: certificate.issuer().to_string(),
        names: names(certificate),
        begins: validity.not_before.to_datetime(),
        ends: validity.not_after.to_datetime(),
        is_ca: certificate.tbs_certificate.is_ca(),
        flaws: Vec::new(),
    };
    description.flaws = flaws(&description, certificate);
    description
}

/// Returns the subject alternative names. Current clients ignore the common name.
pub(super) fn names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let names = extension.value.general_names.iter();
    names.filter_map(readable).collect()
}

fn readable(name: &GeneralName<'_>) -> Option<String> {
    if let GeneralName::DNSName(name) = name {
        return Some((*name).to_owned());
    }
    let GeneralName::IPAddress(bytes) = name else { return None };
    let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
    v4.or(v6).ok().map(|address| address.to_string())
}

fn flaws_of_dates(description: &Description) -> Vec<String> {
    let mut flaws = Vec::new();
    let days_left = (description.ends - now()).whole_days();
    if description.ends <= now() {
        flaws.push(format!("it expired on {}", description.ends.date()));
    } else if days_left < WARN_DAYS {
        flaws.push(format!("it expires in {days_left} days"));
    }
    if description.begins > now() {
        flaws.push(format!(
            "it is not valid before {}: check the system clock",
            description.begins.date()
        ));
    }
    flaws
}

fn flaws(description: &Description, certificate: &X509Certificate<'_>) -> Vec<String> {
    let mut flaws = flaws_of_dates(description);
    if certificate.version() != X509Version::V3 && !can_sign(certificate) {
        flaws.push(
            "it has X.509 version 1, which is not supported for servers: issue it again with an extension, such as subjectAltName"
                .to_owned(),
        );
    }
    // The signature of a root is never verified.
    if certificate.subject() != certificate.issuer() && !has_supported_signature(certificate) {
        flaws.push("its signature algorithm, such as SHA-1 or MD5, is not supported: issue it again with SHA-256".to_owned());
    }
    flaws.extend(Feature::of_presented(certificate).map(as_flaw));
    if description.is_ca {
        return flaws;
    }
    if description.names.is_empty() {
        flaws.push(NO_NAMES.to_owned());
    }
    let usage = certificate.extended_key_usage().ok().flatten();
    if usage.is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
        flaws.push("it is not valid for servers (extendedKeyUsage lacks serverAuth)".to_owned());
    }
    flaws
}

fn has_supported_signature(certificate: &X509Certificate<'_>) -> bool {
    // An identifier starts with the tag and the length of its OID.
    let oid = certificate.signature_algorithm.algorithm.as_bytes();
    let mut algorithms = super::provider().signature_verification_algorithms.all.iter();
    algorithms.any(|algorithm| {
        algorithm
            .signature_alg_id()
            .get(2..)
            .is_some_and(|encoded| encoded.starts_with(oid))
    })
}

#[cfg(test)]
mod tests {
    use super::super::issue::Authority;
    use super::*;

    #[test]
    fn a_new_certificate_has_its_names_and_no_flaws() {
        let (authority, ca) = Authority::create().unwrap();
        let names = ["10.0.0.1", "::1", "kv.example", "*.kv.example"].map(str::to_owned);
        let server = authority.sign_server(&names, 730).unwrap();
        let chain = describe_pem(format!("{}{}", server.cert, ca.cert).as_bytes());
        let [own, issuer] = chain.as_slice() else { panic!("{chain:?}") };
        assert_eq!((own.names.as_slice(), &own.issuer), (names.as_slice(), &issuer.subject));
        assert!(
            issuer.is_ca && !own.is_ca && own.flaws.is_empty() && issuer.flaws.is_empty(),
            "{chain:?}"
        );
        assert_eq!((own.ends - own.begins).whole_days(), 731);

        // Issue a short-lived certificate with the reloaded CA, and put it in a wrongly ordered chain.
        let again = Authority::load(&ca).unwrap().sign_server(&names[..1], 3).unwrap();
        let own = &describe_pem(format!("{}{}", again.cert, server.cert).as_bytes())[0];
        assert_eq!(own.issuer, issuer.subject);
        assert!(
            own.flaws[0].starts_with("it expires in ") && own.flaws[1].contains("comes first"),
            "{own:?}"
        );
        assert!(describe_pem(b"no certificate").is_empty());
    }
}
