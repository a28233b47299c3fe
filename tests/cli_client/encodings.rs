//! A text file in each way of saving it gives the right values, or an error that names the cause.

use std::fs;

use encoding_rs::Encoding;
use metcd_harness::assert_contains;

use crate::import::{clear, imports, rejects};
use crate::support::{Server, run};

/// Returns each format with a file that sets `a` to 1, and in its third line, `city`.
fn files(city: &str) -> [(&'static str, String); 5] {
    [
        ("env", format!("#\na=1\ncity={city}\n")),
        ("properties", format!("#\na: 1\ncity: {city}\n")),
        ("csv", format!("key;value\na;1\ncity;{city}\n")),
        ("json-map", format!("{{\n\"a\":1,\n\"city\":\"{city}\"}}\n")),
        (
            "json",
            format!("{{\"key\":\"a\",\"value\":\"1\"}}\n\n{{\"key\":\"city\",\"value\":\"{city}\"}}\n"),
        ),
    ]
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

#[track_caller]
fn assert_imported(server: &Server, flags: &[&str], bytes: &[u8], city: &str) {
    imports(server, flags, bytes, 2);
    assert_eq!(server.ok(&["ls", "--values"]), format!("a\t1\ncity\t{city}\n"), "{flags:?}");
    clear(server);
}

#[track_caller]
fn assert_rejected(server: &Server, flags: &[&str], bytes: &[u8], cause: &str) {
    rejects(server, flags, bytes, cause);
    rejects(server, flags, bytes, "--encoding LABEL");
    assert_eq!(server.ok(&["ls"]), "", "{flags:?}");
}

#[test]
fn a_byte_order_mark_selects_the_encoding_of_each_format() {
    let (server, city) = (Server::start(), "Łódź東京𝄞");
    for (format, text) in files(city) {
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [
            marked.clone().into(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
        ] {
            assert_imported(&server, &["--format", format], &bytes, city);
            assert_imported(&server, &["--format", format, "--encoding=windows-1252"], &bytes, city);
        }
    }
}

#[test]
fn another_encoding_needs_its_label() {
    let server = Server::start();
    for (label, city) in [
        ("latin1", "Köln€"),
        ("windows-1250", "Łódź"),
        ("cp1251", "Москва"),
        ("macintosh", "Zürich"),
        // The second byte of the last character is a backslash in ASCII.
        ("Shift_JIS", "東京表"),
    ] {
        for (format, text) in files(city) {
            let (bytes, ..) = Encoding::for_label(label.as_bytes()).unwrap().encode(&text);
            assert_rejected(&server, &["--format", format], &bytes, "line 3: not UTF-8");
            assert_imported(&server, &["--format", format, "--encoding", label], &bytes, city);
        }
    }
    assert_rejected(
        &server,
        &["--format=env", "--encoding=sjis"],
        b"a=1\nb=\x93\n",
        "line 2: not Shift_JIS",
    );
    assert!(server.fails(2, &["import", "--encoding=ansi"]).contains("windows-1252"));
}

#[test]
fn utf16_without_a_mark_needs_its_label() {
    let server = Server::start();
    for (format, text) in files("Köln") {
        for (label, bytes) in [
            ("utf-16le", utf16(&text, u16::to_le_bytes)),
            ("utf-16be", utf16(&text, u16::to_be_bytes)),
        ] {
            assert_rejected(&server, &["--format", format], &bytes, "UTF-16 without a byte-order mark");
            assert_rejected(&server, &[], &bytes, "UTF-16 without a byte-order mark");
            assert_imported(&server, &["--format", format, "--encoding", label], &bytes, "Köln");
        }
    }
}

#[test]
fn an_invalid_byte_at_the_end_of_a_file_prevents_each_write() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    for (name, line) in [
        ("a.env", "K#=v\r"),
        ("a.csv", "K#,v\r\n"),
        ("a.jsonl", "{\"key\":\"K#\",\"value\":\"v\"}\n"),
    ] {
        let text = String::from_iter((0..5000).map(|number| line.replace('#', &number.to_string())));
        let truncated = [utf16(&format!("\u{feff}{text}"), u16::to_le_bytes), b"K".to_vec()].concat();
        for (bytes, cause) in [([text.as_bytes(), b"\xe4"].concat(), "UTF-8"), (truncated, "UTF-16LE")] {
            let file = dir.path().join(name);
            fs::write(&file, bytes).unwrap();
            let error = server.fails(1, &["import", file.to_str().unwrap()]);
            assert!(error.contains(&format!("line 5001: not {cause}")), "{error}");
        }
    }
    assert_eq!(server.ok(&["ls"]), "");
}

#[test]
fn the_other_readers_name_the_line_and_the_cause() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("file").display().to_string();
    for (bytes, cause) in [
        (b"# K\xf6ln".to_vec(), "not UTF-8"),
        (utf16("# Koeln", u16::to_le_bytes), "UTF-16 without a byte-order mark"),
    ] {
        fs::write(&file, &bytes).unwrap();
        for done in [
            server.metcd(&["config", "check", &file]),
            server.metcd(&["etcd", "--config-file", &file]),
            server.metcd(&["txn", &file]),
            server.metcd_with(&["shell"], &bytes),
            server.metcd_with(&["user", "add", "alice", "--password"], &bytes),
            run(server.command().arg("ls").env("METCD_TOKEN_FILE", &file), b""),
        ] {
            let error = done.text() + &done.stderr;
            let has_line = error.contains("line 1") || error.contains("file:1");
            assert!(done.code != 0 && has_line && error.contains(cause), "{error}");
        }
    }
    fs::write(&file, utf16("-----BEGIN CERTIFICATE-----\n", u16::to_le_bytes)).unwrap();
    let error = server.fails(2, &["ls", "--cacert", &file]);
    assert!(error.contains("UTF-16 without a byte-order mark"), "{error}");
}

#[test]
fn no_part_of_an_invalid_line_of_a_script_is_executed() {
    let server = Server::start();
    let done = server.metcd_with(&["shell"], b"set a 1\nset a 2\xff\xffdel a\nset b 1\0del a\nset c 1\n");
    assert_contains(&done.stderr, &["line 2", "line 3"]);
    assert_eq!(server.ok(&["ls", "--values"]), "a\t1\nc\t1\n");
}
