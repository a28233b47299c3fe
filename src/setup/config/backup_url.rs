//! The URL of a backup destination.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use url::Url;

const FORMATS: &str = "write s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or the path of a directory";

/// A destination of the continuous backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BackupUrl {
    text: String,
    pub location: BackupLocation,
}

/// The storage behind a [`BackupUrl`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupLocation {
    /// A local or mounted directory.
    Directory(PathBuf),
    /// A prefix in a bucket.
    Bucket(Bucket),
}

/// A prefix in a bucket of an object store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    /// The protocol.
    pub provider: Provider,
    /// Name of the bucket or container.
    pub name: String,
    /// The percent-encoded prefix.
    pub prefix: String,
    /// Replaces the provider's default endpoint.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
}

/// A protocol for object storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    /// Amazon S3 and compatible stores.
    S3,
    Google,
    Azure,
}

/// Errors never repeat the URL, because it may contain a secret by mistake.
impl FromStr for BackupUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() || text.contains('\0') {
            return Err(format!("the backup URL is empty or invalid: {FORMATS}"));
        }
        let location = match text.contains("://") {
            true => locate(&Url::parse(text).map_err(|error| format!("the backup URL is invalid ({error}): {FORMATS}"))?)?,
            // An existing directory named `~` stays in use, because it can contain the backup of an earlier release.
            false => BackupLocation::Directory(super::find_home(text.as_ref())?),
        };
        let text = text.to_owned();
        Ok(BackupUrl { text, location })
    }
}

impl BackupUrl {
    /// Returns the URL of a subdirectory or a longer prefix. `name` must need no escaping.
    pub fn join(&self, name: &str) -> BackupUrl {
        let (path, query) = self.split_query();
        let text = format!("{}/{name}{query}", path.trim_end_matches('/'));
        let location = match self.location.clone() {
            BackupLocation::Directory(path) => BackupLocation::Directory(path.join(name)),
            BackupLocation::Bucket(bucket) => BackupLocation::Bucket(Bucket {
                prefix: format!("{}/{name}", bucket.prefix).trim_start_matches('/').to_owned(),
                ..bucket
            }),
        };
        BackupUrl { text, location }
    }

    /// Reverses [`join`](Self::join).
    pub fn split_last(&self) -> Option<(BackupUrl, &str)> {
        let (path, query) = self.split_query();
        let (parent, name) = path.trim_end_matches('/').rsplit_once('/')?;
        Some((format!("{parent}{query}").parse().ok()?, name))
    }

    /// The second part is empty or starts with `?`. The path of a directory has no query.
    fn split_query(&self) -> (&str, &str) {
        match self.text.find('?') {
            Some(at) if self.text.contains("://") => self.text.split_at(at),
            Some(_) | None => (&self.text, ""),
        }
    }
}

fn locate(url: &Url) -> Result<BackupLocation, String> {
    let provider = match url.scheme() {
        "s3" => Provider::S3,
        "gs" => Provider::Google,
        "az" => Provider::Azure,
        "file" => {
            let path = url.to_file_path().map(BackupLocation::Directory);
            return path.map_err(|()| "a file URL needs an absolute path, like file:///mnt/backup".to_owned());
        }
        "http" | "https" => return Err("for an S3-compatible server, write s3://bucket/prefix?endpoint=https://host:port".to_owned()),
        other => return Err(format!("the backup URL has the unknown scheme {other:?}: {FORMATS}")),
    };
    if has_credentials(url) {
        return Err(NO_CREDENTIALS.to_owned());
    }
    let name = url.host_str().filter(|name| !name.is_empty() && url.port().is_none());
    let mut bucket = Bucket {
        provider,
        name: name
            .ok_or_else(|| format!("the backup URL has no bucket name: {FORMATS}"))?
            .to_owned(),
        prefix: url.path().trim_matches('/').to_owned(),
        endpoint: None,
        region: None,
    };
    for (parameter, value) in url.query_pairs() {
        match (&*parameter, provider) {
            ("endpoint", Provider::S3 | Provider::Azure) => bucket.endpoint = Some(endpoint(&value)?),
            ("region", Provider::S3) => bucket.region = Some(value.into_owned()),
            _ => {
                return Err(format!(
                    "the backup URL has the unsupported parameter {parameter:?}: s3 accepts endpoint and region, az accepts endpoint"
                ));
            }
        }
    }
    Ok(BackupLocation::Bucket(bucket))
}

const NO_CREDENTIALS: &str = "the backup URL must not contain credentials: set them in the environment, such as AWS_ACCESS_KEY_ID";

fn has_credentials(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

fn endpoint(text: &str) -> Result<String, String> {
    match Url::parse(text) {
        Ok(url) if has_credentials(&url) || url.query().is_some() || url.fragment().is_some() => Err(NO_CREDENTIALS.to_owned()),
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(url.as_str().trim_end_matches('/').to_owned()),
        Ok(_) | Err(_) => Err("the endpoint of the backup URL must start with https:// or http://".to_owned()),
    }
}

impl fmt::Display for BackupUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(text: &str) -> Result<BackupLocation, String> {
        text.parse().map(|url: BackupUrl| url.location)
    }

    #[test]
    fn a_backup_url_is_a_directory_or_a_bucket() {
        assert_eq!(location("backup"), Ok(BackupLocation::Directory("backup".into())));
        assert_eq!(location("file:///mnt/a%20b"), Ok(BackupLocation::Directory("/mnt/a b".into())));
        let bucket = Bucket {
            provider: Provider::S3,
            name: "b".into(),
            prefix: "prod/kv".into(),
            endpoint: Some("http://127.0.0.1:9000".into()),
            region: Some("eu".into()),
        };
        let parsed = location("s3://b/prod/kv/?endpoint=http://127.0.0.1:9000/&region=eu");
        assert_eq!(parsed, Ok(BackupLocation::Bucket(bucket)));
    }

    #[test]
    fn a_joined_url_keeps_its_parameters() {
        for (parent, joined) in [
            ("a?b/", "a?b/c1"),
            ("file:///mnt/a", "file:///mnt/a/c1"),
            ("s3://b", "s3://b/c1"),
            ("s3://b/p/?endpoint=http://h:1/x", "s3://b/p/c1?endpoint=http://h:1/x"),
        ] {
            let url = parent.parse::<BackupUrl>().unwrap().join("c1");
            assert_eq!(Ok(&url), joined.parse().as_ref());
            let (found, name) = url.split_last().unwrap();
            assert_eq!((Ok(found.location), name), (location(parent), "c1"));
        }
    }

    #[test]
    fn errors_name_the_remedy_and_never_repeat_a_secret() {
        for (text, remedy) in [
            ("", "s3://bucket/prefix"),
            ("s4://b", "s3://bucket/prefix"),
            ("s3:///prefix", "no bucket name"),
            ("s3://host:9000/b", "no bucket name"),
            ("https://host/b", "?endpoint="),
            ("file://relative/path", "absolute path"),
            ("s3://id:hunter2@b/p", "environment"),
            ("s3://b?endpoint=https://id:hunter2@host", "environment"),
            ("az://b?endpoint=https://host?sig=hunter2", "environment"),
            ("s3://b?secret=hunter2", "endpoint and region"),
            ("s3://b?endpoint=host:9000", "https://"),
        ] {
            let error = location(text).unwrap_err();
            assert!(error.contains(remedy) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
