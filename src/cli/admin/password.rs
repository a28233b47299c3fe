//! `metcd login`, `metcd logout` and password input. Passwords are never arguments, because other users can see command lines.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Stdin};
use std::sync::LazyLock;

use metcd_client::text::{BOM, TextReader};
use metcd_client::{ClientError, User};
use parking_lot::Mutex;
use serde_json::json;

use super::auth::{say, show_new};
use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::io::output::visible;

type Lines = BufReader<TextReader<BufReader<Stdin>>>;

/// Shared between reads, because only the first line has a byte-order mark, and a password change reads two lines.
static INPUT: LazyLock<Mutex<Lines>> = LazyLock::new(|| Mutex::new(BufReader::new(TextReader::new(BufReader::new(io::stdin())))));

pub(crate) async fn login(session: &Session, user: &str) -> Result<(), CliError> {
    let password = read(&format!("Password of {user}: "))?;
    show_new(session, &session.client.login(user, &password).await?)
}

pub(crate) async fn logout(session: &Session) -> Result<(), CliError> {
    let ended = session.client.logout().await;
    if matches!(ended, Err(ClientError::Invalid(_))) {
        return Err(CliError::usage("METCD_TOKEN contains no token to revoke"));
    }
    let id = ended?;
    say(session, &format!("token {id} revoked"), &json!({"id": id, "removed": true}))
}

/// Sets the password of `name`, or of the current user. The current user must enter the old password.
pub(crate) async fn set(session: &Session, name: Option<&str>) -> Result<User, CliError> {
    let client = &session.client;
    if let Some(name) = name {
        return Ok(client.set_password(name, None, &read_new(name)?).await?);
    }
    let own = client.own_name().await?;
    let own = own.ok_or_else(|| CliError::usage("specify a user name: there is no current user because authentication is disabled"))?;
    let old = read(&format!("Old password of {own}: "))?;
    Ok(client.set_password(&own, Some(&old), &read_new(&own)?).await?)
}

/// Reads a new password. A terminal prompts twice, because the input is hidden.
pub(crate) fn read_new(user: &str) -> Result<String, CliError> {
    let password = read(&format!("New password of {user}: "))?;
    if io::stdin().is_terminal() && read("Repeat the password: ")? != password {
        return Err(CliError::failed("the passwords do not match"));
    }
    Ok(password)
}

/// Reads a password from the terminal or from the next line of standard input.
pub(crate) fn read(prompt: &str) -> Result<String, CliError> {
    let read = if io::stdin().is_terminal() {
        rpassword::prompt_password(visible(prompt.as_bytes(), false))
    } else {
        let mut line = String::new();
        INPUT.lock().read_line(&mut line).map(|_| line)
    };
    let password = read.map_err(|error| CliError::Failed(format!("the password cannot be read: {error}")))?;
    match password.trim_start_matches(BOM).trim_end_matches(['\r', '\n']) {
        "" => Err(CliError::usage(
            "the password is empty: enter it at the terminal or as a line of standard input",
        )),
        password => Ok(password.to_owned()),
    }
}
