//! The extractors of the handlers. A handler lists them in this order, which is also the order of their errors:
//!
//! 1. `State`
//! 2. The placeholder of the path, such as [`Key`]
//! 3. The caller: [`Requester`], or [`Reader`] if the request can choose its consistency
//! 4. [`Query`] or [`NoQuery`]. They reject each parameter that neither they nor the caller have read
//! 5. Headers, such as [`Idempotency`]
//! 6. The body, such as [`Value`] or [`JsonBody`]
//!
//! axum's `Path` and `Query` would reject or change bytes that are not UTF-8, and would read `+` as a space.

mod body;
mod headers;
mod path;
mod query;

pub(crate) use self::body::{Command, Description, EmptyBody, JsonBody, LoginBody, RawBody, Value};
pub(crate) use self::headers::{AcceptedForm, Idempotency, Unconditional};
pub(crate) use self::path::{Key, LeaseId, MemberId, Name, Placeholder, TokenId};
pub(crate) use self::query::{FromQuery, NoQuery, Query, Reader, Requester};
