//! Audit events for changes of users, roles and tokens. They are derived from the changed records, so no command can omit them.

use super::{Auth, ROLE, USER};
use crate::state::log::auth_command::CallerId;

/// Target of audit events: rejected requests, administrative requests, and changes of users, roles and tokens.
pub const AUDIT_TARGET: &str = "metcd::audit";

/// A change of a user, role or token, or of the authentication status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountChange {
    /// `user`, `role`, `token`, or `users` for the authentication status.
    pub kind: &'static str,
    /// The user name, role name or token ID.
    pub name: String,
    /// The user's roles, the role's permission count, the token's owner, or `on` or `off`. `None` after a deletion.
    pub now: Option<String>,
    /// The caller. `None` for anonymous and internal commands.
    pub by: Option<String>,
    /// The ID of the caller's token or password.
    pub by_token: Option<u64>,
    /// The auth revision after the change.
    pub revision: u64,
}

impl AccountChange {
    /// Writes the event to the audit log. Log replay after a restart repeats events, with the same auth revision.
    pub fn log(&self) {
        let (name, now) = (self.name.as_str(), self.now.as_deref().unwrap_or("removed"));
        let (user, token, auth_revision) = (self.by.as_deref(), self.by_token, self.revision);
        tracing::info!(target: AUDIT_TARGET, changed = self.kind, name, now, user, token, auth_revision);
    }
}

impl Auth {
    /// Records that authentication was enabled or disabled, which changes no record.
    pub(in crate::state) fn note_switch(&mut self) {
        self.touched.push(Vec::new());
    }

    /// Returns the changes since the last call, attributed to `caller`.
    pub(in crate::state) fn take_changes(&mut self, caller: Option<&CallerId>) -> Vec<AccountChange> {
        let touched = std::mem::take(&mut self.touched);
        let by = match caller {
            Some(caller) if caller.is_local => Some("(local)"),
            Some(caller) => self.name(caller.user),
            None => None,
        };
        let changes = touched.iter().map(|key| {
            let (kind, name, now) = self.describe(key);
            AccountChange {
                kind,
                name,
                now,
                by: by.map(str::to_owned),
                by_token: caller.map(|caller| caller.token).filter(|&token| token != 0),
                revision: self.meta.revision(),
            }
        });
        changes.collect()
    }

    /// Returns the kind, name and current value of a record.
    fn describe(&self, key: &[u8]) -> (&'static str, String, Option<String>) {
        let Some((&kind, name)) = key.split_first() else {
            let now = if self.meta.enabled { "on" } else { "off" };
            return ("users", String::new(), Some(now.to_owned()));
        };
        let text = String::from_utf8_lossy(name).into_owned();
        match kind {
            USER => {
                let now = self.users.get(&text).map(|user| user.record.roles.join(","));
                ("user", text, now)
            }
            ROLE => {
                let now = self
                    .roles
                    .get(&text)
                    .map(|role| format!("{} permissions", role.record.permissions.len()));
                ("role", text, now)
            }
            // A token.
            _ => {
                let id = name.try_into().map_or(0, u64::from_be_bytes);
                let owner = self.tokens.get(&id).map(|token| self.name(token.user).unwrap_or_default());
                ("token", id.to_string(), owner.map(str::to_owned))
            }
        }
    }
}
