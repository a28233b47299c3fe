//! The restrictions of an issuer. Both verifiers apply them to each issuer of a path, including the trusted CA.

use tokio_rustls::rustls::Error;
use x509_parser::certificate::X509Certificate;

use super::anchors::{Usage, can_sign, has_usage};
use super::unsupported::Unsupported;

/// A restriction that a path violates. The message follows the words "it has".
#[derive(Debug, thiserror::Error)]
enum Restriction {
    #[error("no CA:TRUE in its basicConstraints, so it cannot issue certificates: use a certificate that a CA has issued")]
    NoCa,
    #[error(
        "a keyUsage without keyCertSign, so it cannot issue certificates: use a certificate from another issuer. If it is meant to be a \
         CA, issue it again with the same key and this usage"
    )]
    KeyUsage,
    #[error(
        "an extendedKeyUsage without {0}, which applies to each certificate below it: use a certificate from another issuer, or issue \
         the CA certificate again with the same key and this usage"
    )]
    Purpose(&'static str),
    #[error(
        "pathlen:{limit}, and the number of intermediates below it is {below}: use a certificate that this CA has issued directly. If \
         each intermediate is meant to be a CA, issue the CA certificate again with the same key and pathlen:{below}"
    )]
    PathLength { limit: u32, below: usize },
}

/// Checks that `issuer` can vouch for a leaf with this usage. `below` is the number of intermediates between both. As in Go, it includes
/// those with the subject of their issuer.
pub(super) fn check(issuer: &X509Certificate<'_>, below: usize, usage: Usage) -> Result<(), Error> {
    match violated(issuer, below, usage) {
        Some(restriction) => Err(Unsupported::error(issuer, &restriction)),
        None => Ok(()),
    }
}

fn violated(issuer: &X509Certificate<'_>, below: usize, usage: Usage) -> Option<Restriction> {
    if !can_sign(issuer) {
        return Some(if issuer.is_ca() { Restriction::KeyUsage } else { Restriction::NoCa });
    }
    if !has_usage(issuer, usage) {
        return Some(Restriction::Purpose(match usage {
            Usage::Server => "serverAuth",
            Usage::Client => "clientAuth",
        }));
    }
    let limit = issuer.basic_constraints().ok()??.value.path_len_constraint?;
    if below > limit as usize {
        return Some(Restriction::PathLength { limit, below });
    }
    None
}
