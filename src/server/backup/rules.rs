//! PURE: the rules for several clusters and histories in one destination. `clusters.rs` reads their inputs.
//!
//! A *history* is a complete backup: the top level of a URL, or a directory `CLUSTER_ID` or `CLUSTER_ID-NUMBER` at any depth below it.
//!
//! 1. A cluster is not created empty while its `backup.url` has a history (`startup/first_start/decision.rs`).
//! 2. A cluster that has a history continues it. One in a directory stays there, also after the top level was deleted.
//! 3. The first cluster of a destination gets the top level.
//! 4. Only a restored or recovered cluster starts a directory next to another cluster. Any other cluster can have lost its data, so it
//!    uploads nothing and reports an error.
//! 5. A cluster changes no object of another cluster, so a rehearsal cannot take over the backup of a running cluster.
//! 6. After a rollback, or in a clone, the cluster continues in a numbered directory (`location.rs`).
//! 7. A URL selects each history at or below it. One that ends with a directory name also selects by [`selects`], and one that ends with
//!    [`EXACT`] selects only its own level. Commands print the last form, and choose among several histories only by a running cluster.

use super::names::ClusterDirectory;

/// The last segment of a URL that selects exactly one history. As `backup.url`, such a URL is the same directory in each release.
pub(super) const EXACT: &str = ".";

/// The content of the top level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Top {
    Empty,
    /// It has objects, but another key or a defect hides their cluster.
    Unreadable,
    Own,
    Other,
}

/// The histories in directories, apart from the first one of this cluster. The last variant that applies counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Below {
    Nothing,
    Unreadable,
    Other,
    /// A later history of this cluster.
    Own,
}

impl Below {
    const ALL: [Below; 4] = [Below::Nothing, Below::Unreadable, Below::Other, Below::Own];
}

/// The inputs that need no listing of the top level.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    /// A restore, a recovery or the data of etcd provided the first state of the cluster.
    pub(super) is_restored: bool,
    /// The directory with the ID of the cluster is in use, or this process has used it.
    pub(super) has_directory: bool,
    /// This process has seen the cluster own the top level.
    pub(super) has_used_top: bool,
    pub(super) top: Top,
}

/// The place of the first history of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The comparison with the objects reports a wrong key or an unknown cluster.
    Top,
    Directory,
    /// The cluster uploads nothing, and reports the other backup.
    Refused,
}

/// Applies the rules 2 to 5.
pub(super) fn place(facts: Facts, below: Below) -> Place {
    if facts.has_directory {
        return Place::Directory;
    }
    if facts.top == Top::Own || (facts.has_used_top && facts.top != Top::Other) {
        return Place::Top;
    }
    match (facts.top, below) {
        (_, Below::Own) => Place::Directory,
        (Top::Empty, Below::Nothing) => Place::Top,
        // A readable history shows that the key is right. Without one, the top level can be the backup of this cluster.
        (Top::Unreadable, Below::Nothing | Below::Unreadable) => Place::Top,
        _ if facts.is_restored => Place::Directory,
        (Top::Unreadable, _) => Place::Top,
        _ => Place::Refused,
    }
}

/// Returns the place if it is the same for any content of the directories, whose listing can take minutes.
pub(super) fn place_without_listing(facts: Facts) -> Option<Place> {
    let first = place(facts, Below::Nothing);
    Below::ALL.iter().all(|below| place(facts, *below) == first).then_some(first)
}

/// Returns whether `URL/selector` selects the history in `URL/directory`. The top level of `URL` counts as the directory of its cluster.
pub(super) fn selects(selector: ClusterDirectory, directory: ClusterDirectory) -> bool {
    let number = directory.history.unwrap_or(ClusterDirectory::FIRST);
    selector.cluster_id == directory.cluster_id && selector.history.is_none_or(|selected| selected == number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(facts: Facts, below: Below) {
        let (found, case) = (place(facts, below), format!("{facts:?}, {below:?}"));
        let is_at_top = facts.top == Top::Own || (facts.has_used_top && facts.top != Top::Other);
        let is_below = facts.has_directory || (below == Below::Own && !is_at_top);
        let is_unused = facts.top == Top::Empty && below == Below::Nothing;
        // The comparison at the top level then fails, unless the backup belongs to this cluster.
        let can_be_own = facts.top == Top::Unreadable && !(facts.is_restored && below == Below::Other);
        let expected = match (is_below, is_at_top || is_unused || can_be_own, facts.is_restored) {
            (true, _, _) | (false, false, true) => Place::Directory,
            (false, true, _) => Place::Top,
            (false, false, false) => Place::Refused,
        };
        assert_eq!(found, expected, "{case}");

        assert!(found != Place::Top || facts.top != Top::Other, "another cluster is changed: {case}");
        assert!(found != Place::Refused || !facts.is_restored, "a restore has no backup: {case}");
        let has_history = facts.has_directory || below == Below::Own;
        assert!(
            found != Place::Directory || facts.is_restored || has_history,
            "a loss is hidden: {case}"
        );
        assert!(place_without_listing(facts).is_none_or(|early| early == found), "{case}");

        // After its first upload, each member of the cluster finds the same place without a listing, also after a restart.
        let restarted = Facts {
            is_restored: false,
            has_used_top: false,
            has_directory: found == Place::Directory,
            top: if found == Place::Top { Top::Own } else { facts.top },
        };
        assert!(found == Place::Refused || place_without_listing(restarted) == Some(found), "{case}");
    }

    #[test]
    fn every_combination_of_facts_keeps_the_rules() {
        for flags in 0..8 {
            for top in [Top::Empty, Top::Unreadable, Top::Own, Top::Other] {
                let facts = Facts {
                    is_restored: flags & 1 != 0,
                    has_directory: flags & 2 != 0,
                    has_used_top: flags & 4 != 0,
                    top,
                };
                Below::ALL.into_iter().for_each(|below| check(facts, below));
            }
        }
    }

    #[test]
    fn an_id_selects_all_histories_of_its_cluster_and_a_number_only_one() {
        let (own, other) = (ClusterDirectory::of(7), ClusterDirectory::of(8));
        let directories = [own, own.numbered(2), own.numbered(3), other, other.numbered(2)];
        let selected = |selector| Vec::from_iter(directories.into_iter().filter(|directory| selects(selector, *directory)));
        assert_eq!(selected(own), directories[..3]);
        assert_eq!(selected(own.numbered(1)), [own]);
        assert_eq!(selected(own.numbered(2)), [own.numbered(2)]);
        assert!(selected(own.numbered(4)).is_empty());
    }
}
