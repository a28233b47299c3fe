//! Divides a message that advises several commands into lines.

const COMMAND_START: &str = "`metcd ";

/// Returns the lines of a message. With two or more commands in backticks, each sentence and each command starts its own line.
pub(super) fn lines(message: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut rest = message;
    while let Some((before, command, after)) = next_command(rest) {
        commands.push((before, command));
        rest = after;
    }
    if commands.len() < 2 {
        return vec![message.to_owned()];
    }
    let (mut lines, mut line) = (Vec::new(), String::new());
    for (number, (prose, command)) in commands.into_iter().chain([(rest, "")]).enumerate() {
        let mut parts = sentences(prose);
        let is_between_commands = number > 0 && !command.is_empty();
        if parts.len() == 1 && is_between_commands {
            parts = clauses(prose);
        }
        let last = parts.pop().unwrap_or_default();
        for part in parts {
            lines.push(std::mem::take(&mut line) + part.trim_end());
        }
        line = line + last + command;
    }
    lines.push(line);
    lines
}

/// Splits a text around its first command. A quoted argument can contain a backtick.
fn next_command(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_at(text.find(COMMAND_START)?);
    let (mut is_quoted, mut has_escapes, mut is_escaped, mut previous) = (false, true, false, ' ');
    for (at, c) in rest.char_indices().skip(1) {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' if has_escapes => is_escaped = true,
            '\'' => {
                is_quoted = !is_quoted;
                has_escapes = !is_quoted || previous == '$';
            }
            '`' if !is_quoted => {
                let (command, after) = rest.split_at(at + 1);
                return Some((before, command, after));
            }
            _ => {}
        }
        previous = c;
    }
    None
}

fn sentences(mut prose: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    loop {
        let mut ends = prose.match_indices(". ").map(|(at, _)| prose.split_at(at + ". ".len()));
        let Some((sentence, rest)) = ends.find(|(_, rest)| rest.starts_with(char::is_uppercase)) else {
            parts.push(prose);
            return parts;
        };
        parts.push(sentence);
        prose = rest;
    }
}

/// Splits after the first clause, or else before the first word.
fn clauses(prose: &str) -> Vec<&str> {
    let clause_end = [", ", "; ", ": "].iter().filter_map(|mark| prose.find(mark)).min();
    let (first, second) = prose.split_at(clause_end.map_or(0, |at| at + 1));
    vec![first, second.trim_start()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_of_several_commands_has_its_own_line() {
        for expected in [
            &["full. See `metcd du`, or `?timeout=`. Then retry"][..],
            &["full: run `metcd du` first,", "then `metcd compact --all` (code)"],
            &["full.", "Run `metcd du`.", "It's slow, e.g. here.", "Run `metcd ls`.", "Retry"],
            &["run `metcd ls 'a`. B'\\''`'`", "or `metcd ls $'\\'`, '`"],
        ] {
            assert_eq!(lines(&expected.join(" ")), expected);
        }
    }
}
