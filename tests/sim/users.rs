//! Permission changes with commands in flight. A guest writes continuously while an administrator revokes and grants its write permission.
//! No revision between a revocation and the next grant may belong to the guest.
//!
//! All other clients act as `anonymous`, which has full access.

use metcd_core::state::auth::command::{
    AuthChange, AuthCommand, CallerId, CreateToken, DeleteNamed, Permission, PermissionType, PutRole, PutUser, RoleNames,
};
use metcd_core::state::auth::{AuthError, hash_of};
use metcd_core::state::command::{Body, Command, Conditions, KeySpan};
use metcd_core::state::level::THIRD;
use metcd_core::state::outcome::{CommandError, CommandResult, Success};

use crate::calls::{Answer, Request};
use crate::clients::plain_put;
use crate::plan::{MS, SECOND};
use crate::world::{Event, World};

/// Client indexes above those used by regular clients.
const ADMINISTRATOR: usize = usize::MAX;
const GUEST: usize = usize::MAX - 1;

/// User names in creation order.
const NAMES: [&str; 3] = ["root", "anonymous", "guest"];
const SETUP: usize = 8;

/// State of the administrator and the guest.
#[derive(Default)]
pub struct Users {
    /// The administrator's step. After the setup, steps alternately revoke and grant the permission.
    step: usize,
    asks: Option<u64>,
    /// An earlier attempt of this step has an unknown outcome.
    is_retried: bool,
    guest_asks: Option<u64>,
    /// The tokens of `root` and of the guest.
    tokens: [u64; 2],
    /// Auth revision of the last change to the guest's role.
    role: u64,
    /// Store revision at which the permission was revoked.
    taken_at: Option<u64>,
    /// Revision ranges (after, up to) in which the guest had no permission.
    forbidden: Vec<(u64, u64)>,
    /// Revisions that the guest wrote.
    written: Vec<u64>,
}

/// Whether a client is the administrator or the guest.
pub fn is_one(client: usize) -> bool {
    client >= GUEST
}

fn all_keys(prefix: &str) -> Vec<Permission> {
    vec![Permission {
        access: PermissionType::ReadWrite as i32,
        span: KeySpan::prefix(prefix.as_bytes()),
    }]
}

impl Users {
    fn change(&self) -> AuthChange {
        let user = |name: &str, role: &str| {
            AuthChange::PutUser(PutUser {
                name: name.to_owned(),
                roles: Some(RoleNames {
                    names: vec![role.to_owned()],
                }),
                ..PutUser::default()
            })
        };
        let role = |name: &str, permissions, conditions| {
            AuthChange::PutRole(PutRole {
                name: name.to_owned(),
                permissions,
                conditions,
            })
        };
        let token = |user: &str| {
            AuthChange::CreateToken(CreateToken {
                user: user.to_owned(),
                hash: hash_of("x").to_vec().into(),
                ..CreateToken::default()
            })
        };
        match self.step {
            0 => user(NAMES[0], "root"),
            1 => token(NAMES[0]),
            2 => role("everything", all_keys(""), None),
            3 => user(NAMES[1], "everything"),
            // Create-only, so that a delayed attempt cannot undo a revocation.
            4 => {
                let if_none_match_any = true;
                let conditions = Conditions {
                    if_none_match_any,
                    ..Conditions::default()
                };
                role("guest", all_keys("g"), Some(conditions))
            }
            5 => user(NAMES[2], "guest"),
            6 => token(NAMES[2]),
            7 => AuthChange::Enable(true),
            // The condition rejects an abandoned attempt that is applied late.
            step => {
                let permissions = if step % 2 == SETUP % 2 { Vec::new() } else { all_keys("g") };
                let conditions = Conditions {
                    if_match: vec![self.role],
                    ..Conditions::default()
                };
                role("guest", permissions, Some(conditions))
            }
        }
    }

    fn hear_outcome(&mut self, outcome: &CommandResult) -> Result<(), String> {
        let is_retried = std::mem::take(&mut self.is_retried);
        let revision = match &outcome.result {
            Ok(Success::Auth(done)) => {
                if let 1 | 6 = self.step {
                    self.tokens[usize::from(self.step == 6)] = done.token;
                }
                done.revision
            }
            Err(CommandError::Auth(AuthError::Changed { current: Some(current) })) if is_retried => *current,
            unexpected => return Err(format!("auth step {} returned {unexpected:?}", self.step)),
        };
        if self.step == 4 || self.step >= SETUP {
            self.role = revision;
        }
        if self.step >= SETUP {
            match self.taken_at.take() {
                None => self.taken_at = Some(outcome.revision),
                // An earlier attempt may have granted the permission at an unknown revision.
                Some(_) if is_retried => {}
                Some(taken_at) => self.forbidden.push((taken_at, outcome.revision)),
            }
        }
        self.step += 1;
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        let is_forbidden = |revision: &&u64| self.forbidden.iter().any(|(after, until)| (after + 1..=*until).contains(revision));
        match self.written.iter().find(is_forbidden) {
            Some(revision) => Err(format!(
                "the guest wrote revision {revision}, but had no permission in {:?}",
                self.forbidden
            )),
            None => Ok(()),
        }
    }
}

impl World {
    /// Proposes a random change for the oracle of the authentication state. The result is ignored.
    fn change_auth_randomly(&mut self) {
        let name = "temporary".to_owned();
        let change = match self.rng.range(0, 7) {
            // Below level 3, only the API layer recognizes a retry after authentication was disabled.
            0 => AuthChange::Enable(self.rng.chance(500) || self.oracle.state.feature_level < THIRD),
            1 => AuthChange::PutUser(PutUser {
                name,
                ..PutUser::default()
            }),
            2 => AuthChange::DeleteUser(DeleteNamed { name, conditions: None }),
            3 => AuthChange::PutRole(PutRole {
                name,
                permissions: all_keys("t"),
                conditions: None,
            }),
            4 => AuthChange::DeleteRole(DeleteNamed { name, conditions: None }),
            5 => AuthChange::CreateToken(CreateToken {
                user: NAMES[2].to_owned(),
                hash: hash_of("x").to_vec().into(),
                ..CreateToken::default()
            }),
            _ => AuthChange::DeleteToken(self.users.tokens[1] + self.rng.range(0, 4)),
        };
        let caller = CallerId {
            is_local: true,
            ..CallerId::default()
        };
        self.ask_as(ADMINISTRATOR, caller, Body::Auth(AuthCommand { change: Some(change) }));
    }

    /// Sends the next request of each of the two users, unless a request is pending.
    pub fn users_act(&mut self) {
        if self.is_healed {
            return;
        }
        let at = self.now + self.rng.range(100 * MS, 2 * SECOND);
        self.schedule(at, Event::Users);
        if self.users.step >= SETUP && self.settings.seed.is_multiple_of(2) {
            return self.change_auth_randomly();
        }
        if self.users.asks.is_none() {
            let change = Some(self.users.change());
            let caller = CallerId {
                user: 1,
                token: self.users.tokens[0],
                is_local: false,
            };
            self.users.asks = self.ask_as(ADMINISTRATOR, caller, Body::Auth(AuthCommand { change }));
        }
        if self.users.guest_asks.is_none() && self.users.step >= SETUP {
            let caller = CallerId {
                user: 3,
                token: self.users.tokens[1],
                is_local: false,
            };
            let put = plain_put("guest", format!("g:{}", self.now));
            self.users.guest_asks = self.ask_as(GUEST, caller, Body::Put(put));
        }
    }

    fn ask_as(&mut self, client: usize, caller: CallerId, body: Body) -> Option<u64> {
        let slot = self.pick_live()?;
        let command = Command {
            caller: Some(caller),
            body: Some(body),
            ..Command::default()
        };
        let timeout = self.rng.range(SECOND, 8 * SECOND);
        Some(self.call(client, slot, Request::Write(command, timeout), timeout))
    }

    /// Handles a response for the administrator or the guest.
    pub fn users_hear(&mut self, client: usize, call: u64, response: Answer) {
        if client == GUEST {
            if self.users.guest_asks.take_if(|requested| *requested == call).is_some() {
                match response {
                    Answer::Outcome(CommandResult {
                        revision, result: Ok(_), ..
                    }) => self.users.written.push(revision),
                    Answer::Outcome(_) => self.stats.denied += 1,
                    _ => {}
                }
            }
        } else if self.users.asks.take_if(|requested| *requested == call).is_some() {
            match response {
                Answer::Outcome(outcome) => {
                    if let Err(fault) = self.users.hear_outcome(&outcome) {
                        self.violation(fault);
                    }
                }
                Answer::NotApplied => {}
                _ => self.users.is_retried = true,
            }
        }
        if let Err(fault) = self.users.check() {
            self.violation(fault);
        }
    }
}
