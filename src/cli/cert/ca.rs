//! The files of the CA.

use std::path::Path;

use metcd_setup::tls::{Authority, Issued};

use super::{PRIVATE, PUBLIC, failed, write_new};
use crate::cli::CliError;

/// Loads the CA of the directory, or creates it.
pub(super) fn authority(dir: &Path) -> Result<Authority, CliError> {
    let (cert, key) = (dir.join("ca.pem"), dir.join("ca-key.pem"));
    if cert.exists() {
        let files = Issued {
            cert: read(&cert)?,
            key: read(&key)
                .map_err(|error| CliError::Failed(format!("{error}: copy the key of the CA to this path to issue certificates")))?,
        };
        return Authority::load(&files).map_err(|error| failed(&key, error));
    }
    let (authority, files) = Authority::create().map_err(|error| failed(dir, error))?;
    write_new(&key, &files.key, PRIVATE)?;
    write_new(&cert, &files.cert, PUBLIC)?;
    Ok(authority)
}

pub(super) fn read(path: &Path) -> Result<String, CliError> {
    metcd_client::text::read_file(path).map_err(|error| failed(path, error))
}
