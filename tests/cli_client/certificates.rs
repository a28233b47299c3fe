//! Certificate checks of `cert new`, `cert show` and `config check`.

use metcd_harness::assert_contains;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, date_time_ymd};

use crate::support::{metcd, nowhere, run};

const CHECK: &str = "config check member1/metcd.toml";
const RENEW: &str = "cert new . --renew";

/// The output directory of `cert new` for one member.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Files {
        let files = Files(tempfile::tempdir().unwrap());
        files.expect("cert new . --member 1=127.0.0.1", 0, "member1");
        files
    }

    #[track_caller]
    fn expect(&self, command: &str, code: i32, text: &str) -> String {
        let done = run(metcd().args(command.split(' ')).current_dir(&self.0), b"");
        let output = done.text() + &done.stderr;
        assert!(done.code == code && output.contains(text), "{command}: {}: {output}", done.code);
        output
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.0.path().join(name), content).unwrap();
    }

    /// Writes a self-signed certificate with the CA flag, like `openssl req -x509`. Release 0.1 also used P-384.
    fn self_signed(&self, [cert, key]: [&str; 2], name: Option<&str>, [from, to]: [i32; 2]) {
        let mut params = CertificateParams::new(Vec::from_iter(name.map(str::to_owned))).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
        self.write(cert, params.self_signed(&pair).unwrap().pem());
        self.write(key, pair.serialize_pem());
    }
}

#[test]
fn new_keys_are_p256_even_under_a_p384_ca() {
    let files = Files::new();
    let is_p256 = |name| KeyPair::from_pem(&files.read(name)).unwrap().is_compatible(&PKCS_ECDSA_P256_SHA256);
    assert!(is_p256("ca-key.pem") && is_p256("member1/key.pem"));
    files.self_signed(["ca.pem", "ca-key.pem"], None, [2000, 3000]);
    files.expect(RENEW, 0, "renewed");
    assert!(is_p256("member1/key.pem"));
}

#[test]
fn certificates_that_clients_reject_are_reported() {
    let files = Files::new();
    assert!(!files.expect(CHECK, 0, "ok").contains("warning"));
    for (name, years, problem, show_code) in [
        (None, [2000, 3000], "subjectAltName", Some(0)),
        (Some("127.0.0.1"), [2000, 2001], "expired on 2001-01-01", Some(1)),
        (Some("127.0.0.1"), [2999, 3000], "not valid before", Some(1)),
        (Some("kv.example"), [2000, 3000], "advertised host 127.0.0.1", None),
    ] {
        files.self_signed(["member1/cert.pem", "member1/key.pem"], name, years);
        files.expect(CHECK, 0, problem);
        if let Some(code) = show_code {
            files.expect("cert show member1/cert.pem", code, problem);
        }
    }
}

#[test]
fn cert_new_does_not_issue_unusable_certificates() {
    let files = Files::new();
    files.expect("cert new . --renew --days 4000", 0, "the CA expires on");
    let before = files.read("member1/cert.pem");
    files.expect("cert new . --renew --san https://kv.example", 2, "without scheme");
    files.expect("cert new member1 --renew", 1, "no members to renew");
    files.write("ca-key.pem", files.read("member1/key.pem"));
    files.expect(RENEW, 1, "does not match");
    files.self_signed(["ca.pem", "ca-key.pem"], None, [2000, 2001]);
    files.expect(RENEW, 1, "the CA expired");
    files.expect("cert new . --member 2=127.0.0.2", 1, "the CA expired");
    assert_eq!(files.read("member1/cert.pem"), before);

    // Follow the remedy in the error message.
    for name in ["ca.pem", "ca-key.pem"] {
        std::fs::remove_file(files.0.path().join(name)).unwrap();
    }
    files.expect(RENEW, 0, "created a new CA");
    assert_eq!(files.read("member1/ca.pem"), files.read("ca.pem"));
}

#[test]
fn encrypted_private_key_is_reported() {
    let files = Files::new();
    let url = nowhere().replace("http", "https");
    let import = format!("import --endpoints {url} --from-etcd {url} --etcd-cert member1/cert.pem --etcd-key member1/key.pem");
    for (label, headers) in [("ENCRYPTED", ""), ("EC", "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\n")] {
        let key = format!("-----BEGIN {label} PRIVATE KEY-----\n{headers}AAAA\n-----END {label} PRIVATE KEY-----\n");
        files.write("member1/key.pem", &key);
        files.write("ca-key.pem", &key);
        for (command, code) in [(CHECK, 1), (RENEW, 1), (&import, 2)] {
            files.expect(command, code, "encrypted with a passphrase");
        }
    }
}

#[test]
fn all_files_accept_a_byte_order_mark_and_utf16() {
    for is_utf16 in [false, true] {
        let files = Files::new();
        files.write(
            "member1/cert.pem",
            files.read("member1/cert.pem") + "\u{feff}" + &files.read("ca.pem"),
        );
        for name in [
            "ca.pem",
            "ca-key.pem",
            "member1/cert.pem",
            "member1/key.pem",
            "member1/peer.secret",
            "member1/root.token",
            "member1/metcd.toml",
        ] {
            let text = format!("\u{feff}{}", files.read(name).replace('\n', "\r\n"));
            files.write(
                name,
                if is_utf16 {
                    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
                } else {
                    text.into_bytes()
                },
            );
        }
        files.expect(CHECK, 0, "ok");
        assert_eq!(
            files.expect("cert show member1/cert.pem", 0, "localhost").matches("issuer").count(),
            2
        );
        files.expect(&format!("get a --cacert ca.pem --endpoints {}", nowhere()), 1, "refused");
        files.expect("cert new . --renew --member 2=127.0.0.2", 0, "renewed");
    }
}

#[test]
fn an_added_member_gets_the_backup_settings_and_their_key() {
    let files = Files::new();
    files.expect("cert secret member1/backup.key", 0, "");
    let backup = "\n[backup]\nkey_file = \"backup.key\"\nurl = \"s3://backups/metcd\"\n";
    files.write("member1/metcd.toml", files.read("member1/metcd.toml") + backup);
    files.expect("cert new . --member 2=127.0.0.2", 0, "member2");
    assert_eq!(files.read("member2/backup.key"), files.read("member1/backup.key"));
    let added = files.read("member2/metcd.toml");
    assert!(added.ends_with(backup), "{added}");
}

#[test]
fn a_new_cluster_gets_absolute_paths_and_one_backup_key() {
    let files = Files::new();
    let new = "cert new new --member 1=127.0.0.1 --member 2=127.0.0.2";
    files.expect(&format!("{new} --data-dir data"), 2, "absolute path");
    files.expect(&format!("{new} --backup-url backups"), 2, "absolute path");
    files.expect("cert new . --member 2=127.0.0.2 --backup-url /b", 2, "only to a new cluster");
    files.expect(&format!("{new} --data-dir /d --backup-url /b"), 0, "new/backup.key");
    for member in ["new/member1", "new/member2"] {
        let text = files.read(&format!("{member}/metcd.toml"));
        assert_contains(&text, &["data_dir = \"/d\"", "url = \"/b\""]);
        assert_eq!(files.read(&format!("{member}/backup.key")), files.read("new/backup.key"));
    }
}
