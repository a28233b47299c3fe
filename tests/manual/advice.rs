//! Compares `tests/advice.md` with the messages of the program and with the tests.

use crate::page::{Page, code_spans, files, read};
use crate::reference::source;

const LIST: &str = "tests/advice.md";

/// Returns whether a line of code has a message that advises a deletion, a compaction, a removal or force.
fn is_advice(line: &str) -> bool {
    const BEFORE: [&str; 9] = ["\"", ": ", "; ", ", ", ". ", " or ", " and ", " then ", " first "];
    const VERBS: [&str; 7] = ["delete ", "remove ", "compact ", "erase ", "empty th", "empty it", "discard "];
    const COMMANDS: [&str; 11] = [
        " --force",
        " --delete",
        " --batches",
        "`metcd del",
        "`metcd compact",
        "`metcd member remove",
        // The parts of `Steps`: a command, and the end of the text before it.
        "\"member remove {",
        ", run \"",
        " with \"",
        "run `metcd recover",
        "} compact ",
    ];
    let Some(start) = line.find('"') else { return false };
    // DELETE is a method.
    let text = line[start..].replace("DELETE", "").to_lowercase();
    // Examples in the help are no advice.
    if text.contains("\\n  metcd ") {
        return false;
    }
    let mut verbs = VERBS.iter().flat_map(|verb| text.match_indices(verb));
    verbs.any(|(at, _)| BEFORE.iter().any(|before| text[..at].ends_with(before))) || COMMANDS.iter().any(|command| text.contains(command))
}

#[test]
fn each_message_with_destructive_advice_is_listed() {
    let rows = Page::open(LIST).rows("Message");
    let phrases = Vec::from_iter(rows.iter().flat_map(|row| code_spans(&row[0])));
    let code = source("src") + &source("clients/rust/src");
    let is_listed = |line: &str| phrases.iter().any(|phrase| line.contains(phrase));
    let unlisted = Vec::from_iter(code.lines().filter(|line| is_advice(line) && !is_listed(line)));
    assert!(
        unlisted.is_empty(),
        "follow this advice in a test, and add it to {LIST}: {unlisted:#?}"
    );
    let outdated = Vec::from_iter(phrases.iter().filter(|phrase| !code.contains(**phrase)));
    assert!(outdated.is_empty(), "{LIST} has phrases that no message contains: {outdated:#?}");
}

#[test]
fn each_listed_test_exists() {
    let tests: String = ["tests", "src"]
        .into_iter()
        .flat_map(|top| files(top, "rs"))
        .map(|file| read(&file))
        .collect();
    for row in Page::open(LIST).rows("Message") {
        for name in code_spans(&row[1]) {
            assert!(tests.contains(&format!("fn {name}(")), "{LIST}: {name}");
        }
    }
}

#[test]
fn advice_differs_from_reports_and_code() {
    for line in [r#""full: delete keys""#, r#""It is lost. Remove it""#, r#""override with --force""#] {
        assert!(is_advice(line), "{line}");
    }
    for line in [r#""cannot delete the file""#, "let (add, remove ) = change;"] {
        assert!(!is_advice(line), "{line}");
    }
}
