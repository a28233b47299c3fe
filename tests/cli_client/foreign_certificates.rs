//! Certificates and revocation lists as OpenSSL and other tools write them, on both ports.

use metcd_harness::{ServerProcess, assert_contains, free_ports, member_flags, not_tested, program, serve_args};

use crate::launcher::url_flags;
use crate::support::{Done, metcd, run, succeeds, until};

const P256: &str = "prime256v1";
const LEAF: &str = "basicConstraints=critical,CA:FALSE\nextendedKeyUsage=clientAuth,serverAuth\nsubjectAltName=IP:127.0.0.1\n";
const CA: &str = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign\n";
const EC: &str = "EC -pkeyopt ec_paramgen_curve:P-256";

struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Option<Files> {
        let files = Files(tempfile::tempdir().unwrap());
        if program("openssl").arg("version").output().is_err() {
            not_tested("certificates of other tools. They need openssl");
            return None;
        }
        files.write("leaf.ext", LEAF);
        Some(files)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), text).unwrap();
    }

    fn sh(&self, script: &str) {
        succeeds(program("sh").args(["-ec", script]).current_dir(&self.0));
    }

    fn request(name: &str, subject: &str, curve: &str) -> String {
        format!("openssl req -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -keyout {name}.key -subj '{subject}'")
    }

    /// Writes NAME.pem and NAME.key with `CA:TRUE`.
    fn self_signed(&self, name: &str, subject: &str, curve: &str) {
        let request = Files::request(name, subject, curve);
        self.sh(&format!(
            "{request} -x509 -days 400 -addext subjectAltName=IP:127.0.0.1 -out {name}.pem"
        ));
    }

    fn issue(&self, name: &str, subject: &str, curve: &str, issuer: &str, hash: &str) {
        let request = Files::request(name, subject, curve);
        let sign = format!("openssl x509 -req -CA {issuer}.pem -CAkey {issuer}.key -CAcreateserial -days 100 -{hash}");
        self.sh(&format!("{request} | {sign} -extfile leaf.ext -out {name}.pem"));
    }

    /// Writes NAME.pem for the existing NAME.key. If `issuer` is NAME, the certificate is self-signed.
    fn sign(&self, name: &str, issuer: &str, extensions: &str) {
        self.write("own.ext", &format!("{extensions}\n[domain]\nO=Org\n"));
        let signer = match issuer == name {
            true => format!("-signkey {name}.key"),
            false => format!("-CA {issuer}.pem -CAkey {issuer}.key -CAcreateserial"),
        };
        let request = format!("openssl req -new -key {name}.key -subj /O=Org/CN={name}");
        self.sh(&format!(
            "{request} | openssl x509 -req {signer} -days 100 -extfile own.ext -out {name}.pem"
        ));
    }

    /// Like [`sign`](Self::sign), with a new key. `key` follows `openssl genpkey -algorithm`.
    fn create(&self, name: &str, key: &str, issuer: &str, extensions: &str) {
        self.sh(&format!("openssl genpkey -algorithm {key} -out {name}.key"));
        self.sign(name, issuer, extensions);
    }

    /// Runs `metcd etcd check` with own.pem and ca.pem on both ports, and with all.crl if it exists.
    fn check_as_etcd(&self) -> Done {
        let [client, peer] = free_ports().map(|port| format!("https://127.0.0.1:{port}"));
        let mut command = metcd();
        command.args(["etcd", "check"]).args(url_flags(&client, &peer));
        for flag in ["cert-file=own.pem", "key-file=own.key", "trusted-ca-file=ca.pem"] {
            command.args([format!("--{flag}"), format!("--peer-{flag}")]);
        }
        command.args(["--peer-client-cert-file=own.pem", "--peer-client-key-file=own.key"]);
        if self.0.path().join("all.crl").exists() {
            command.arg("--client-crl-file=all.crl");
        }
        run(command.current_dir(&self.0), b"")
    }

    /// Connects with the command line, which presents own.pem.
    fn health(&self, port: u16, ca: &str) -> Done {
        let flags = format!("health --timeout=60s --cacert={ca} --cert=own.pem --key=own.key --endpoints=https://127.0.0.1:{port}");
        run(metcd().args(flags.split(' ')).current_dir(&self.0), b"")
    }

    fn expect_log(&self, text: &str) {
        until(text, || std::fs::read_to_string(self.0.path().join("log")).unwrap().contains(text));
    }

    /// Writes a configuration with the same files for both ports.
    fn configure(&self, own: &str, ca: &str, more: &str) {
        let section = format!("cert = \"{own}.pem\"\nkey = \"{own}.key\"\nca = \"{ca}\"\n{more}\n");
        self.write("c.toml", &format!("[tls.client]\n{section}[tls.peer]\n{section}"));
    }

    fn check(&self) -> (i32, String) {
        let done = run(metcd().args(["config", "check", "c.toml"]).current_dir(&self.0), b"");
        (done.code, done.text() + &done.stderr)
    }

    /// Starts a cluster and waits until it is ready. Returns the processes, and the ports of the first member.
    fn serve(&self, count: usize) -> (Vec<ServerProcess>, [u16; 2]) {
        let (running, ports) = self.start(count);
        until("the cluster is ready", || self.curl(ports[0], "/readyz", &["-f"]).is_some());
        (running, ports)
    }

    fn start(&self, count: usize) -> (Vec<ServerProcess>, [u16; 2]) {
        let ports: Vec<[u16; 2]> = (0..count).map(|_| free_ports()).collect();
        let members = member_flags(ports.iter().map(|[_, peer]| *peer));
        let start = |(id, &[client, peer]): (u32, &[u16; 2])| {
            let mut command = metcd();
            command.args(serve_args(client, peer)).args(&members).current_dir(&self.0);
            command.args(["--config=c.toml", &format!("--id={id}"), &format!("--data-dir=d{client}")]);
            ServerProcess::spawn_with_log(&mut command, &self.0.path().join("log"))
        };
        let running = (1..).zip(&ports).map(start).collect();
        (running, ports[0])
    }

    /// Returns `None` if the handshake fails.
    fn curl(&self, port: u16, path: &str, more: &[&str]) -> Option<String> {
        let mut curl = program("curl");
        curl.args(["-sk", &format!("https://127.0.0.1:{port}{path}")]).args(more);
        let done = run(curl.current_dir(&self.0), b"");
        (done.code == 0).then(|| done.text())
    }

    fn get_as(&self, name: &str, port: u16, path: &str) -> Option<String> {
        self.curl(port, path, &["--cert", &format!("{name}.pem"), "--key", &format!("{name}.key")])
    }

    fn is_accepted(&self, name: &str, ports: [u16; 2]) -> [bool; 2] {
        ports.map(|port| self.get_as(name, port, "/livez").is_some())
    }
}

#[test]
fn leaf_in_the_ca_file_is_trusted_only_as_itself() {
    let Some(files) = Files::new() else { return };
    for name in ["ca", "other"] {
        files.self_signed(name, &format!("/CN={name}"), P256);
    }
    for (name, issuer) in [("own", "ca"), ("pinned", "other"), ("sibling", "other"), ("derived", "pinned")] {
        files.issue(name, &format!("/CN={name}"), P256, issuer, "sha256");
    }
    files.sh("cat pinned.pem ca.pem >trusted.pem");
    files.configure("own", "trusted.pem", "");
    assert!(files.check().1.contains("trusted only as itself"));
    let (running, ports) = files.serve(1);
    for (name, is_accepted) in [("own", true), ("pinned", true), ("sibling", false), ("derived", false)] {
        assert_eq!(files.is_accepted(name, ports), [is_accepted; 2], "{name}");
    }
    drop(running);

    // The client applies the same rule to a server.
    for (server, is_accepted) in [("pinned", true), ("derived", false)] {
        files.configure(server, "trusted.pem", "");
        let (_running, [port, _]) = files.serve(1);
        let endpoint = format!("--endpoints=https://127.0.0.1:{port}");
        let done = run(
            metcd().args(["health", "--cacert=pinned.pem", &endpoint]).current_dir(&files.0),
            b"",
        );
        assert_eq!(!done.stderr.contains("unknown CA"), is_accepted, "{server}: {}", done.stderr);
    }
}

#[test]
fn members_connect_with_each_kind_of_certificate_that_etcd_accepts() {
    let Some(files) = Files::new() else { return };
    files.self_signed("alone", "/CN=alone", P256);
    files.configure("alone", "alone.pem", "");
    let (running, ports) = files.serve(2);
    assert_eq!(files.is_accepted("alone", ports), [true; 2]);
    drop(running);
    for (ca_curve, curve, hash) in [
        ("secp521r1", "secp521r1", "sha256"),
        ("secp521r1", P256, "sha512"),
        ("secp384r1", P256, "sha512"),
        (P256, P256, "sha512"),
    ] {
        files.self_signed("ca", "/CN=ca", ca_curve);
        files.issue("own", "/CN=own", curve, "ca", hash);
        files.self_signed("forged", "/CN=ca", ca_curve);
        files.issue("stranger", "/CN=own", curve, "forged", hash);
        files.configure("own", "ca.pem", "");
        assert_eq!(files.check(), (0, "c.toml: ok\n".to_owned()));
        let (_running, ports) = files.serve(2);
        assert_eq!(files.is_accepted("stranger", ports), [false; 2], "{ca_curve} {curve} {hash}");
        let old_protocol = ["--cert", "own.pem", "--key", "own.key", "--tls-max", "1.2"];
        assert!(files.curl(ports[0], "/livez", &old_protocol).is_some(), "{ca_curve} {curve} {hash}");
    }
}

#[test]
fn last_common_name_is_the_user() {
    let Some(files) = Files::new() else { return };
    files.self_signed("ca", "/CN=ca", P256);
    files.issue("own", "/CN=own", P256, "ca", "sha256");
    files.issue("alice", "/DC=example/CN=Users/CN=alice", P256, "ca", "sha256");
    files.configure("own", "ca.pem", "");
    let (_running, [port, _]) = files.serve(1);
    for (path, body) in [
        ("/v1/auth/users/alice", r#"{"roles":["root"],"certificate":true}"#),
        ("/v1/auth", r#"{"enabled":true}"#),
    ] {
        assert!(files.curl(port, &format!("{path}?timeout=60s"), &["-fXPUT", "-d", body]).is_some());
    }
    assert_contains(&files.get_as("alice", port, "/v1/auth/me?timeout=60s").unwrap(), &[r#""alice""#]);
}

#[test]
fn revocation_list_belongs_to_the_ca_that_signed_it() {
    let Some(files) = Files::new() else { return };
    files.self_signed("ca", "/CN=ca/emailAddress=pki@example.com", P256);
    files.self_signed("other", "/CN=ca/emailAddress=pki@example.com", P256);
    for name in ["own", "stolen"] {
        files.issue(name, &format!("/CN={name}"), P256, "ca", "sha256");
    }
    files.write("ca.cnf", "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\n");
    let list = "openssl ca -config ca.cnf -gencrl -crl_lastupdate 20200101000000Z -crl_nextupdate 20200201000000Z";
    files.sh(&format!(
        "touch index; openssl ca -config ca.cnf -cert ca.pem -keyfile ca.key -revoke stolen.pem
         openssl req -x509 -key ca.key -subj /CN=renamed -out renamed.pem
         {list} -cert renamed.pem -keyfile ca.key -out own.crl; {list} -cert other.pem -keyfile other.key -out other.crl"
    ));
    files.configure("own", "ca.pem", "crl = \"other.crl\"");
    let (code, text) = files.check();
    assert!(code == 1 && text.contains("other.crl has a list of"), "{text}");
    files.configure("own", "ca.pem", "crl = \"own.crl\"");
    assert!(files.check().1.contains("own.crl has expired"));
    let (_running, ports) = files.serve(1);
    assert_eq!(
        ["own", "stolen"].map(|name| files.is_accepted(name, ports)),
        [[true; 2], [false; 2]]
    );
    files.expect_log("own.crl has expired");
}

#[test]
fn config_check_names_the_cause_and_the_remedy_for_an_unusable_file() {
    let Some(files) = Files::new() else { return };
    files.self_signed("ca", "/CN=ca", P256);
    for (change, expected) in [
        (
            "openssl x509 -in own.pem -outform der -out new; mv new own.pem",
            "openssl x509 -inform der",
        ),
        (
            "openssl pkey -in own.key -outform der -out new; mv new own.key",
            "openssl pkey -inform der",
        ),
        (
            "openssl pkcs12 -export -in own.pem -inkey own.key -passout pass: -out new; mv new own.pem",
            "openssl pkcs12",
        ),
        (
            "openssl crl2pkcs7 -nocrl -certfile own.pem -outform der -out new; mv new own.pem",
            "openssl pkcs7",
        ),
        (
            "openssl req -new -key own.key -subj /CN=own | openssl x509 -req -CA ca.pem -CAkey ca.key -sha1 -extfile leaf.ext -out own.pem",
            "SHA-1",
        ),
        // OpenSSL 3.2 and later write version 1 only on request.
        (
            "new='openssl req -new -key own.key -subj /CN=own'
             $new -x509v1 -config /dev/null -out own.pem || $new | openssl x509 -req -signkey own.key -out own.pem",
            "version 1",
        ),
    ] {
        files.issue("own", "/CN=own", P256, "ca", "sha256");
        files.sh(change);
        files.configure("own", "ca.pem", "");
        let (_, text) = files.check();
        assert!(text.contains(expected), "{change}: {text}");
    }
}

#[test]
fn command_line_accepts_each_certificate_that_its_server_serves() {
    let Some(files) = Files::new() else { return };
    files.create("ca", EC, "ca", CA);
    files.create("other", EC, "other", CA);
    files.configure("own", "ca.pem", "");
    for extension in [
        "basicConstraints=CA:TRUE",
        "extendedKeyUsage=anyExtendedKeyUsage",
        "certificatePolicies=critical,1.2.3",
    ] {
        files.create("own", EC, "ca", &format!("subjectAltName=IP:127.0.0.1\n{extension}"));
        let (_running, [port, _]) = files.serve(1);
        let done = files.health(port, "ca.pem");
        assert_eq!(done.code, 0, "{extension}: {}", done.stderr);
        let error = files.health(port, "other.pem").stderr;
        assert!(error.contains("unknown CA"), "{extension}: {error}");

        files.sign("own", "ca", &format!("subjectAltName=IP:127.0.0.2\n{extension}"));
        let (_running, [port, _]) = files.serve(1);
        let error = files.health(port, "ca.pem").stderr.to_lowercase().replace(' ', "");
        assert!(error.contains("notvalidforname"), "{extension}: {error}");
    }
}

#[test]
fn ec_key_needs_no_public_part() {
    let Some(files) = Files::new() else { return };
    files.create("ca", EC, "ca", CA);
    files.configure("own", "ca.pem", "");
    let pkcs8 = "openssl pkcs8 -topk8 -nocrypt";
    for (curve, format) in [(P256, pkcs8), (P256, "cat"), ("secp384r1", pkcs8), ("secp521r1", pkcs8)] {
        for name in ["own", "other"] {
            files.issue(name, "/CN=own", curve, "ca", "sha256");
            files.sh(&format!("openssl ec -in {name}.key -no_public | {format} >new; mv new {name}.key"));
        }
        assert_eq!(files.check(), (0, "c.toml: ok\n".to_owned()), "{curve}");
        let (_running, [port, _]) = files.serve(1);
        assert_eq!(files.health(port, "ca.pem").code, 0, "{curve}");
        files.sh("mv other.key own.key");
        assert!(files.check().1.contains("cannot be used together"), "{curve}");
    }
}

#[test]
fn unsupported_key_is_named_with_a_working_remedy() {
    let Some(files) = Files::new() else { return };
    files.create("ca", EC, "ca", CA);
    files.configure("own", "ca.pem", "");
    for (option, cause) in [("pubexp:3", "exponent 3"), ("bits:2432", "2432 bits"), ("primes:3", "two primes")] {
        files.create("own", &format!("RSA -pkeyopt rsa_keygen_{option}"), "ca", LEAF);
        for text in [files.check_as_etcd().text(), files.health(free_ports::<1>()[0], "ca.pem").stderr] {
            assert_contains(&text, &[cause, "`openssl genpkey -algorithm RSA`"]);
        }
    }
    files.create("own", "RSA", "ca", LEAF);
    let (_running, [port, _]) = files.serve(1);
    assert_eq!(files.health(port, "ca.pem").code, 0);

    let short = "RSA -pkeyopt rsa_keygen_bits:1024";
    files.create("short", short, "ca", LEAF);
    files.sh(&format!(
        "openssl s_client -connect 127.0.0.1:{port} -cert short.pem -key short.key -cipher DEFAULT@SECLEVEL=0 -tls1_2 || true"
    ));
    files.expect_log("1024 bits");
    files.create("ca", short, "ca", CA);
    let done = files.check_as_etcd();
    assert!(done.code == 1 && done.text().contains("1024 bits"), "{}", done.text());
}

#[test]
fn unsupported_name_constraint_is_named_with_a_working_remedy() {
    let Some(files) = Files::new() else { return };
    files.configure("own", "ca.pem", "");
    let supported = format!("{CA}nameConstraints=permitted;DNS:example.org,permitted;IP:127.0.0.0/255.0.0.0");
    let names = "subjectAltName=IP:127.0.0.1,DNS:a.example.org,URI:spiffe://example.org/a,email:a@example.org";
    for (constraint, kind) in [
        ("permitted;URI:example.org", "URIs"),
        ("excluded;email:example.com", "email"),
        ("permitted;dirName:domain", "subjects"),
    ] {
        let cause = format!("name constraints for {kind}");
        files.create("ca", EC, "ca", &format!("{supported},{constraint}"));
        files.create("own", EC, "ca", names);
        let text = files.check_as_etcd().text();
        for start in [
            "problem: tls.client.ca",
            "problem: tls.peer.cert",
            "problem: --peer-client-cert-file",
        ] {
            assert!(text.lines().any(|line| line.starts_with(start) && line.contains(&cause)), "{text}");
        }
        let (_running, ports) = files.serve(1);
        assert_eq!(files.is_accepted("own", ports), [false; 2]);
        files.expect_log("invalid peer certificate: the certificate");
        assert!(files.health(ports[0], "ca.pem").stderr.contains(&cause));

        files.sign("ca", "ca", &supported);
        assert_eq!(files.check_as_etcd().code, 0);
        let (_running, ports) = files.serve(1);
        assert_eq!(files.is_accepted("own", ports), [true; 2]);
    }
    // No property of a certificate lifts a supported constraint.
    files.create("outside", EC, "ca", "subjectAltName=DNS:example.com\nbasicConstraints=CA:TRUE");
    let (_running, ports) = files.serve(1);
    assert_eq!(files.is_accepted("outside", ports), [false; 2]);
    files.expect_log("CA:TRUE, which is not supported below a CA with name constraints");
    files.configure("outside", "ca.pem", "");
    let (_, text) = files.check();
    for key in ["tls.client.cert", "tls.peer.cert"] {
        assert!(text.lines().any(|line| line.contains(key) && line.contains("CA:TRUE")), "{text}");
    }
}

#[test]
fn unsupported_ca_without_clients_can_be_removed() {
    let Some(files) = Files::new() else { return };
    files.configure("own", "ca.pem", "");
    files.create("used", EC, "used", CA);
    files.create("own", EC, "used", LEAF);
    files.create("unused", EC, "unused", &format!("{CA}nameConstraints=permitted;URI:example.org"));
    files.sh("cat used.pem unused.pem >ca.pem");
    let done = files.check_as_etcd();
    let has_advice = |line: &str| line.contains("CN=unused") && line.contains("remove it from that file");
    assert!(done.code == 1 && done.text().lines().any(has_advice), "{}", done.text());

    files.sh("cp used.pem ca.pem");
    assert_eq!(files.check_as_etcd().code, 0);
    let (_running, ports) = files.serve(1);
    assert_eq!(files.is_accepted("own", ports), [true; 2]);
}

#[test]
fn critical_policy_constraint_is_named_with_a_working_remedy() {
    let Some(files) = Files::new() else { return };
    files.create("ca", EC, "ca", CA);
    files.create(
        "middle",
        EC,
        "ca",
        &format!("{CA}policyConstraints=critical,inhibitPolicyMapping:0"),
    );
    files.create("own", EC, "middle", LEAF);
    files.sh("cat middle.pem >>own.pem");
    files.configure("own", "ca.pem", "");
    let done = files.check_as_etcd();
    assert!(done.code == 1 && done.text().contains("policyConstraints"), "{}", done.text());
    let (_running, ports) = files.serve(1);
    assert_eq!(files.is_accepted("own", ports), [false; 2]);
    files.expect_log("add this certificate to the CA file");

    files.sh("cat middle.pem >>ca.pem");
    assert_eq!(files.check_as_etcd().code, 0);
    let (_running, [port, _]) = files.serve(2);
    assert_eq!(files.health(port, "ca.pem").code, 0);
}

#[test]
fn restriction_of_an_issuer_is_enforced_and_named_with_a_working_remedy() {
    let Some(files) = Files::new() else { return };
    files.create("ca", EC, "ca", CA);
    files.create("middle", EC, "ca", CA);
    let both = ["tls.client.cert", "tls.peer.cert"];
    // The second verifier decides on a leaf with `CA:TRUE`.
    for leaf in [LEAF, "basicConstraints=CA:TRUE\nsubjectAltName=IP:127.0.0.1"] {
        files.create("own", EC, "middle", leaf);
        files.sh("cp own.pem alone.pem");
        for (restricted, extensions, cause, keys) in [
            ("ca", "basicConstraints=CA:TRUE,pathlen:0", "pathlen:0", &both[..]),
            (
                "middle",
                "basicConstraints=CA:TRUE\nkeyUsage=digitalSignature",
                "without keyCertSign",
                &both,
            ),
            (
                "ca",
                "basicConstraints=CA:TRUE\nextendedKeyUsage=clientAuth",
                "without serverAuth",
                &both,
            ),
            (
                "ca",
                "basicConstraints=CA:TRUE\nextendedKeyUsage=serverAuth",
                "without clientAuth",
                &["tls.client.ca", "tls.peer.cert"],
            ),
        ] {
            files.sign(restricted, "ca", extensions);
            files.sh("cat alone.pem middle.pem >own.pem");
            files.configure("own", "ca.pem", "");
            let (_, text) = files.check();
            let lines = Vec::from_iter(
                text.lines()
                    .filter(|line| line.contains(cause) && line.contains(&format!("CN={restricted}"))),
            );
            assert!(
                lines.len() == keys.len() && keys.iter().all(|key| lines.iter().any(|line| line.contains(key))),
                "{text}"
            );
            let done = files.check_as_etcd();
            assert!(done.code == 1 && done.text().contains(cause), "{}", done.text());

            let (running, ports) = files.serve(1);
            let [rejects_client, rejects_server] = ["serverAuth", "clientAuth"].map(|other| !cause.contains(other));
            assert_eq!(files.is_accepted("own", ports), [!rejects_client; 2], "{cause}");
            if rejects_client {
                files.expect_log(cause);
            }
            let error = files.health(ports[0], "ca.pem").stderr;
            assert_eq!(error.contains(cause), rejects_server, "{cause}: {error}");
            drop(running);

            files.sign(restricted, "ca", &CA.replace("TRUE", "TRUE,pathlen:1"));
            files.sh("cat alone.pem middle.pem >own.pem");
            assert_eq!(files.check(), (0, "c.toml: ok\n".to_owned()), "{cause}");
        }
        let (_running, [port, _]) = files.serve(2);
        assert_eq!(files.health(port, "ca.pem").code, 0);
    }
}

#[test]
fn member_does_not_connect_to_a_peer_whose_ca_is_only_for_clients() {
    let Some(files) = Files::new() else { return };
    files.create("ca", EC, "ca", &format!("{CA}extendedKeyUsage=clientAuth"));
    files.create("own", EC, "ca", LEAF);
    files.configure("own", "ca.pem", "");
    let _running = files.start(2);
    files.expect_log("without serverAuth");
}

#[test]
fn config_check_names_a_restriction_without_the_ca_file() {
    let Some(files) = Files::new() else { return };
    files.write("c.toml", "[tls.client]\ncert = \"own.pem\"\nkey = \"own.key\"\n");
    files.create("ca", EC, "ca", CA);
    for (extensions, cause) in [
        ("basicConstraints=CA:TRUE\nkeyUsage=digitalSignature", "without keyCertSign"),
        (CA, "c.toml: ok"),
    ] {
        files.create("middle", EC, "ca", extensions);
        files.create("own", EC, "middle", LEAF);
        files.sh("cat middle.pem >>own.pem");
        let (_, text) = files.check();
        assert!(text.lines().next().unwrap().contains(cause), "{text}");
    }

    // The root is only in a file for another purpose.
    files.sign("ca", "ca", "basicConstraints=CA:TRUE,pathlen:0");
    files.sh("printf '[cluster]\\njoin_ca = \"ca.pem\"\\n' >>c.toml");
    let (_, text) = files.check();
    assert_contains(&text, &["tls.client.cert", "pathlen:0"]);
}

#[test]
fn revoked_ca_in_the_ca_file_admits_no_certificate_below_it() {
    let Some(files) = Files::new() else { return };
    let ca = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign,cRLSign\n";
    for (name, issuer) in [("root", "root"), ("team", "root"), ("group", "team"), ("other", "root")] {
        files.create(name, EC, issuer, ca);
    }
    let leaves = [
        ("own", "root"),
        ("carol", "other"),
        ("alice", "team"),
        ("bob", "group"),
        ("pinned", "team"),
    ];
    for (name, issuer) in leaves {
        files.create(name, EC, issuer, LEAF);
    }
    files.write(
        "ca.cnf",
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=9\n",
    );
    let by = |name: &str| format!("openssl ca -config ca.cnf -cert {name}.pem -keyfile {name}.key");
    let (root, team) = (by("root"), by("team"));
    files.sh(&format!(
        "cat group.pem pinned.pem team.pem other.pem root.pem >ca.pem; touch index
         {team} -gencrl >team.crl; {root} -gencrl | cat - team.crl >all.crl"
    ));
    files.configure("own", "ca.pem", "crl = \"all.crl\"");
    assert!(!files.check().1.contains("revoked"));
    let accepted = |ports| leaves.map(|(name, _)| files.is_accepted(name, ports));
    let (running, ports) = files.serve(1);
    assert_eq!(accepted(ports), [[true; 2]; 5]);

    files.sh(&format!(
        "{root} -revoke team.pem; {root} -gencrl | cat - team.crl >new.crl; mv new.crl all.crl"
    ));
    let (code, text) = files.check();
    let is_named = |name: &str| text.lines().any(|line| line.contains(name) && line.contains("revoked"));
    assert!(
        code == 0 && is_named("CN=team") && is_named("CN=group") && !is_named("CN=other"),
        "{text}"
    );
    let as_etcd = files.check_as_etcd();
    let text = as_etcd.text() + &as_etcd.stderr;
    assert!(as_etcd.code == 1 && text.contains("is revoked"), "{text}");
    running[0].signal("HUP");
    let expected = [[true; 2], [true; 2], [false; 2], [false; 2], [false; 2]];
    until("the reload", || accepted(ports) == expected);
    files.expect_log("is revoked");
    drop(running);
    let (running, ports) = files.serve(1);
    assert_eq!(accepted(ports), expected);
    drop(running);

    // The revocation cannot be found without the certificate of `team`.
    files.sh(&format!("cat group.pem root.pem >short.pem; {root} -gencrl >root.crl"));
    files.configure("own", "short.pem", "crl = \"root.crl\"");
    assert!(files.check().1.contains("without its issuer O=Org, CN=team"));
    files.sh("cat team.pem >>short.pem");
    let text = files.check().1;
    assert!(text.contains("CN=group in short.pem, or its issuer, is revoked") && !text.contains("without its"));
    files.configure("own", "ca.pem", "crl = \"all.crl\"");

    // The advised step: a new certificate for the same key.
    files.sign("team", "root", ca);
    files.sh("cat team.pem >>ca.pem");
    let as_etcd = files.check_as_etcd();
    assert!(as_etcd.code == 0 && !as_etcd.text().contains("revoked"), "{}", as_etcd.text());
    let (_running, ports) = files.serve(1);
    assert_eq!(accepted(ports), [[true; 2]; 5]);
}

#[test]
fn list_of_a_root_spares_the_intermediate_of_another_root_with_the_same_name_and_its_own_list() {
    let Some(files) = Files::new() else { return };
    let ca = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign,cRLSign\n";
    files.create("root", EC, "root", ca);
    files.create("team", EC, "root", ca);
    files.create("alice", EC, "team", LEAF);
    files.sh("mv root.pem old.pem; mv root.key old.key");
    files.create("root", EC, "root", ca);
    files.create("own", EC, "root", LEAF);
    files.write(
        "ca.cnf",
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=9\n",
    );
    // A list has only serial numbers, so it can also mean a certificate of the new root.
    let by = |name: &str| format!("openssl ca -config ca.cnf -cert {name}.pem -keyfile {name}.key");
    let (root, old) = (by("root"), by("old"));
    files.sh(&format!(
        "cat team.pem old.pem root.pem >ca.pem; touch index; {old} -gencrl >old.crl
         {root} -revoke team.pem; {root} -gencrl >root.crl; cp root.crl all.crl"
    ));
    files.configure("own", "ca.pem", "crl = \"all.crl\"");
    let (running, ports) = files.serve(1);
    let reload = |lists: &str, is_accepted: bool| {
        files.sh(&format!("{lists} | cat - root.crl >new.crl; mv new.crl all.crl"));
        running[0].signal("HUP");
        until("the reload", || files.is_accepted("alice", ports) == [is_accepted; 2]);
    };
    // After a change of its key, a root signs one list for all of its certificates.
    assert_eq!(files.is_accepted("alice", ports), [false; 2]);
    assert_eq!(files.check_as_etcd().code, 1);

    reload("cat old.crl", true);
    assert!(files.check().1.contains("CN=team in ca.pem still admits"));
    assert_eq!(files.check_as_etcd().code, 0);

    // The advised step for a revocation.
    reload(&format!("{old} -gencrl"), false);
    assert!(!files.check().1.contains("still admits"));

    // The advised step for a certificate that stays in use.
    reload("cat old.crl", true);
    let advice = "To keep it, replace it in ca.pem with a certificate that has the same key and another serial number";
    assert!(files.check().1.contains(advice), "{}", files.check().1);
    files.sign("team", "old", ca);
    files.sh("cat team.pem old.pem root.pem >ca.pem");
    assert!(!files.check().1.contains("still admits"));
    drop(running);
    let (_running, ports) = files.serve(1);
    assert_eq!(files.is_accepted("alice", ports), [true; 2]);
}

#[test]
fn backup_enforces_the_restrictions_of_issuers_and_keeps_its_options() {
    let Some(files) = Files::new() else { return };
    files.create(
        "ca",
        EC,
        "ca",
        "basicConstraints=critical,CA:TRUE,pathlen:0\nkeyUsage=keyCertSign\n",
    );
    files.create("user", EC, "ca", CA);
    files.create("valid", EC, "ca", LEAF);
    files.create("forged", EC, "user", LEAF);
    files.sh("cat user.pem >>forged.pem");
    // A member stands in for the store. Any status shows that the request was sent.
    let [(_valid, [valid, _]), (_forged, [forged, _])] = ["valid", "forged"].map(|name| {
        files.write("c.toml", &format!("[tls.client]\ncert = \"{name}.pem\"\nkey = \"{name}.key\"\n"));
        files.serve(1)
    });
    let list = |port: u16, variables: &[(&str, &str)]| {
        let mut command = metcd();
        command.args(["backup", "list", &format!("s3://bucket?endpoint=https://127.0.0.1:{port}")]);
        command.env_clear().env("SSL_CERT_FILE", "ca.pem");
        command.envs([("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]);
        run(command.envs(variables.iter().copied()).current_dir(&files.0), b"").stderr
    };
    let is_sent = |error: String| error.contains("status code");
    assert!(is_sent(list(valid, &[("AWS_CONNECT_TIMEOUT", "1min 30 seconds")])));
    assert!(is_sent(list(valid, &[("AWS_HTTP1_ONLY", "off")])));
    let error = list(forged, &[]);
    assert!(error.contains("pathlen") && !error.contains("status code"), "{error}");
    assert!(is_sent(list(forged, &[("AWS_ALLOW_INVALID_CERTIFICATES", "true")])));

    // This proxy never responds.
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", proxy.local_addr().unwrap());
    let error = list(valid, &[("AWS_PROXY_URL", &url), ("AWS_TIMEOUT", "200ms")]);
    assert!(error.contains("timed out"), "{error}");
    let ca = std::fs::read_to_string(files.0.path().join("ca.pem")).unwrap();
    let mut variables = vec![("AWS_PROXY_URL", &*url), ("AWS_PROXY_EXCLUDES", "127.0.0.1")];
    variables.push(("SSL_CERT_FILE", "user.pem"));
    assert!(!is_sent(list(valid, &variables)));
    variables.push(("AWS_PROXY_CA_CERTIFICATE", &ca));
    assert!(is_sent(list(valid, &variables)));
}
