//! Tests of the client crate's [`chain`](super::chain), which has no means to issue certificates.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, NameConstraints,
    date_time_ymd,
};
use tokio_rustls::rustls::CertificateError;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

use super::anchors::Usage;
use super::chain::{Chain, has_host};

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
    let chain = Chain {
        leaf: &leaf,
        intermediates: &[intermediate],
        anchors: &[root],
    };
    chain
        .reconsider(CertificateError::UnknownIssuer.into(), Usage::Client, UnixTime::now())
        .is_ok()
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
