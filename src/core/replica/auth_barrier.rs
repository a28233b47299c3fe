//! Finds authentication changes in the log before they are applied (rule 31).
//!
//! A change can be acknowledged as soon as a quorum has stored it. A member of that quorum learns the commit index later, and loses it in a
//! crash. The member must therefore treat each authentication change in its log as possibly acknowledged.

use raft::eraftpb::Entry;

use crate::consensus::{LogIndex, Term};
use crate::state::auth::command::{AuthChange, AuthCommand};
use crate::state::{StateReader, probe};

/// The log position of an authentication change. Requests that arrive after the change was appended wait until the state has passed it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AuthBarrier {
    /// The index of the entry, or 0 if there is no change.
    pub index: LogIndex,
    term: Term,
}

impl AuthBarrier {
    /// Returns the last authentication change in the log that was recovered at startup.
    pub(super) fn recovered<'a>(entries: impl DoubleEndedIterator<Item = &'a Entry>) -> Option<AuthBarrier> {
        AuthBarrier::last_in(entries, is_login_activity)
    }

    /// Returns the last authentication change in new entries.
    ///
    /// Token expiry does not count. A leader can propose it just after a quorum loss, which would block its monitoring.
    pub(super) fn appended(entries: &[Entry]) -> Option<AuthBarrier> {
        AuthBarrier::last_in(entries.iter(), |command| {
            is_login_activity(command) || matches!(command.change, Some(AuthChange::EndTokens(_)))
        })
    }

    fn last_in<'a>(mut entries: impl DoubleEndedIterator<Item = &'a Entry>, is_exempt: fn(&AuthCommand) -> bool) -> Option<AuthBarrier> {
        entries.rfind(|entry| changes_auth(entry, is_exempt)).map(|entry| AuthBarrier {
            index: entry.index,
            term: entry.term,
        })
    }

    /// Returns whether this change and all earlier changes are applied or permanently overwritten.
    ///
    /// Terms never decrease along the log. After an entry of a later term is committed, no remaining entry of this term can be committed.
    pub fn is_passed(self, state: &StateReader) -> bool {
        state.applied_index() >= self.index || state.applied().term > self.term
    }
}

/// Whether the entry must be durable locally before it is applied. A restart could otherwise undo an authentication change.
pub(super) fn needs_sync(entry: &Entry) -> bool {
    changes_auth(entry, is_login_activity)
}

fn changes_auth(entry: &Entry, is_exempt: fn(&AuthCommand) -> bool) -> bool {
    !probe::auth_commands(entry).iter().all(is_exempt)
}

/// Logins and their renewals are frequent and change no permission.
fn is_login_activity(command: &AuthCommand) -> bool {
    matches!(&command.change, Some(AuthChange::RenewToken(_) | AuthChange::AddBcrypt(_)))
        || matches!(&command.change, Some(AuthChange::CreateToken(token)) if token.is_login)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::state::auth::command::CreateToken;
    use crate::state::command::{Body, Command, EntryPayload, Put};

    fn entry(index: u64, bodies: Vec<Body>) -> Entry {
        let command = |body| Command {
            body: Some(body),
            ..Command::default()
        };
        let payload = EntryPayload {
            commands: bodies.into_iter().map(command).collect(),
            ..EntryPayload::default()
        };
        Entry {
            index,
            term: 2,
            data: payload.encode_to_vec().into(),
            ..Entry::default()
        }
    }

    #[test]
    fn rule_31_the_barrier_is_the_last_change_that_is_not_a_login() {
        let auth = |change| Body::Auth(AuthCommand { change: Some(change) });
        let put = || Body::Put(Put::default());
        let login = || {
            auth(AuthChange::CreateToken(CreateToken {
                is_login: true,
                ..CreateToken::default()
            }))
        };
        let log = [
            entry(5, vec![auth(AuthChange::Enable(true))]),
            entry(6, vec![put(), auth(AuthChange::DeleteToken(1)), login(), put()]),
            entry(7, vec![login(), auth(AuthChange::RenewToken(2)), put()]),
            entry(8, vec![]),
            entry(9, vec![auth(AuthChange::EndTokens(1))]),
        ];
        assert_eq!(AuthBarrier::appended(&log[..1]), Some(AuthBarrier { index: 5, term: 2 }));
        assert_eq!(AuthBarrier::appended(&log), Some(AuthBarrier { index: 6, term: 2 }));
        assert_eq!(AuthBarrier::appended(&log[2..]), None);
        assert_eq!(AuthBarrier::recovered(log.iter()), Some(AuthBarrier { index: 9, term: 2 }));
    }
}
