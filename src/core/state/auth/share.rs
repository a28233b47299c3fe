//! Divides a limited resource among users: watches, pending proposals or idempotency records.
//!
//! One user may use the whole configured limit, because many clusters serve a single application. A reserve above the limit keeps the
//! resource available to the other users. Total use is bounded by 1.5 times the limit, plus the guarantee of each administrator.

use super::Auth;
use super::authorize::Principal;
use crate::state::log::auth_command::CallerId;
use crate::state::log::needs::BuiltIn;
use crate::state::read::reader::StateReader;

/// Lower bound of the shares of administrators and unprivileged users, for small limits.
pub const MIN_SHARE: u64 = 16;

/// The priority of a user for limited resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    /// A user without permission on any key. Gets at most 1 % of the limit.
    Unprivileged,
    /// Any other user. Above the limit, gets half of the reserve that other users have left.
    Regular,
    /// An administrator. Also gets 25 % of the limit regardless of other users.
    Admin,
}

impl Tier {
    /// Returns whether a user that holds `held` of the `total` units in use may take more.
    ///
    /// Apply calls this for idempotency records, so a change of the rule needs a new feature level.
    pub fn admits(self, held: u64, total: u64, limit: u64) -> bool {
        let fits = total < limit || total + held < limit.saturating_add(limit.div_ceil(2));
        match self {
            Tier::Unprivileged => fits && held < (limit / 100).max(MIN_SHARE),
            Tier::Regular => fits,
            Tier::Admin => fits || held < (limit / 4).max(MIN_SHARE),
        }
    }
}

/// The user to whom a resource is charged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Consumer {
    /// The user ID, or 0 for the holder of an `admin-token`.
    pub user: u64,
    /// The user's priority.
    pub tier: Tier,
}

impl Consumer {
    /// Shared by all callers with invalid credentials, until their requests are rejected.
    pub const UNKNOWN: Consumer = Consumer {
        user: u64::MAX,
        tier: Tier::Regular,
    };
}

impl Auth {
    pub(in crate::state) fn consumer(&self, caller: CallerId, now_ms: u64) -> Consumer {
        let (user, tier) = match self.who(caller, now_ms) {
            Ok(Principal::Member) => (0, Tier::Admin),
            Ok(Principal::User(user)) if user.has(BuiltIn::Root) => (user.record.id, Tier::Admin),
            Ok(Principal::User(user)) if self.rights(user).is_empty() => (user.record.id, Tier::Unprivileged),
            Ok(Principal::User(user)) => (user.record.id, Tier::Regular),
            Err(_) => return Consumer::UNKNOWN,
        };
        Consumer { user, tier }
    }
}

impl StateReader {
    /// Returns the user to whom the caller's resources are charged.
    pub fn consumer(&self, caller: CallerId) -> Consumer {
        self.shared
            .with(|published| published.auth.consumer(caller, published.meta.cluster_time_ms))
    }

    /// Returns whether requests without credentials can write any key, and therefore have a use for leases.
    pub fn anonymous_can_write(&self) -> bool {
        self.shared.with(|published| {
            let anonymous = published.auth.users.get(super::ANONYMOUS);
            anonymous.is_some_and(|user| published.auth.rights(user).can_write())
        })
    }

    /// Returns the number of existing leases that a user was granted. Leases that belong to a single key are not counted.
    pub fn leases_of(&self, user: u64) -> u64 {
        self.shared.with(|published| published.leases.granted_to(user))
    }
}
