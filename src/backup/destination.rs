//! Blocking access to the objects of a backup. The requests run on a runtime of their own, so that they never occupy a worker of the
//! server.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use tokio::runtime::Runtime;

use super::envelope::{Compressed, Keys, MAX_OBJECT_BYTES};
use super::records::undecodable;
use super::throttle::Throttle;
use super::{BackupError, connect};
use crate::config::{BackupLocation, BackupUrl};
use crate::disk::create_dir_durably;

/// Time limit of an operation with its retries. It also covers a directory on an unresponsive file server.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of downloads before an object counts as corrupted, because a proxy or the network can also alter a response.
const DOWNLOADS: usize = 3;
/// Maximum length of an error message of the store, which can contain a whole response body.
const MAX_ERROR_CHARS: usize = 400;
/// The problem of an object that does not exist.
pub(super) const MISSING: &str = "is missing";

/// The objects under one backup URL.
pub struct Destination {
    url: BackupUrl,
    /// `None` for a directory, which is opened for each operation because it can be unmounted.
    bucket: Option<Arc<dyn ObjectStore>>,
    keys: Keys,
    throttle: Throttle,
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) name: String,
    pub(super) bytes: u64,
}

/// Runs a future on the runtime of the backup.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> Result<T, BackupError> {
    static RUNTIME: OnceLock<std::io::Result<Runtime>> = OnceLock::new();
    let runtime = RUNTIME.get_or_init(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .max_blocking_threads(8)
            .thread_name("backup-io")
            .enable_all()
            .build()
    });
    let runtime = runtime
        .as_ref()
        .map_err(|error| BackupError::Local(format!("cannot start a thread: {error}")))?;
    Ok(runtime.block_on(future))
}

impl Destination {
    /// Prepares the access, without sending a request. `max_bandwidth` is in bytes per second, and 0 is no limit.
    ///
    /// # Errors
    /// The key file or the settings in the environment are invalid.
    pub fn new(url: &BackupUrl, key_file: Option<&Path>, max_bandwidth: u64) -> Result<Destination, BackupError> {
        let bucket = match &url.location {
            BackupLocation::Directory(_) => None,
            BackupLocation::Bucket(bucket) => Some(connect::bucket(bucket).map_err(|error| BackupError::Local(format!("{url}: {error}")))?),
        };
        Ok(Destination {
            url: url.clone(),
            bucket,
            keys: key_file.map(Keys::read).transpose()?.unwrap_or_default(),
            throttle: Throttle::new(max_bandwidth),
        })
    }

    /// Returns the URL.
    pub fn url(&self) -> &BackupUrl {
        &self.url
    }

    /// Returns the size of the content for one object. With a bandwidth limit, an object takes at most about one second.
    pub(super) fn object_bytes(&self) -> u64 {
        const LARGEST: u64 = 4 << 20;
        match self.throttle.bytes_per_second {
            0 => LARGEST,
            limit => limit.min(LARGEST),
        }
    }

    /// Returns the client. `writes` is the name of an object that the caller creates.
    fn store(&self, writes: Option<&str>) -> Result<Arc<dyn ObjectStore>, BackupError> {
        if let Some(bucket) = &self.bucket {
            return Ok(bucket.clone());
        }
        let directory = writes.and_then(|name| name.split('/').next()).map(str::to_owned);
        let store = self.in_directory(move |root| {
            // A missing root is not created, because it may be on a file system that is not mounted.
            if !root.is_dir() {
                return Ok(None);
            }
            // Mode 0700 protects the objects, which get the default mode.
            directory
                .iter()
                .try_for_each(|directory| create_dir_durably(&root.join(directory)))?;
            Ok(Some(connect::directory(root)?))
        })?;
        let url = &self.url;
        let missing = || {
            BackupError::Unavailable(format!(
                "the backup directory {url} does not exist: create it, or mount its file system"
            ))
        };
        store.flatten().ok_or_else(missing)
    }

    /// Runs file operations with a time limit. Returns `None` if the destination is not a directory.
    fn in_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> std::io::Result<T> + Send + 'static,
    ) -> Result<Option<T>, BackupError> {
        let BackupLocation::Directory(root) = self.url.location.clone() else {
            return Ok(None);
        };
        let result = self.request("open", "the backup", 0, async {
            Ok(tokio::task::spawn_blocking(move || work(&root)).await?)
        })?;
        result.map(Some).map_err(|error| self.unavailable("open", "the backup", &error))
    }

    fn unavailable(&self, verb: &str, name: &str, error: &dyn std::error::Error) -> BackupError {
        let mut text = error.to_string();
        if let Some(cause) = std::iter::successors(error.source(), |error| error.source()).last()
            && !text.contains(&cause.to_string())
        {
            text = format!("{text}: {cause}");
        }
        let words: Vec<&str> = text
            .split(|c: char| c.is_whitespace() || c.is_control())
            .filter(|word| !word.is_empty())
            .collect();
        let text: String = words.join(" ").chars().take(MAX_ERROR_CHARS).collect();
        BackupError::Unavailable(format!("cannot {verb} {name} in {}: {text}", self.url))
    }

    /// Runs one operation after the bandwidth limit admits `bytes`.
    fn request<T>(
        &self,
        verb: &str,
        name: &str,
        bytes: u64,
        operation: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, BackupError> {
        let wait = (bytes > 0).then(|| self.throttle.reserve(bytes, Instant::now()));
        let limited = async {
            if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
                tokio::time::sleep(wait).await;
            }
            tokio::time::timeout(OPERATION_TIMEOUT, operation).await
        };
        let result = block_on(limited)?.map_err(|elapsed| self.unavailable(verb, name, &elapsed))?;
        result.map_err(|error| self.unavailable(verb, name, &error))
    }

    /// Lists the objects in a directory. With `after`, lists only the names that sort after it.
    pub(super) fn list(&self, directory: &str, after: Option<&str>) -> Result<Vec<Listed>, BackupError> {
        let (store, prefix) = (self.store(None)?, ObjectPath::from(directory));
        self.request("list", directory, 0, async {
            let objects = match after {
                Some(after) => store.list_with_offset(Some(&prefix), &ObjectPath::from(after)),
                None => store.list(Some(&prefix)),
            };
            let listed = objects.map_ok(|object| Listed {
                name: object.location.to_string(),
                bytes: object.size,
            });
            listed.try_collect().await
        })
    }

    pub(super) fn seal(&self, name: &str, content: &Compressed) -> Result<Bytes, BackupError> {
        self.keys.seal(name, content)
    }

    /// Stores a sealed object, and confirms its size.
    pub(super) fn upload(&self, name: &str, object: Bytes) -> Result<(), BackupError> {
        let (store, path, bytes) = (self.store(Some(name))?, ObjectPath::from(name), object.len() as u64);
        let stored = self.request("write", name, bytes, async {
            store.put(&path, object.into()).await?;
            Ok(store.head(&path).await?.size)
        })?;
        if stored != bytes {
            let url = &self.url;
            return Err(BackupError::Unavailable(format!(
                "{url} stored {stored} of the {bytes} bytes of {name}"
            )));
        }
        Ok(())
    }

    /// Seals and stores a small object.
    pub(super) fn write(&self, name: &str, content: &[u8]) -> Result<(), BackupError> {
        self.upload(name, self.seal(name, &Compressed::new(content))?)
    }

    /// Stores a small object unless its name exists. A store without conditional writes overwrites it, so the caller must read it back.
    pub(super) fn create(&self, name: &str, content: &[u8]) -> Result<(), BackupError> {
        let (store, path, object) = (
            self.store(Some(name))?,
            ObjectPath::from(name),
            self.seal(name, &Compressed::new(content))?,
        );
        self.request("write", name, 0, async {
            match store.put_opts(&path, object.clone().into(), PutMode::Create.into()).await {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) => match store.head(&path).await {
                    Err(object_store::Error::NotFound { .. }) => store.put(&path, object.into()).await.map(drop),
                    Ok(_) => Ok(()),
                    Err(_) => Err(error),
                },
            }
        })
    }

    /// Returns the authenticated content of an object.
    pub(super) fn read(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let mut content = self.download(name);
        for _ in 1..DOWNLOADS {
            if matches!(content, Err(BackupError::Corrupted { .. } | BackupError::Unavailable(_))) {
                content = self.download(name);
            }
        }
        content
    }

    pub(super) fn read_record<T: prost::Message + Default>(&self, name: &str) -> Result<T, BackupError> {
        T::decode(Bytes::from(self.read(name)?)).map_err(|error| undecodable(name, error))
    }

    fn download(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let (store, path) = (self.store(None)?, ObjectPath::from(name));
        let object = self.request("read", name, 1, async {
            match store.get(&path).await {
                Ok(found) if found.meta.size > 2 * MAX_OBJECT_BYTES as u64 => Ok(Err("is larger than any object of a backup")),
                Ok(found) => found.bytes().await.map(Ok),
                Err(object_store::Error::NotFound { .. }) => Ok(Err(MISSING)),
                Err(error) => Err(error),
            }
        })?;
        let object = object.map_err(|problem| BackupError::corrupted(name, problem))?;
        // The size is known only now, so it delays the next transfer.
        self.throttle.reserve(object.len() as u64, Instant::now());
        self.keys.open(name, &object)
    }

    /// Deletes objects. A missing object is not an error. After an error, the remaining objects are still attempted.
    pub(super) fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        const NAMES_PER_REQUEST: usize = 250;
        let store = self.store(None)?;
        let mut result = Ok(());
        for names in names.chunks(NAMES_PER_REQUEST) {
            let paths: Vec<_> = names.iter().map(|name| Ok(ObjectPath::from(name.as_str()))).collect();
            let deleted = self.request("delete", names.first().map_or("", String::as_str), 0, async {
                let results: Vec<_> = store.delete_stream(stream::iter(paths).boxed()).collect().await;
                let mut errors = results.into_iter().filter_map(Result::err);
                errors
                    .find(|error| !matches!(error, object_store::Error::NotFound { .. }))
                    .map_or(Ok(()), Err)
            });
            result = result.and(deleted);
        }
        let directories = names.iter().filter_map(|name| Some(name.rsplit_once('/')?.0.to_owned()));
        let directories: BTreeSet<String> = directories.filter(|directory| directory.contains('/')).collect();
        self.in_directory(move |root| {
            // Fails while the directory of a full backup has parts.
            directories
                .iter()
                .for_each(|directory| _ = std::fs::remove_dir(root.join(directory)));
            Ok(())
        })?;
        result
    }
}
