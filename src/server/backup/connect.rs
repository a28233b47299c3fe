//! Creates the client for a bucket. Credentials come from the environment, as in the tools of each provider.

use std::sync::Arc;
use std::time::Duration;

use metcd_setup::config::{Bucket, Provider};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use tokio_rustls::rustls::crypto::CryptoProvider;

use super::environment::{Variables, check, settings};
use super::listing::Connector;
use super::request::describe;

const NO_CERTIFICATES: &str =
    "this system has no CA certificates: install the package ca-certificates, or set SSL_CERT_FILE to the CA of the store";

/// Returns the client, or the wrong setting with its remedy.
pub(super) fn bucket(bucket: &Bucket, variables: &Variables) -> Result<Arc<dyn ObjectStore>, String> {
    client(bucket, variables, false)
}

/// Returns a client that deletes each object with its own request, if the store may reject checksums. A request for several objects always
/// has a checksum.
pub(super) fn single_deleter(bucket: &Bucket, variables: &Variables) -> Result<Option<Arc<dyn ObjectStore>>, String> {
    if bucket.provider != Provider::S3 || wants_checksums(variables)? {
        return Ok(None);
    }
    client(bucket, variables, true).map(Some)
}

fn client(bucket: &Bucket, variables: &Variables, deletes_singly: bool) -> Result<Arc<dyn ObjectStore>, String> {
    // Without verification, object_store creates the HTTP client with the default provider of the process. A second
    // installation fails without an effect.
    let _ = CryptoProvider::clone(&metcd_setup::tls::provider()).install_default();
    let in_url = [
        ("bucket name", "bucket", Some(&bucket.name)),
        ("region", "aws_region", bucket.region.as_ref()),
        ("endpoint", "aws_endpoint", bucket.endpoint.as_ref()),
    ];
    for (name, key, value) in in_url {
        value
            .map_or(Ok(()), |value| check(key, value))
            .map_err(|problem| format!("the {name} {problem}"))?;
    }
    // Callers retry for longer, and report the error in the meantime.
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: Duration::from_secs(10),
        ..RetryConfig::default()
    };
    let store = match bucket.provider {
        Provider::S3 => s3(bucket, variables, deletes_singly)?.with_retry(retry).build().map(boxed),
        Provider::Google => google(bucket, variables)?.with_retry(retry).build().map(boxed),
        Provider::Azure => azure(bucket, variables)?.with_retry(retry).build().map(boxed),
    };
    let store = store.map_err(|error| describe(&error))?;
    let prefix = object_store::path::Path::from_url_path(&bucket.prefix).map_err(|error| describe(&error))?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

fn boxed(store: impl ObjectStore) -> Box<dyn ObjectStore> {
    Box::new(store)
}

/// The destination limits the time of each request according to its size.
fn client_options() -> ClientOptions {
    ClientOptions::new().with_timeout_disabled()
}

/// Returns the settings that an endpoint needs. `None` is the endpoint of the provider.
fn transport(endpoint: Option<String>) -> Result<Vec<ClientConfigKey>, String> {
    let has_certificates = !rustls_native_certs::load_native_certs().certs.is_empty();
    match (endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")), has_certificates) {
        (true, true) => Ok(vec![ClientConfigKey::AllowHttp]),
        (true, false) => Ok(vec![ClientConfigKey::AllowHttp, ClientConfigKey::NoSystemCertificates]),
        (false, true) => Ok(Vec::new()),
        (false, false) => Err(NO_CERTIFICATES.to_owned()),
    }
}

fn s3(bucket: &Bucket, variables: &Variables, deletes_singly: bool) -> Result<AmazonS3Builder, String> {
    let wants_checksums = wants_checksums(variables)?;
    let mut builder = AmazonS3Builder::new().with_client_options(client_options());
    builder = builder.with_disable_bulk_delete(deletes_singly);
    let in_url = [
        (AmazonS3ConfigKey::Region, bucket.region.clone()),
        (AmazonS3ConfigKey::S3Endpoint, bucket.endpoint.clone()),
    ];
    let in_url = in_url.into_iter().filter_map(|(key, value)| Some((key, value?)));
    for (key, value) in settings(variables, "AWS_")?.into_iter().chain(in_url) {
        builder = builder.with_config(key, value);
    }
    let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    for key in transport(endpoint.iter().find_map(|key| builder.get_config_value(key)))? {
        builder = builder.with_config(AmazonS3ConfigKey::Client(key), "true");
    }
    // A bucket with object lock rejects uploads without a checksum.
    if wants_checksums && builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    Ok(builder.with_bucket_name(&bucket.name).with_http_connector(Connector))
}

fn wants_checksums(variables: &Variables) -> Result<bool, String> {
    const NAME: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";
    let value = variables
        .iter()
        .find(|(name, _)| name == NAME)
        .map(|(_, value)| value.to_string_lossy());
    match value.unwrap_or_default().trim().to_ascii_lowercase().as_str() {
        "" | "when_supported" => Ok(true),
        "when_required" => Ok(false),
        _ => Err(format!("the variable {NAME} is invalid: write when_supported or when_required")),
    }
}

fn google(bucket: &Bucket, variables: &Variables) -> Result<GoogleCloudStorageBuilder, String> {
    let mut builder = GoogleCloudStorageBuilder::new().with_client_options(client_options());
    for (key, value) in settings(variables, "GOOGLE_")? {
        builder = builder.with_config(key, value);
    }
    for key in transport(builder.get_config_value(&GoogleConfigKey::BaseUrl))? {
        builder = builder.with_config(GoogleConfigKey::Client(key), "true");
    }
    Ok(builder.with_bucket_name(&bucket.name).with_http_connector(Connector))
}

fn azure(bucket: &Bucket, variables: &Variables) -> Result<MicrosoftAzureBuilder, String> {
    let mut builder = MicrosoftAzureBuilder::new().with_client_options(client_options());
    let in_url = bucket.endpoint.clone().map(|endpoint| (AzureConfigKey::Endpoint, endpoint));
    for (key, value) in settings(variables, "AZURE_")?.into_iter().chain(in_url) {
        builder = builder.with_config(key, value);
    }
    for key in transport(builder.get_config_value(&AzureConfigKey::Endpoint))? {
        builder = builder.with_config(AzureConfigKey::Client(key), "true");
    }
    Ok(builder.with_container_name(&bucket.name).with_http_connector(Connector))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use object_store::ObjectStoreExt as _;

    use super::*;
    use crate::backup::request::block_on;

    type Valid = Vec<(&'static str, String)>;

    /// Each provider with static credentials and an endpoint on loopback, so that no request reaches a metadata service.
    fn providers(endpoint: &str) -> [(Provider, Valid, &'static str); 3] {
        let own = |variables: &[(&'static str, &str)]| variables.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        let s3 = [
            ("AWS_ACCESS_KEY_ID", "a"),
            ("AWS_SECRET_ACCESS_KEY", "b"),
            ("AWS_ENDPOINT_URL", endpoint),
        ];
        let azure = [
            ("AZURE_STORAGE_ACCOUNT_NAME", "a"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "YQ=="),
            ("AZURE_STORAGE_ENDPOINT", endpoint),
        ];
        let google = [("GOOGLE_BEARER_TOKEN", "a"), ("GOOGLE_BASE_URL", endpoint)];
        [
            (
                Provider::S3,
                own(&s3),
                "AWS_REGION AWS_DEFAULT_REGION AWS_SESSION_TOKEN AWS_SSE_KMS_KEY_ID AWS_USER_AGENT",
            ),
            (
                Provider::Azure,
                own(&azure),
                "AZURE_STORAGE_TOKEN AZURE_STORAGE_SAS_KEY AZURE_DEFAULT_CONTENT_TYPE",
            ),
            (Provider::Google, own(&google), "GOOGLE_USER_AGENT"),
        ]
    }

    #[test]
    fn a_wrong_variable_is_named_or_harmless() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ = stream.read(&mut [0; 8192]);
                let _ = stream.write_all(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            }
        });
        let mut requests = 0;
        for (provider, valid, optional) in providers(&endpoint) {
            let (name, prefix) = ("bucket".to_owned(), String::new());
            let bucket = Bucket {
                provider,
                name,
                prefix,
                endpoint: None,
                region: None,
            };
            let optional = optional.split(' ').map(|name| (name, "a".to_owned()));
            for (name, value) in valid.iter().cloned().chain(optional) {
                let inner = ["\r\nb", "\u{1}b", " b", "\u{e9}"].map(|text| format!("{value}{text}"));
                for wrong in inner.into_iter().chain([format!(" {value}\n"), value.replace("http://", "")]) {
                    let others = valid.iter().filter(|(other, _)| *other != name).cloned();
                    let variables: Vec<_> = others
                        .chain([(name, wrong.clone())])
                        .map(|(name, value)| (name.into(), value.into()))
                        .collect();
                    match super::bucket(&bucket, &variables) {
                        Ok(store) => {
                            assert!(block_on(store.put(&"name".into(), "content".into())).unwrap().is_err());
                            requests += 1;
                        }
                        Err(error) if wrong.trim() == value => assert!(name.contains("SAS"), "{name}={wrong:?}: {error}"),
                        Err(error) => assert!(error.contains(name) || wrong.ends_with(" b"), "{name}={wrong:?}: {error}"),
                    }
                }
            }
        }
        assert!(requests > 20, "{requests}");
    }
}
