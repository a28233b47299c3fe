//! The hunks of a unified diff between two texts.
//!
//! `similar::TextDiff` would compile each of its algorithms for several types, which adds 10 s to a release build.

use std::time::{Duration, Instant};

use similar::algorithms::{Capture, Compact, IdentifyDistinct, Replace, myers};
use similar::udiff::UnifiedHunkHeader;
use similar::{DiffableStr as _, group_diff_ops};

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
    let deadline = Some(Instant::now() + TIMEOUT);
    let ids = IdentifyDistinct::<u32>::new(&old, 0..old.len(), &new, 0..new.len());
    let (old_ids, new_ids) = (ids.old_lookup(), ids.new_lookup());
    let mut found = Compact::new(Replace::new(Capture::new()), old_ids, new_ids);
    let Ok(()) = myers::diff_deadline(&mut found, old_ids, ids.old_range(), new_ids, ids.new_range(), deadline);
    let mut text = String::new();
    for hunk in group_diff_ops(found.into_inner().into_inner().into_ops(), CONTEXT_LINES) {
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
            for _ in 0..random.random_range(0..8) {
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
