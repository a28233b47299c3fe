//! `metcd auth …`, `user …`, `role …`, `token …`.

use std::cell::Cell;
use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use metcd_client::{AuthStatus, Client, ClientError, Keys, NewToken, Permission, PermissionCheck, Range, Role, Token, User};
use metcd_core::state::command::KeySpan;
use serde_json::{Value, json};

use super::password;
use crate::cli::changes::consent;
use crate::cli::client::args::{self, PrefixFlag, bytes, duration, prefix_flag, warn_of_wildcard};
use crate::cli::client::{Session, advice};
use crate::cli::io::output::{self, Format, argument, hint, warn};
use crate::cli::io::verbatim::Verbatim;
use crate::cli::{CliError, print};

/// Name of the administrator role and of the first administrator.
const ROOT: &str = "root";

/// `metcd auth …`
#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Enable authentication. Creates the user `root` and prints its token once.
    #[command(after_help = "Example:\n  metcd auth enable")]
    Enable,
    /// Disable authentication. All clients get full access.
    #[command(after_help = "Example:\n  metcd auth disable")]
    Disable,
    /// Show whether authentication is enabled.
    #[command(after_help = "Example:\n  metcd auth status")]
    Status,
    /// Check whether a user has permission for a key or prefix.
    #[command(after_help = "Examples:\n  metcd auth check write app/greeting\n  metcd auth check read --prefix app/ --user alice")]
    Check {
        /// Permission type.
        access: Access,
        #[command(flatten)]
        keys: KeysArgs,
        /// User to check [default: the current user].
        #[arg(long, value_name = "USER")]
        user: Option<String>,
    },
}

/// `metcd user …`
#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// List the users with their roles.
    #[command(after_help = "Example:\n  metcd user list --output table")]
    List,
    /// Create a user. The user `anonymous` applies to requests without credentials.
    #[command(after_help = "Examples:\n  metcd user add alice --role app\n  metcd user add anonymous --role monitor")]
    Add {
        /// User name.
        name: String,
        /// Role to grant. Can be repeated.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Set a password, read from the terminal or from the first line of standard input.
        #[arg(long)]
        password: bool,
        /// Accept client certificates with this name as their common name.
        #[arg(long)]
        certificate: bool,
    },
    /// Accept client certificates with the name of a user as their common name.
    #[command(after_help = "Examples:\n  metcd user certificate alice\n  metcd user certificate alice --disable")]
    Certificate {
        /// User name.
        name: String,
        /// Reject all certificates of the user.
        #[arg(long)]
        disable: bool,
    },
    /// Change a password and revoke the user's logins. Reads the password from the terminal or standard input.
    #[command(after_help = "Examples:\n  metcd user password alice\n  metcd user password")]
    Password {
        /// User name. If omitted, changes your own password and requires the old password.
        name: Option<String>,
    },
    /// Grant a role to a user.
    #[command(after_help = "Example:\n  metcd user grant alice app")]
    Grant {
        /// User name.
        name: String,
        /// Role name.
        role: String,
    },
    /// Revoke a role from a user.
    #[command(after_help = "Example:\n  metcd user revoke alice app")]
    Revoke {
        /// User name.
        name: String,
        /// Role name.
        role: String,
    },
    /// Remove a user and revoke the user's tokens.
    #[command(after_help = "Example:\n  metcd user remove alice")]
    Remove {
        /// User name.
        name: String,
    },
}

impl UserCommand {
    pub(crate) fn sends_password(&self) -> bool {
        matches!(self, UserCommand::Add { password: true, .. } | UserCommand::Password { .. })
    }
}

/// `metcd role …`
#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// List the roles with their permissions.
    #[command(after_help = "Example:\n  metcd role list --output table")]
    List,
    /// Create a role without permissions.
    #[command(after_help = "Example:\n  metcd role add app")]
    Add {
        /// Role name.
        name: String,
    },
    /// Grant a role permission for a key or prefix. Replaces its permissions for the same keys.
    #[command(after_help = "Examples:\n  metcd role grant app readwrite --prefix app/\n  metcd role grant app read config/app")]
    Grant {
        /// Role name.
        name: String,
        /// Permission type.
        access: Access,
        #[command(flatten)]
        keys: KeysArgs,
        /// Confirm a grant for all keys. Without a terminal, --prefix '' needs this flag.
        #[arg(long, short)]
        yes: bool,
    },
    /// Revoke a permission. Specify the same key or prefix as in the grant.
    #[command(after_help = "Example:\n  metcd role revoke app --prefix app/")]
    Revoke {
        /// Role name.
        name: String,
        #[command(flatten)]
        keys: KeysArgs,
        /// Confirm the revocation of the permission for all keys. Without a terminal, --prefix '' needs this flag.
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove a role and revoke it from all users.
    #[command(after_help = "Example:\n  metcd role remove app")]
    Remove {
        /// Role name.
        name: String,
    },
}

/// `metcd token …`
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// List your tokens. Administrators see the tokens of all users.
    #[command(after_help = "Example:\n  metcd token list --output table")]
    List,
    /// Create a token and print it once.
    #[command(after_help = "Examples:\n  metcd token new alice --label laptop\n  METCD_TOKEN=$(metcd token new alice --ttl 8h) metcd ls")]
    New {
        /// Owner of the token [default: the current user].
        user: Option<String>,
        /// Description of the token.
        #[arg(long, default_value = "")]
        label: String,
        /// Validity period. By default, the token is valid as long as the credentials that create it.
        #[arg(long, value_parser = duration, value_name = "TIME")]
        ttl: Option<Duration>,
    },
    /// Revoke a token.
    #[command(after_help = "Example:\n  metcd token remove 7")]
    Remove {
        /// Token ID, such as 7 for `mct_7_…`.
        id: String,
    },
}

/// [`metcd_client::Access`] as an argument. The client crate does not depend on clap.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Access {
    /// Get, list and watch.
    Read,
    /// Put and delete.
    Write,
    /// Read and write.
    Readwrite,
}

fn permission(access: Access, keys: Keys) -> Permission {
    let access = match access {
        Access::Read => metcd_client::Access::Read,
        Access::Write => metcd_client::Access::Write,
        Access::Readwrite => metcd_client::Access::Readwrite,
    };
    Permission::new(access, keys)
}

/// The key or prefix of a permission.
#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// The key.
    key: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
}

impl KeysArgs {
    /// Warns if a grant covers fewer keys than it appears to.
    fn warn_of_intended_prefix(&self) {
        match self.prefix.or_key(self.key.as_ref()) {
            Ok(args::Keys::One(key)) if bytes(key).ends_with(b"/") => {
                let (key, flag) = (argument(bytes(key)), prefix_flag(bytes(key)));
                warn(&format!(
                    "warning: {key} is a single key: to select all keys with this prefix, use {flag}"
                ));
            }
            Ok(args::Keys::One(typed) | args::Keys::Prefix(typed)) => warn_of_wildcard(bytes(typed)),
            Err(_) => {}
        }
    }

    /// Returns the selected keys, and the argument.
    fn selection(&self) -> Result<(Keys, &[u8]), CliError> {
        Ok(match self.prefix.or_key(self.key.as_ref())? {
            args::Keys::One(key) => (args::key(key)?.into(), bytes(key)),
            args::Keys::Prefix(prefix) => (Range::prefix(bytes(prefix)).into(), bytes(prefix)),
        })
    }
}

pub(crate) async fn auth(session: &Session, command: &AuthCommand) -> Result<(), CliError> {
    match command {
        AuthCommand::Enable => enable(session).await,
        AuthCommand::Disable => {
            session.client.enable_auth(false).await?;
            say(
                session,
                "authentication is disabled: all clients have full access",
                &json!({"enabled": false}),
            )
        }
        AuthCommand::Status => {
            let status = session.client.auth_status_as::<Verbatim<AuthStatus>>().await?;
            let text = if status.typed.enabled {
                "authentication is enabled"
            } else {
                "authentication is disabled"
            };
            say(session, text, &status.json)
        }
        AuthCommand::Check { access, keys, user } => check(session, user.as_deref(), &permission(*access, keys.selection()?.0)).await,
    }
}

async fn check(session: &Session, user: Option<&str>, permission: &Permission) -> Result<(), CliError> {
    let response: Verbatim<PermissionCheck> = session.client.check_permission_as(user, permission).await?;
    if response.typed.allowed {
        return say(session, "allowed", &response.json);
    }
    if let Format::Json = session.format {
        output::json(&response)?;
    }
    let missing: Vec<String> = response.typed.missing.iter().map(in_words).collect();
    let who = user.map_or_else(|| "you have".to_owned(), |user| format!("{user} has"));
    Err(CliError::NotMet(format!(
        "not allowed: {who} no permission to {}",
        missing.join(", ")
    )))
}

/// Creates the user `root` with a token, then enables authentication.
async fn enable(session: &Session) -> Result<(), CliError> {
    let client = &session.client;
    if client.auth_status().await?.enabled {
        return Err(CliError::Failed(format!(
            "authentication is already enabled: use `{} token new root` to create another token",
            advice::metcd()
        )));
    }
    if client.add_user(ROOT, &[ROOT.to_owned()]).await?.is_none() {
        grant(client, ROOT, ROOT).await?;
    }
    let token = client.new_token(Some(ROOT), "metcd auth enable", None).await?;
    // Print the token first, so that a later failure cannot lock out the administrator.
    show_new(session, &token)?;
    let warnings = client.enable_auth(true).await?;
    for warning in &warnings {
        hint(&format!("warning: {warning}"));
    }
    hint("authentication is enabled. Save this token: it gives full access and is not shown again. To use it: export METCD_TOKEN=…");
    Ok(())
}

pub(crate) async fn user(session: &Session, command: &UserCommand) -> Result<(), CliError> {
    let client = &session.client;
    let user = match command {
        UserCommand::List => return users(session, &client.users().await?),
        UserCommand::Add {
            name,
            roles,
            password,
            certificate,
        } => {
            let added = if *password {
                client.add_user_with_password(name, roles, &password::read_new(name)?).await?
            } else {
                client.add_user(name, roles).await?
            };
            let Some(user) = added else {
                let separator = if name.starts_with('-') { "-- " } else { "" };
                let typed = argument(name.as_bytes());
                return Err(CliError::NotMet(format!(
                    "user {name} already exists: use `{} user grant {separator}{typed} ROLE` to add roles",
                    advice::metcd()
                )));
            };
            if *certificate {
                client.set_certificate_auth(name, true).await?
            } else {
                user
            }
        }
        UserCommand::Certificate { name, disable } => client.set_certificate_auth(name, !disable).await?,
        UserCommand::Password { name } => password::set(session, name.as_deref()).await?,
        UserCommand::Grant { name, role } => grant(client, name, role).await?,
        UserCommand::Revoke { name, role } => revoke(client, name, role).await?,
        UserCommand::Remove { name } => {
            client.remove_user(name).await?;
            return say(session, &format!("user {name} removed"), &json!({"name": name, "removed": true}));
        }
    };
    users(session, &[user])
}

fn users(session: &Session, users: &[User]) -> Result<(), CliError> {
    let line = |user: &User| format!("{} {}", user.name, user.roles.join(","));
    let cells = |user: &User| [user.name.clone(), user.roles.join(" ")];
    session.show_list(&json!({"users": users}), users, line, ["USER", "ROLES"], cells)
}

pub(crate) async fn role(session: &Session, command: &RoleCommand) -> Result<(), CliError> {
    let client = &session.client;
    let role = match command {
        RoleCommand::List => return roles(session, &client.roles().await?),
        RoleCommand::Add { name } => {
            let added = client.add_role(name, &[]).await?;
            added.ok_or_else(|| CliError::NotMet(format!("role {name} already exists")))?
        }
        RoleCommand::Grant { name, access, keys, yes } => {
            let (selected, typed) = keys.selection()?;
            consent::confirm_prefix(typed, *yes, "grants access to all keys")?;
            keys.warn_of_intended_prefix();
            let granted = permission(*access, selected);
            client
                .edit_permissions_of(name, |permissions| {
                    permissions.retain(|permission| !is_about(permission, &granted.keys));
                    permissions.push(granted.clone());
                })
                .await?
        }
        RoleCommand::Revoke { name, keys, yes } => {
            let (keys, typed) = keys.selection()?;
            consent::confirm_prefix(typed, *yes, "revokes the access to all keys")?;
            let existing = client.roles().await?;
            let has_permission_for = |keys: &Keys| {
                let own = existing.iter().filter(|role| role.name == *name);
                own.flat_map(|role| &role.permissions).any(|permission| is_about(permission, keys))
            };
            if !has_permission_for(&keys) {
                let remedy = match has_permission_for(&Range::prefix(typed).into()) {
                    true => format!("use {} instead", prefix_flag(typed)),
                    false => format!("see `{} role list`", advice::metcd()),
                };
                return Err(CliError::NotMet(format!(
                    "role {name} has no permission for exactly this key or prefix: {remedy}"
                )));
            }
            client
                .edit_permissions_of(name, |permissions| permissions.retain(|permission| !is_about(permission, &keys)))
                .await?
        }
        RoleCommand::Remove { name } => {
            client.remove_role(name).await?;
            return say(session, &format!("role {name} removed"), &json!({"name": name, "removed": true}));
        }
    };
    roles(session, &[role])
}

/// Returns whether the permission applies to exactly these keys, in any spelling.
fn is_about(permission: &Permission, keys: &Keys) -> bool {
    span_of(&permission.keys).has_same_keys(&span_of(keys))
}

fn span_of(keys: &Keys) -> KeySpan {
    match keys {
        Keys::One(key) => KeySpan::single(key),
        Keys::Range(Range::Prefix(prefix)) => KeySpan::prefix(prefix),
        Keys::Range(Range::Between { start, end }) => KeySpan {
            start: start.clone().unwrap_or_default().into(),
            end: end.clone().map(Into::into),
        },
    }
}

fn roles(session: &Session, roles: &[Role]) -> Result<(), CliError> {
    let permitted = |role: &Role| match role.builtin {
        true => "(built in)".to_owned(),
        false => role.permissions.iter().map(in_words).collect::<Vec<_>>().join(", "),
    };
    let line = |role: &Role| format!("{} {}", role.name, permitted(role));
    let cells = |role: &Role| [role.name.clone(), permitted(role)];
    session.show_list(&json!({"roles": roles}), roles, line, ["ROLE", "PERMISSIONS"], cells)
}

/// Formats a permission, such as `read key a` or `write prefix a/`.
fn in_words(permission: &Permission) -> String {
    let bound = |bound: &Option<Vec<u8>>| bound.as_deref().map(argument).unwrap_or_default();
    let keys = match &permission.keys {
        Keys::One(key) => format!("key {}", argument(key)),
        Keys::Range(Range::Prefix(prefix)) => format!("prefix {}", argument(prefix)),
        Keys::Range(Range::Between { start, end }) => format!("range {}..{}", bound(start), bound(end)),
    };
    format!("{} {keys}", permission.access.name())
}

pub(crate) async fn token(session: &Session, command: &TokenCommand) -> Result<(), CliError> {
    match command {
        TokenCommand::List => tokens(session, &session.client.tokens().await?),
        TokenCommand::New { user, label, ttl } => {
            let (token, granted) = session.client.new_token_with_ttl(user.as_deref(), label, *ttl).await?;
            // The margin covers rounding on the server.
            if let Some(granted) = granted.filter(|granted| ttl.is_none_or(|requested| *granted + Duration::from_secs(1) < requested)) {
                warn(&format!(
                    "warning: the token expires in {}, with the credentials that created it. For an independent token, run \
                     `metcd --local token new {}` on a member",
                    output::age(granted.as_secs()),
                    argument(token.user.as_bytes())
                ));
            }
            show_new(session, &token)
        }
        TokenCommand::Remove { id } => {
            session.client.remove_token(id).await?;
            say(session, &format!("token {id} revoked"), &json!({"id": id, "removed": true}))
        }
    }
}

fn tokens(session: &Session, tokens: &[Token]) -> Result<(), CliError> {
    let left = |token: &Token| {
        token
            .remaining
            .map_or_else(|| "no expiry".to_owned(), |left| output::age(left as u64))
    };
    let line = |token: &Token| format!("{} {} {}", token.id, token.user, token.label);
    let cells = |token: &Token| [token.id.clone(), token.user.clone(), left(token), token.label.clone()];
    session.show_list(&json!({"tokens": tokens}), tokens, line, ["ID", "USER", "VALID", "LABEL"], cells)
}

/// Prints a new token. The plain format contains only the token, for use in scripts.
pub(crate) fn show_new(session: &Session, token: &NewToken) -> Result<(), CliError> {
    let NewToken { id, user, token: secret } = token;
    session.show(token, secret, [("ID", id), ("USER", user), ("TOKEN", secret)])
}

pub(crate) fn say(session: &Session, text: &str, value: &Value) -> Result<(), CliError> {
    match session.format {
        Format::Json => output::json(value),
        Format::Plain | Format::Table => print(&format!("{text}\n")),
    }
}

async fn grant(client: &Client, user: &str, role: &str) -> Result<User, ClientError> {
    let add = |roles: &mut Vec<String>| {
        if !roles.iter().any(|has| has == role) {
            roles.push(role.to_owned());
        }
    };
    client.edit_roles_of(user, add).await
}

/// Revokes a role. A repeated revocation is a warning, and an unknown role an error, because a typing error leaves the access unchanged.
async fn revoke(client: &Client, name: &str, role: &str) -> Result<User, CliError> {
    let had_role = Cell::new(false);
    let remove = |roles: &mut Vec<String>| {
        had_role.set(roles.iter().any(|has| has == role));
        roles.retain(|has| has != role);
    };
    let user = client.edit_roles_of(name, remove).await?;
    if !had_role.get() {
        if !client.roles().await?.iter().any(|known| known.name == role) {
            return Err(CliError::NotMet(format!(
                "role {role} does not exist, so nothing was revoked: see `{} user list`",
                advice::metcd()
            )));
        }
        warn(&format!(
            "warning: user {name} does not have the role {role}, so nothing was revoked"
        ));
    }
    Ok(user)
}
