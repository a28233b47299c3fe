//! The hunks of a unified diff between two texts.
//!
//! `similar::TextDiff` would compile each of its algorithms for several types, which adds 10 s to a release build.

use std::iter::zip;
use std::time::{Duration, Instant};

use similar::algorithms::{Capture, Compact, DiffHook as _, IdentifyDistinct, NoFinishHook, Replace, myers};
use similar::udiff::UnifiedHunkHeader;
use similar::{DiffOp, DiffableStr as _, group_diff_ops};

/// The search for the shortest diff is quadratic. After this time, the remaining lines are shown as replaced.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Number of unchanged lines before and after a change.
const CONTEXT_LINES: usize = 3;

/// Returns the hunks without the two lines that name the texts. Equal texts have none.
pub(super) fn hunks(old: &str, new: &str) -> String {
    // Values rarely have a trailing newline, so mention it only if it changed.
    let is_told = !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
    let missing_newline = if is_told { "\n\\ No newline at end of file\n" } else { "\n" };
    let (old, new) = (old.tokenize_lines(), new.tokenize_lines());
    let mut text = String::new();
    for hunk in group_diff_ops(operations(&old, &new), CONTEXT_LINES) {
        text += &format!("{}\n", UnifiedHunkHeader::new(&hunk));
        for change in hunk.iter().flat_map(|operation| operation.iter_changes(&old, &new)) {
            let line = change.value();
            text += &format!(
                "{}{line}{}",
                change.tag(),
                if line.ends_with_newline() { "" } else { missing_newline }
            );
        }
    }
    text
}

fn operations(old: &[&str], new: &[&str]) -> Vec<DiffOp> {
    // Hashing only the changed middle keeps a small edit of a large text fast.
    let start = zip(old, new).take_while(|(old, new)| old == new).count();
    let from_the_end = zip(old[start..].iter().rev(), new[start..].iter().rev());
    let tail = from_the_end.take_while(|(old, new)| old == new).count();
    let (old_end, new_end) = (old.len() - tail, new.len() - tail);
    let ids = IdentifyDistinct::<u32>::new(old, start..old_end, new, start..new_end);
    let mut found = Compact::new(Replace::new(Capture::new()), old, new);
    if start > 0 {
        let Ok(()) = found.equal(0, 0, start);
    }
    let (mut middle, deadline) = (NoFinishHook::new(&mut found), Some(Instant::now() + TIMEOUT));
    let Ok(()) = myers::diff_deadline(
        &mut middle,
        ids.old_lookup(),
        ids.old_range(),
        ids.new_lookup(),
        ids.new_range(),
        deadline,
    );
    if tail > 0 {
        let Ok(()) = found.equal(old_end, new_end, tail);
    }
    let Ok(()) = found.finish();
    found.into_inner().into_inner().into_ops()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_trailing_newline_is_mentioned_only_if_it_changed() {
        assert_eq!(hunks("a", "b"), "@@ -1 +1 @@\n-a\n+b\n");
        assert_eq!(hunks("", "b"), "@@ -0,0 +1 @@\n+b\n");
        assert_eq!(hunks("a\n", "a"), "@@ -1 +1 @@\n-a\n+a\n\\ No newline at end of file\n");
        assert_eq!([hunks("", ""), hunks("a\nb", "a\nb")], ["", ""]);
    }

    #[test]
    fn hunks_equal_those_of_the_library() {
        for seed in 0..300 {
            let mut random = StdRng::seed_from_u64(seed);
            let kinds = random.random_range(2..200);
            let mut lines: Vec<String> = (0..seed).map(|_| format!("{}\n", random.random_range(0..kinds))).collect();
            let old = lines.concat();
            let edits = if seed % 10 == 0 { seed } else { random.random_range(0..8) };
            for _ in 0..edits {
                let start = random.random_range(0..=lines.len());
                let end = lines.len().min(start + random.random_range(0..4));
                let added = (0..random.random_range(0..4)).map(|_| format!("{}\n", random.random_range(0..kinds)));
                lines.splice(start..end, added);
            }
            let new = lines.concat();
            let expected = similar::TextDiff::from_lines(&old, &new).unified_diff().to_string();
            assert_eq!(hunks(&old, &new), expected, "seed {seed}");
        }
    }
}
