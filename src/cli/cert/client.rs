//! Client certificates: `metcd cert new --client` and `metcd cert revoke`.

use std::path::{Path, PathBuf};

use clap::Args;
use metcd_setup::tls::Authority;

use super::ca::{authority, read};
use super::{PRIVATE, PUBLIC, failed, make_directory, replace, write_new};
use crate::cli::io::output::argument;
use crate::cli::{CliError, print};

/// The upper bound of a common name in RFC 5280.
const MAX_NAME_CHARS: usize = 64;

/// `metcd cert revoke`
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  metcd cert revoke secure secure/clients/alice/cert.pem

Copy crl.pem to each member and set tls.client.crl. A running member loads a changed list within ten seconds.")]
pub(crate) struct RevokeArgs {
    /// Directory with ca.pem and ca-key.pem. The revocation list is crl.pem in this directory.
    dir: PathBuf,
    /// The certificate to revoke.
    certificate: PathBuf,
}

/// Validates a user name, which is also the name of a directory.
pub(super) fn user_name(text: &str) -> Result<String, String> {
    let is_valid = !text.starts_with('.') && !text.contains(|c: char| c == '/' || c.is_control());
    match is_valid && (1..=MAX_NAME_CHARS).contains(&text.chars().count()) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "expected a user name of 1 to {MAX_NAME_CHARS} characters, without a slash or a leading dot"
        )),
    }
}

/// Issues a certificate into `dir/clients/USER`.
pub(super) fn issue(dir: &Path, authority: &Authority, user: &str, days: u16) -> Result<(), CliError> {
    let directory = dir.join("clients").join(user);
    let (cert, key) = (directory.join("cert.pem"), directory.join("key.pem"));
    // The old certificate is needed to revoke it.
    if cert.exists() {
        return Err(failed(
            &cert,
            "the file exists: move its directory away to issue another certificate",
        ));
    }
    let issued = authority.sign_client(user, days).map_err(|error| failed(&cert, error))?;
    make_directory(&directory)?;
    replace(&key, &issued.key, PRIVATE)?;
    write_new(&cert, &issued.cert, PUBLIC)?;
    let [cert, key] = [cert, key].map(|path| argument(path.as_os_str().as_encoded_bytes()));
    let user = argument(user.as_bytes());
    print(&format!(
        "Create the user:  metcd user add {user} --certificate\nThen:  export METCD_CLIENT_CERT={cert} METCD_CLIENT_KEY={key}\n"
    ))
}

pub(super) fn revoke(args: &RevokeArgs) -> Result<(), CliError> {
    // `authority` would create a missing CA.
    read(&args.dir.join("ca.pem"))?;
    let (authority, file) = (authority(&args.dir)?, args.dir.join("crl.pem"));
    let old = file.exists().then(|| read(&file)).transpose()?;
    let list = authority.revoke(old.as_ref().map(String::as_bytes), read(&args.certificate)?.as_bytes());
    replace(&file, &list.map_err(|error| failed(&args.certificate, error))?, PUBLIC)?;
    print(&format!(
        "The certificate is revoked. Copy {} to each member and set tls.client.crl.\n",
        file.display()
    ))
}
