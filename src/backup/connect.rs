//! Creates the client for a backup URL. Credentials come from the environment, as in the tools of each provider.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};
use tokio_rustls::rustls::crypto::CryptoProvider;

use crate::config::{Bucket, Provider};

/// Time limit of one request.
const REQUEST_TIMEOUT: &str = "60s";

pub(super) fn directory(path: &Path) -> object_store::Result<Arc<dyn ObjectStore>> {
    let store = LocalFileSystem::new_with_prefix(path)?;
    Ok(Arc::new(store.with_fsync(true)))
}

pub(super) fn bucket(bucket: &Bucket) -> object_store::Result<Arc<dyn ObjectStore>> {
    // The HTTP client of object_store uses the default provider of the process. A second installation fails without an effect.
    let _ = CryptoProvider::clone(&crate::tls::provider()).install_default();
    // Callers retry for longer, and report the error in the meantime.
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: Duration::from_secs(10),
        ..RetryConfig::default()
    };
    let store: Box<dyn ObjectStore> = match bucket.provider {
        Provider::S3 => Box::new(s3(bucket).with_retry(retry).build()?),
        Provider::Google => {
            let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(&bucket.name);
            let builder = builder.with_config(GoogleConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT);
            Box::new(builder.with_retry(retry).build()?)
        }
        Provider::Azure => {
            let mut builder = MicrosoftAzureBuilder::from_env().with_container_name(&bucket.name);
            if let Some(endpoint) = &bucket.endpoint {
                builder = builder.with_endpoint(endpoint.clone()).with_allow_http(is_plaintext(endpoint));
            }
            let builder = builder.with_config(AzureConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT);
            Box::new(builder.with_retry(retry).build()?)
        }
    };
    let prefix = object_store::path::Path::from_url_path(&bucket.prefix)?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

fn s3(bucket: &Bucket) -> AmazonS3Builder {
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(&bucket.name);
    if let Some(region) = &bucket.region {
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = &bucket.endpoint {
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    if endpoint
        .iter()
        .find_map(|key| builder.get_config_value(key))
        .is_some_and(|endpoint| is_plaintext(&endpoint))
    {
        builder = builder.with_allow_http(true);
    }
    // A bucket with object lock rejects uploads without a checksum.
    if builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
}

fn is_plaintext(endpoint: &str) -> bool {
    endpoint.starts_with("http://")
}
