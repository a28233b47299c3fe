//! `import` of CSV and of hand-written JSON lines.

use crate::import::{clear, imports, rejects};
use crate::support::{Server, marked_utf16};

const CSV: &[&str] = &["--format", "csv"];

#[test]
fn spreadsheet_dialects_yield_the_same_keys() {
    let server = Server::start();
    let utf16 = marked_utf16("a\t1,5\r\nb\tä €\r\n");
    for (input, header_line, warning) in [
        ("a,\"1,5\"\nb,ä €".as_bytes(), "0", ""),
        ("\u{feff}a,\"1,5\",\r\n,,\r\n\r\nb,ä €,\r\n,,\r\n".as_bytes(), "0", ""),
        ("a;1,5\rb;ä €\r".as_bytes(), "0", ""),
        ("sep=;\r\n\"a\";\"1,5\"\r\n\"b\";\"ä €\"\r\n".as_bytes(), "0", ""),
        (";;\n;a;1,5\n;b;ä €\n".as_bytes(), "0", ""),
        ("Value|Key\n1,5|a\nä €|b\n".as_bytes(), "", ""),
        (&utf16, "0", ""),
        (
            "key;value;note\na;1,5;\nb;ä €;note\n".as_bytes(),
            "",
            "other cells are ignored (affected rows: 1, first in line 3)",
        ),
        ("Settings, May\n\nName;Value\na;1,5\nb;ä €\n".as_bytes(), "3", ""),
    ] {
        let mut flags = CSV.to_vec();
        if !header_line.is_empty() {
            rejects(&server, CSV, input, &format!("--header-line {header_line}"));
            flags.extend(["--header-line", header_line]);
        }
        let stderr = imports(&server, &flags, input, 2);
        assert!(
            stderr.contains(warning) && stderr.lines().count() == usize::from(!warning.is_empty()),
            "{stderr}"
        );
        assert_eq!(server.ok(&["ls", "--values"]), "a\t1,5\nb\tä €\n", "{}", input.escape_ascii());
        clear(&server);
    }
}

#[test]
fn cells_are_verbatim_and_ttl_column_is_applied() {
    let server = Server::start();
    let input = "key,value,ttl\na,\"x\r\n\"\"y\"\";\",\nb,,1h\nc,\" 007\",\nd,5\" disk,\n";
    assert_eq!(imports(&server, CSV, input, 4), "");
    for (key, value) in [("a", "x\r\n\"y\";"), ("b", ""), ("c", " 007"), ("d", "5\" disk")] {
        let kv = server.json(&["get", key]);
        assert_eq!((kv["value"].as_str(), kv["lease"].is_string()), (Some(value), key == "b"));
    }
}

#[test]
fn invalid_table_reports_its_line_and_writes_nothing() {
    let server = Server::start();
    for (input, error) in [
        (&b"a,1\r\n\r\nb,\"2\r\nc,3\r\n"[..], "line 3: a quoted cell"),
        (b"a,\"1\nb,\"2\"\n", "line 1: a quoted cell"),
        (b"a,1\rb,1,5\r", "line 2: this row has more cells"),
        (b"a,1\nb\n", "line 2: expected a key and a value"),
        (b"a,1\n,2\n", "line 2: the key is empty"),
        (b"a,1\nkey,value\nb,2\n", "--header-line 2"),
        (b"a,\xc3\xa4\nb,\xe4\n", "line 2: not UTF-8"),
        (b"key,value,ttl\na,1,soon\n", "line 2: `ttl`"),
        (b"", "the input is empty"),
    ] {
        rejects(&server, CSV, input, error);
    }
    assert_eq!(server.ok(&["ls"]), "");
}

#[test]
fn extension_selects_csv_and_options_override_detection() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("table.CSV");
    std::fs::write(&file, "Schlüssel:Wert\na,b:1\n").unwrap();
    server.ok(&["import", file.to_str().unwrap(), "--delimiter", ":", "--header-line", "1"]);
    imports(&server, &["--format", "csv", "--header-line", "0"], "key,value\n", 1);
    assert_eq!(server.ok(&["ls", "--values"]), "a,b\t1\nkey\tvalue\n");
    assert!(server.fails(2, &["import", "--delimiter", ";"]).contains("--format csv"));
}

#[test]
fn only_exports_need_an_end_line() {
    let server = Server::start();
    imports(&server, &[], "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}", 2);
    imports(
        &server,
        &[],
        r#"{"key":"Yw==","create_revision":2,"mod_revision":2,"version":1,"value":"Mw=="}"#,
        1,
    );
    assert_eq!(server.ok(&["ls", "--values"]), "a\t1\nb\t2\nc\t3\n");
    rejects(&server, &[], server.ok(&["export"]).lines().next().unwrap(), "truncated");
    rejects(&server, &[], "", "no keys and no end line");
}

#[test]
fn null_value_is_rejected() {
    let server = Server::start();
    rejects(&server, &[], r#"[{"key":"a","value":null}]"#, "`value` is null");
    rejects(&server, &[], r#"[{"key":"a","value_base64":null}]"#, "`value` is null");
    server.fails(3, &["get", "a"]);
}
