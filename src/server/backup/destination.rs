//! Blocking access to the objects of a backup.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metcd_setup::config::{BackupLocation, BackupUrl};
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use parking_lot::Mutex;

use super::envelope::{Compressed, Keys, MAX_OBJECT_BYTES};
use super::history::Tips;
use super::member::sleep;
use super::names::ClusterDirectory;
use super::records::decode;
use super::request::{Cause, Failure, IDLE_TIMEOUT, block_on, is_object_lock, within};
use super::throttle::{Lane, Throttle};
use super::{BackupError, connect, directory, listing, names};

/// Time limit of the listing of a directory, which can be on an unresponsive file server.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(300);
/// The time limit of an upload assumes this rate. Each timeout halves it, at most [`MAX_SLOWNESS`] times.
const UPLOAD_BYTES_PER_SECOND: u64 = 32 << 10;
const MAX_SLOWNESS: u32 = 4;
/// Number of downloads before an object counts as corrupted or unreadable, because a proxy or the network can also alter a response.
const DOWNLOADS: usize = 3;
/// Duration of an outage that a command waits for.
const PATIENCE: Duration = Duration::from_secs(60);
/// The problem of an object that does not exist.
pub(super) const MISSING: &str = "is missing";

/// The objects under one backup URL.
pub struct Destination {
    url: BackupUrl,
    /// `None` for a directory, which is opened for each operation because it can be unmounted.
    bucket: Option<Arc<dyn ObjectStore>>,
    /// See [`connect::single_deleter`].
    single_deleter: Option<Arc<dyn ObjectStore>>,
    /// The configured directory, if this is the directory of a cluster inside of it.
    parent: Option<PathBuf>,
    keys: Keys,
    throttle: Throttle,
    /// Number of uploads that have timed out, less those that were fast.
    slowness: AtomicU32,
    /// See [`waiting_for_outages`](Self::waiting_for_outages).
    announce_wait: Option<fn(&str)>,
    has_responded: AtomicBool,
    failing_since: Mutex<Option<Instant>>,
    pub(super) tips: Tips,
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(super) name: String,
    pub(super) bytes: u64,
}

impl Destination {
    /// Prepares the access, without sending a request. `max_bandwidth` is in bytes per second, and 0 is no limit.
    ///
    /// # Errors
    /// The key file or the settings in the environment are invalid.
    pub fn new(url: &BackupUrl, key_file: Option<&Path>, max_bandwidth: u64) -> Result<Destination, BackupError> {
        let variables = Vec::from_iter(std::env::vars_os());
        let unusable = |problem: String| BackupError::Local(format!("cannot use the backup {url}: {problem}"));
        let (bucket, single_deleter) = match &url.location {
            BackupLocation::Directory(_) => (None, None),
            BackupLocation::Bucket(bucket) => (
                Some(connect::bucket(bucket, &variables).map_err(unusable)?),
                connect::single_deleter(bucket, &variables).map_err(unusable)?,
            ),
        };
        Ok(Destination {
            url: url.clone(),
            bucket,
            single_deleter,
            parent: None,
            keys: key_file.map(Keys::read).transpose()?.unwrap_or_default(),
            throttle: Throttle::new(max_bandwidth),
            slowness: AtomicU32::new(0),
            announce_wait: None,
            has_responded: AtomicBool::new(false),
            failing_since: Mutex::default(),
            tips: Tips::default(),
        })
    }

    /// Returns the directory of a cluster as a destination of its own.
    pub(super) fn below(&self, directory: ClusterDirectory) -> Destination {
        let name = directory.name();
        let below = |store: &Arc<dyn ObjectStore>| Arc::new(PrefixStore::new(store.clone(), name.as_str())) as Arc<dyn ObjectStore>;
        Destination {
            url: self.url.join(&name),
            bucket: self.bucket.as_ref().map(below),
            single_deleter: self.single_deleter.as_ref().map(below),
            parent: match &self.url.location {
                BackupLocation::Directory(root) => Some(root.clone()),
                BackupLocation::Bucket(_) => None,
            },
            keys: self.keys.clone(),
            throttle: Throttle::new(self.throttle.bytes_per_second),
            slowness: AtomicU32::new(0),
            announce_wait: self.announce_wait,
            has_responded: AtomicBool::new(self.has_responded.load(Ordering::Relaxed)),
            failing_since: Mutex::default(),
            tips: Tips::default(),
        }
    }

    /// Repeats requests during an outage of up to a minute, for a command that would otherwise start again. `announce` gets the first error.
    #[must_use]
    pub fn waiting_for_outages(self, announce: fn(&str)) -> Destination {
        let announce_wait = self.bucket.is_some().then_some(announce);
        Destination { announce_wait, ..self }
    }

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
    async fn store(&self, writes: Option<&str>) -> Result<Arc<dyn ObjectStore>, Failure> {
        let writes = writes.map(str::to_owned);
        match &self.bucket {
            Some(bucket) => Ok(bucket.clone()),
            None => self.in_directory(move |root| directory::open(root, writes.as_deref())).await,
        }
    }

    /// Runs file operations with a time limit.
    async fn in_directory<T: Send + 'static>(&self, work: impl FnOnce(&Path) -> std::io::Result<T> + Send + 'static) -> Result<T, Failure> {
        let BackupLocation::Directory(root) = self.url.location.clone() else {
            return Err(std::io::Error::other("the destination is not a directory").into());
        };
        let parent = self.parent.clone();
        let work = tokio::task::spawn_blocking(move || {
            match parent {
                Some(parent) => directory::create_below(&parent, &root)?,
                None => directory::ensure_exists(&root)?,
            }
            work(&root)
        });
        Ok(within(DIRECTORY_TIMEOUT, work).await?.map_err(std::io::Error::other)??)
    }

    /// Runs one operation.
    fn request<T>(&self, verb: &str, name: &str, operation: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
        loop {
            let result = block_on(operation()).unwrap_or_else(|error| Err(std::io::Error::other(error).into()));
            let Failure { cause, message } = match result {
                Ok(value) => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    *self.failing_since.lock() = None;
                    return Ok(value);
                }
                Err(failure) => failure,
            };
            let message = format!("cannot {verb} {name} in {}: {message}", self.url);
            if !self.waits_for(verb, cause, &message) {
                return Err(Failure { cause, message });
            }
            sleep(Duration::from_secs(1));
        }
    }

    fn waits_for(&self, verb: &str, cause: Cause, message: &str) -> bool {
        let is_outage = match cause {
            Cause::Overload => true,
            // The error can concern only one object. The listing in `read` waits instead.
            Cause::ServerError => verb != "read",
            // A wrong endpoint is reported at once.
            Cause::Timeout | Cause::NoResponse => self.has_responded.load(Ordering::Relaxed),
            Cause::Denied | Cause::Rejected => false,
        };
        let Some(announce) = self.announce_wait.filter(|_| is_outage) else {
            return false;
        };
        let since = *self.failing_since.lock().get_or_insert_with(|| {
            announce(&format!("retrying for {} s: {message}", PATIENCE.as_secs()));
            Instant::now()
        });
        since.elapsed() < PATIENCE
    }

    /// Lists the objects in a directory. With `after`, lists only the names that sort after it.
    pub(super) fn list(&self, directory: &str, after: Option<&str>) -> Result<Vec<Listed>, BackupError> {
        let mut listed = self.request("list", directory, async || {
            let Some(bucket) = &self.bucket else {
                let directory = directory.to_owned();
                return self.in_directory(move |root| directory::list(root, &directory)).await;
            };
            let prefix = ObjectPath::from(directory);
            let objects = match after {
                Some(after) => bucket.list_with_offset(Some(&prefix), &ObjectPath::from(after)),
                None => bucket.list(Some(&prefix)),
            };
            let listed = objects.map_ok(|object| Listed {
                name: object.location.to_string(),
                bytes: object.size,
            });
            listing::run(&**bucket, listed.try_collect::<Vec<_>>()).await
        })?;
        listed.retain(|object| after.is_none_or(|after| *object.name > *after));
        Ok(listed)
    }

    /// Returns the directories of later clusters and histories.
    pub(super) fn cluster_directories(&self) -> Result<BTreeSet<ClusterDirectory>, BackupError> {
        Ok(self.list_clusters()?)
    }

    /// Like [`cluster_directories`](Self::cluster_directories), with the cause of a failure.
    pub(super) fn list_clusters(&self) -> Result<BTreeSet<ClusterDirectory>, Failure> {
        let entries = self.request("list", "the clusters", async || {
            let Some(bucket) = &self.bucket else {
                return self.in_directory(directory::entries).await;
            };
            let listed = listing::run(&**bucket, bucket.list_with_delimiter(None)).await?;
            // A store that ignores the delimiter returns all objects.
            let objects = listed.objects.into_iter().map(|object| object.location);
            let paths = listed.common_prefixes.into_iter().chain(objects);
            Ok(paths.filter_map(|path| Some(path.parts().next()?.as_ref().to_owned())).collect())
        })?;
        Ok(entries.iter().filter_map(|name| ClusterDirectory::parse(name)).collect())
    }

    /// Returns whether an object exists. This request costs a fraction of a listing.
    pub(super) fn exists(&self, name: &str) -> Result<bool, BackupError> {
        Ok(self.request("read", name, async || {
            match within(IDLE_TIMEOUT, self.store(None).await?.head(&ObjectPath::from(name))).await? {
                Ok(_) => Ok(true),
                Err(object_store::Error::NotFound { .. }) => Ok(false),
                Err(error) => Err(error.into()),
            }
        })?)
    }

    /// Fails if the store refuses to return an object. Only a download shows that an object is archived, so this reads its first byte.
    pub(super) fn probe(&self, name: &str) -> Result<(), BackupError> {
        let first_byte = self.request("read", name, async || {
            let (store, path) = (self.store(None).await?, ObjectPath::from(name));
            match within(IDLE_TIMEOUT, store.get_range(&path, 0..1)).await? {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                found => Ok(Some(found?)),
            }
        });
        match first_byte.map_err(|failure| failure.cause) {
            Ok(None) | Err(Cause::Denied | Cause::Rejected) => self.read(name).map(drop),
            // Listings report an outage, and some stores ignore ranges.
            Ok(Some(_)) | Err(_) => Ok(()),
        }
    }

    pub(super) fn seal(&self, name: &str, content: &Compressed) -> Result<Bytes, BackupError> {
        self.keys.seal(name, content)
    }

    /// Stores a sealed object, and confirms its size.
    pub(super) fn upload(&self, name: &str, object: &Bytes, lane: Lane) -> Result<(), BackupError> {
        let (path, bytes) = (ObjectPath::from(name), object.len() as u64);
        sleep(self.throttle.reserve(lane, bytes, Instant::now()));
        let slowness = self.slowness.load(Ordering::Relaxed);
        let (limit, begun) = (
            IDLE_TIMEOUT + Duration::from_secs((bytes << slowness) / UPLOAD_BYTES_PER_SECOND),
            Instant::now(),
        );
        let stored = self.request("write", name, async || {
            let store = self.store(Some(name)).await?;
            within(limit, store.put(&path, object.clone().into())).await??;
            Ok(within(IDLE_TIMEOUT, store.head(&path)).await??.size)
        });
        match stored {
            Ok(stored) if stored != bytes => {
                let url = &self.url;
                Err(BackupError::Unavailable(format!(
                    "{url} stored {stored} of the {bytes} bytes of {name}"
                )))
            }
            Ok(_) => {
                // Only a large object measures the rate.
                if limit > 2 * IDLE_TIMEOUT && begun.elapsed() < limit / 4 {
                    self.slowness.store(slowness.saturating_sub(1), Ordering::Relaxed);
                }
                Ok(())
            }
            Err(failure) if failure.cause == Cause::Timeout => {
                self.slowness.store((slowness + 1).min(MAX_SLOWNESS), Ordering::Relaxed);
                Err(failure.into())
            }
            // A locked bucket rejects the repetition of an upload whose response was lost.
            Err(failure) if failure.cause != Cause::NoResponse && self.contains(name, object) => Ok(()),
            Err(failure) => Err(failure.into()),
        }
    }

    fn contains(&self, name: &str, object: &Bytes) -> bool {
        let stored = self.download(name).ok().and_then(Result::ok);
        stored.is_some() && stored == self.keys.open(name, object).ok()
    }

    /// Seals and stores a small object.
    pub(super) fn write(&self, name: &str, content: &[u8]) -> Result<(), BackupError> {
        self.upload(name, &self.seal(name, &Compressed::new(content))?, Lane::Immediate)
    }

    /// Stores a small object unless its name exists. A store without conditional writes overwrites it, so the caller must read it back.
    pub(super) fn create(&self, name: &str, content: &[u8]) -> Result<(), BackupError> {
        let object = self.seal(name, &Compressed::new(content))?;
        match self.put_if_absent(name, &object) {
            Err(_) if !self.exists(name)? => self.upload(name, &object, Lane::Immediate),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Tests the permission to write without creating an object. The object `name` must exist with this content.
    pub(super) fn test_write(&self, name: &str, content: &[u8]) -> Result<(), BackupError> {
        match self.put_if_absent(name, &self.seal(name, &Compressed::new(content))?) {
            // A store without conditional writes rejects the request for another reason.
            Err(failure) if !matches!(failure.cause, Cause::Rejected | Cause::ServerError) => Err(failure.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn put_if_absent(&self, name: &str, object: &Bytes) -> Result<(), Failure> {
        self.request("write", name, async || {
            let (store, path) = (self.store(Some(name)).await?, ObjectPath::from(name));
            match within(IDLE_TIMEOUT, store.put_opts(&path, object.clone().into(), PutMode::Create.into())).await? {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Returns the authenticated content of an object.
    pub(super) fn read(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let attempt = || {
            self.download(name).unwrap_or_else(|failure| {
                // Only a listing distinguishes the error of one object from an outage or from revoked credentials.
                if failure.cause == Cause::Overload || self.list(names::OWNER, None).is_err() {
                    return Err(failure.into());
                }
                let (name, problem) = (name.to_owned(), failure.message);
                Err(BackupError::Unreadable { name, problem })
            })
        };
        (1..DOWNLOADS).fold(attempt(), |content, _| match content {
            Err(error) if error.is_defect() => attempt(),
            content => content,
        })
    }

    /// Like [`read`](Self::read), after the bandwidth limit admits it.
    pub(super) fn read_in_turn(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        sleep(self.throttle.reserve(Lane::Bulk, 0, Instant::now()));
        self.read(name)
    }

    pub(super) fn read_record<T: prost::Message + Default>(&self, name: &str) -> Result<T, BackupError> {
        decode(name, self.read(name)?)
    }

    /// The inner error is a defect of the object.
    fn download(&self, name: &str) -> Result<Result<Vec<u8>, BackupError>, Failure> {
        let object = self.request("read", name, async || {
            let found = match within(IDLE_TIMEOUT, self.store(None).await?.get(&ObjectPath::from(name))).await? {
                Ok(found) if found.meta.size > 2 * MAX_OBJECT_BYTES as u64 => return Ok(Err("is larger than any object of a backup")),
                Err(object_store::Error::NotFound { .. }) => return Ok(Err(MISSING)),
                found => found?,
            };
            if self.bucket.is_none() {
                return Ok(Ok(within(DIRECTORY_TIMEOUT, found.bytes()).await??));
            }
            let mut object = Vec::with_capacity(found.meta.size as usize);
            let mut chunks = found.into_stream();
            while let Some(chunk) = within(IDLE_TIMEOUT, chunks.try_next()).await?? {
                object.extend_from_slice(&chunk);
            }
            Ok(Ok(Bytes::from(object)))
        })?;
        Ok(object.map_err(|problem| BackupError::corrupted(name, problem)).and_then(|object| {
            // The size is known only now, so it delays the next transfer.
            self.throttle.reserve(Lane::Immediate, object.len() as u64, Instant::now());
            self.keys.open(name, &object)
        }))
    }

    /// Deletes objects, which are sorted by age. A missing object is not an error. Neither is an object lock, which the operator has chosen,
    /// so objects can remain after a success. After a rejected group, the step to the next attempt doubles, so that a locked bucket gets few
    /// requests and a single protected object blocks no others.
    pub(super) fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        const FIRST_GROUP: usize = 8;
        const LARGEST_GROUP: usize = 250;
        let (mut result, mut rest, mut size, mut skip) = (Ok(()), names, FIRST_GROUP, 0);
        while !rest.is_empty() {
            let (group, later) = rest.split_at(size.min(rest.len()));
            let has_deleted = Cell::new(false);
            let deleted = self.request("delete", &group[0], async || {
                let together = delete_group(&*self.store(None).await?, group, &has_deleted).await;
                // Stores reject a checksum with various statuses. During an outage, more requests would only add load.
                let is_rejection = |failure: &Failure| matches!(failure.cause, Cause::Denied | Cause::Rejected | Cause::ServerError);
                match &self.single_deleter {
                    Some(store) if together.as_ref().is_err_and(is_rejection) && !has_deleted.get() => {
                        delete_group(&**store, group, &has_deleted).await
                    }
                    Some(_) | None => together,
                }
            });
            (size, skip) = match has_deleted.get() {
                true => (LARGEST_GROUP, 0),
                false => (FIRST_GROUP, 2 * skip + FIRST_GROUP),
            };
            rest = later.get(skip.saturating_sub(FIRST_GROUP)..).unwrap_or_default();
            result = result.and(deleted.map_err(BackupError::from));
        }
        let directories = names.iter().filter_map(|name| Some(name.rsplit_once('/')?.0.to_owned()));
        let directories: BTreeSet<String> = directories.filter(|directory| directory.contains('/')).collect();
        if self.bucket.is_none() && !directories.is_empty() {
            // Fails while the directory of a full backup has parts.
            let remove = move |root: &Path| directories.iter().for_each(|name| _ = directory::remove_if_unused(root, name));
            drop(block_on(self.in_directory(move |root| {
                remove(root);
                Ok(())
            })));
        }
        result
    }
}

/// Returns the first failure. `has_deleted` is set if any object is gone.
async fn delete_group(store: &dyn ObjectStore, names: &[String], has_deleted: &Cell<bool>) -> Result<(), Failure> {
    let paths: Vec<_> = names.iter().map(|name| Ok(ObjectPath::from(name.as_str()))).collect();
    let mut results = store.delete_stream(stream::iter(paths).boxed());
    let mut first = Ok(());
    while let Some(result) = within(DIRECTORY_TIMEOUT, results.next()).await? {
        match result {
            Ok(_) | Err(object_store::Error::NotFound { .. }) => has_deleted.set(true),
            Err(error) if is_object_lock(&error) => tracing::debug!(%error, "an obsolete backup object is still locked"),
            Err(error) => first = first.and(Err(error.into())),
        }
    }
    first
}
