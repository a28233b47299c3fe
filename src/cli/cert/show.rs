//! `metcd cert show`

use std::path::Path;

use metcd_setup::tls::{Description, describe, describe_pem, presented_by};
use serde_json::json;

use super::failed;
use crate::cli::client::{ClientArgs, runtime};
use crate::cli::io::output::{self, Format};
use crate::cli::{CliError, print};

pub(super) fn run(client: &ClientArgs, what: &str) -> Result<(), CliError> {
    let (chain, refused) = if what.contains("://") {
        let shown = runtime()?.block_on(presented_by(what, &client.trust()?, client.timeout_or_default()));
        let (chain, refused) = shown.map_err(|error| CliError::Failed(format!("{what}: {error}")))?;
        (describe(&chain), refused)
    } else {
        let pem = std::fs::read(what).map_err(|error| failed(Path::new(what), error))?;
        (describe_pem(&pem), None)
    };
    if chain.is_empty() {
        return Err(CliError::Failed(format!("{what} contains no certificate in PEM format")));
    }
    match client.format() {
        Format::Json => output::json(&as_json(&chain, refused.as_deref()))?,
        Format::Plain | Format::Table => print(&as_text(&chain, refused.as_deref()))?,
    }
    let is_fine = refused.is_none() && chain.iter().all(|one| one.flaws.is_empty());
    // The output already lists the problems.
    if is_fine { Ok(()) } else { Err(CliError::Reported(1)) }
}

fn as_text(chain: &[Description], refused: Option<&str>) -> String {
    let mut lines = Vec::new();
    for one in chain {
        lines.push(format!("{}{}", one.subject, if one.is_ca { "  (CA)" } else { "" }));
        lines.push(format!("  issuer   {}", one.issuer));
        lines.push(format!("  valid    {} to {}", one.begins.date(), one.ends.date()));
        if !one.names.is_empty() {
            lines.push(format!("  names    {}", one.names.join(", ")));
        } else if one.is_ca {
            lines.push("  names    none (no subjectAltName): usable as a CA, but not as a server certificate".to_owned());
        }
        lines.extend(one.flaws.iter().map(|flaw| format!("  ERROR    {flaw}")));
    }
    lines.extend(refused.map(|refused| format!("ERROR: {refused}")));
    // The names in a certificate can contain newlines.
    lines.iter().map(|line| output::visible(line.as_bytes(), false) + "\n").collect()
}

fn as_json(chain: &[Description], refused: Option<&str>) -> serde_json::Value {
    let certificates = chain.iter().map(|one| {
        json!({
            "subject": one.subject,
            "issuer": one.issuer,
            "names": one.names,
            "begins": one.begins.date().to_string(),
            "ends": one.ends.date().to_string(),
            "ca": one.is_ca,
            "wrong": one.flaws,
        })
    });
    json!({"certificates": certificates.collect::<Vec<_>>(), "refused": refused})
}
