//! Checks the settings of an object store. object_store panics on a value that is invalid in a header or a URL, which aborts the process.

use std::ffi::OsString;

/// Variables that object_store reads directly.
const READ_DIRECTLY: [(&str, &str); 5] = [
    ("AZURE_", "IDENTITY_HEADER"),
    ("AZURE_", "AZURITE_BLOB_STORAGE_URL"),
    ("GOOGLE_", "GCE_METADATA_HOST"),
    ("GOOGLE_", "GCE_METADATA_ROOT"),
    ("GOOGLE_", "GCE_METADATA_IP"),
];
/// Other names of settings: the prefix of the provider, the variable and the setting.
const ALIASES: [(&str, &str, &str); 2] = [
    ("AZURE_", "IDENTITY_ENDPOINT", "azure_msi_endpoint"),
    ("GOOGLE_", "SERVICE_ACCOUNT", "google_service_account"),
];

/// The environment variables of a process.
pub(super) type Variables = [(OsString, OsString)];

/// Returns the settings in the variables with `prefix`. Surrounding whitespace is removed, and an empty variable counts as unset.
pub(super) fn settings<K: std::str::FromStr + AsRef<str>>(variables: &Variables, prefix: &str) -> Result<Vec<(K, String)>, String> {
    let mut settings = Vec::new();
    for (name, value) in variables {
        let Some(name) = name.to_str() else { continue };
        let invalid = |problem: String| format!("the variable {name} {problem}");
        let text = || value.to_str().ok_or_else(|| invalid("is not UTF-8: correct it".to_owned()));
        if READ_DIRECTLY.contains(&(prefix, name)) {
            check(&name.to_ascii_lowercase(), text()?).map_err(invalid)?;
        }
        let alias = ALIASES.iter().find(|alias| (alias.0, alias.1) == (prefix, name));
        let key = alias.map(|alias| alias.2.to_owned());
        let key = key.or_else(|| name.starts_with(prefix).then(|| name.to_ascii_lowercase()));
        let Some(key) = key.and_then(|key| key.parse::<K>().ok()) else {
            continue;
        };
        let value = text()?.trim();
        if !value.is_empty() {
            check(key.as_ref(), value).map_err(invalid)?;
            settings.push((key, value.to_owned()));
        }
    }
    Ok(settings)
}

/// Returns the problem of a value as a predicate with the remedy. It never repeats the value, which can be a secret.
pub(super) fn check(key: &str, value: &str) -> Result<(), String> {
    let require = |is_valid: bool, problem: &str| is_valid.then_some(()).ok_or_else(|| problem.to_owned());
    let file = || std::fs::read_to_string(value).unwrap_or_default();
    match key {
        "google_service_account_key" => check_google_account(value),
        "google_service_account" | "google_application_credentials" => check_google_account(&file()),
        "aws_container_authorization_token_file" => require(
            is_header(&file()),
            "names a file with a line break or a control character: remove it",
        ),
        "aws_web_identity_token_file" | "azure_federated_token_file" | "proxy_ca_certificate" | "proxy_url" | "proxy_excludes" => Ok(()),
        "aws_endpoint"
        | "aws_endpoint_url_s3"
        | "aws_endpoint_url_sts"
        | "aws_metadata_endpoint"
        | "aws_container_credentials_full_uri"
        | "azure_storage_endpoint"
        | "azure_storage_authority_host"
        | "azure_msi_endpoint"
        | "azure_fabric_token_service_url"
        | "azurite_blob_storage_url"
        | "google_base_url" => require(is_url(value), "is not a URL: write it like https://host:9000"),
        "aws_container_credentials_relative_uri" => require(
            value.starts_with('/') && is_url(&format!("http://host{value}")),
            "is not the path of a URL: correct it",
        ),
        "gce_metadata_host" | "gce_metadata_root" | "gce_metadata_ip" => {
            require(is_url(&format!("http://{value}")), "is not a host: correct it")
        }
        "aws_region" | "aws_default_region" | "azure_storage_account_name" | "azure_storage_tenant_id" | "bucket" => {
            let is_name = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            require(
                is_name && is_url(&format!("https://a.{value}.a")),
                "is not a valid name: use only letters, digits, dots, hyphens and underscores",
            )
        }
        _ => require(
            is_header(value),
            "contains a line break, a control character or non-ASCII text: remove it",
        ),
    }
}

fn is_header(value: &str) -> bool {
    value.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ')
}

/// The library parses a URL with two parsers.
fn is_url(value: &str) -> bool {
    let has_scheme = value.starts_with("http://") || value.starts_with("https://");
    let is_plain = |url: url::Url| url.fragment().is_none();
    has_scheme && value.is_ascii() && value.parse::<http::Uri>().is_ok() && url::Url::parse(value).is_ok_and(is_plain)
}

/// The library reports all other problems of the account.
fn check_google_account(json: &str) -> Result<(), String> {
    let account: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
    if account["gcs_base_url"].as_str().is_some_and(|url| !is_url(url)) {
        return Err("has an account whose gcs_base_url is not a URL: correct it".to_owned());
    }
    match account["type"].as_str() {
        None | Some("service_account" | "authorized_user") => Ok(()),
        Some(_) => Err("has credentials of an unsupported type, such as external_account: use the key of a service account, or the role of the instance".to_owned()),
    }
}
