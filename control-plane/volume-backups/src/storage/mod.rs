//! The files of the backup location, in a directory or an S3 bucket. Paths are relative to `LOCATION/volumes`,
//! or to `LOCATION` if they start with a slash. Callers validate them.

mod directory;
mod keys;
mod process;
mod restic;

use std::{
    fs,
    ops::Range,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{
    GetOptions, ObjectStore as _, ObjectStoreExt as _, aws::AmazonS3, path::Path as ObjectPath,
};
use operations::{
    backup::{self, FREE_BYTES_MIN, Key, Options, s3},
    files::free_bytes,
};
use parking_lot::Mutex;
use registry::Registry;
use tokio::{
    process::Command,
    sync::Semaphore,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use self::directory::{Threads, if_exists, list_files, read_file, write_file};
use super::{Error, resources::BackupLocation, summary::cached};

/// Maximum file size. restic's packs are about 16 MiB by default.
pub(super) const FILE_BYTES_MAX: usize = 32 << 20;
/// How much of a local file a stream reads at a time.
const CHUNK_BYTES: u64 = 512 << 10;
/// Maximum number of files in a listing: enough for 4 TB in 8 MiB packs.
const FILES_MAX: usize = 500_000;
/// Maximum number of restic processes, each of which uses one core and an equal share of the memory at most.
const PROCESSES_MAX: usize = 4;
/// How long an S3 client is used before its credentials file is read again.
const CLIENT_LIFETIME: Duration = Duration::from_secs(60);
/// The directory in a repository that has an empty file for each lock that a node created.
pub(super) const NODE_LOCKS: &str = "node-locks";
/// The directory in which each server keeps a file up to date, to show that it shares the location.
const SERVERS: &str = "/identity/servers";
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(300);
/// How often a server looks whether its directory should be a share. Its first backup is due after a minute.
const SHARE_CHECK_PERIOD: Duration = Duration::from_secs(5);

/// The server that accesses the location.
pub(super) struct Server {
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
    pub(super) pki_dir: PathBuf,
    /// Whether the administrator has configured the location.
    pub(super) has_location: bool,
}

pub(super) struct Storage {
    options: Options,
    server: Server,
    threads: Threads,
    processes: Semaphore,
    /// Prunes take turns, so that they leave processes for the checks that pods wait for.
    prunes: Semaphore,
    /// Prunes that read all data can take hours, so they queue separately: backups wait for the other prunes.
    long_prunes: Semaphore,
    client: Mutex<Option<(Instant, AmazonS3)>>,
}

/// A file in a listing, as restic's protocol describes it.
#[derive(serde::Serialize)]
pub(super) struct Entry {
    pub(super) name: String,
    size: u64,
    /// The path below the listed directory.
    #[serde(skip)]
    path: String,
    #[serde(skip)]
    modified_s: i64,
}

/// A part of a file that is read on demand.
pub(super) struct Part {
    /// The requested range, truncated at the end of the file.
    pub(super) range: Range<u64>,
    pub(super) chunks: BoxStream<'static, Result<Bytes, Error>>,
}

enum Place {
    File(PathBuf),
    Object(AmazonS3, ObjectPath),
}

impl Storage {
    pub(super) fn new(options: Options, server: Server) -> Self {
        Self {
            options,
            server,
            threads: Threads::new(),
            processes: Semaphore::new(PROCESSES_MAX),
            prunes: Semaphore::new(1),
            long_prunes: Semaphore::new(1),
            client: Mutex::default(),
        }
    }

    /// Periodically records this server's backup key and its use of the directory. Never returns.
    pub(super) async fn maintain(self: Arc<Self>) {
        loop {
            if let Err(error) = self.keys().await.and(self.announce().await) {
                tracing::debug!(error = client::error::chain(&error), "cannot prepare volume backups");
            }
            tokio::time::sleep(ANNOUNCE_PERIOD).await;
        }
    }

    /// Waits until the cluster reports a share at this server's location. A server that joins without having
    /// mounted it could not otherwise tell the empty mount point from a new location.
    pub(super) async fn await_share(self: Arc<Self>, registry: Registry) {
        while self.server.has_location && self.bucket().is_none() {
            tokio::time::sleep(SHARE_CHECK_PERIOD).await;
            let Some(location) = cached::<BackupLocation>(&registry).and_then(|mut all| all.pop()) else {
                continue;
            };
            match self.expect_share(&location).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(
                        error = client::error::chain(&error),
                        "cannot record the backup location"
                    );
                }
            }
        }
    }

    /// Guards this server's directory if `location` shows it to be a share, and returns whether it does.
    pub(super) async fn expect_share(&self, location: &BackupLocation) -> Result<bool, Error> {
        let status = &location.status;
        let is_share = Path::new(&status.url) == Path::new(&self.options.location)
            && status.conditions.is_true(BackupLocation::REACHABLE)
            && status.conditions.is_true(BackupLocation::REMOTE);
        if is_share {
            let (path, data_dir) = (self.options.location.clone(), self.server.data_dir.clone());
            self.threads.run("inspect", data_dir, move |dir| Ok(backup::expect_share(&path, dir))).await??;
        }
        Ok(is_share)
    }

    pub(super) async fn announce(&self) -> Result<(), Error> {
        if self.bucket().is_some() {
            return Ok(());
        }
        // The default location can be shared only through a link, such as those of `kontiki up`.
        let location = PathBuf::from(&self.options.location);
        if self.server.has_location
            || self.threads.run("inspect", location, |path| Ok(path.is_symlink())).await?
        {
            self.check_mounted().await?;
            let name = hash(self.server.name.clone().into()).await?;
            self.write(&format!("{SERVERS}/{name}"), Bytes::new()).await?;
        }
        Ok(())
    }

    /// Also records that the directory has an identity, which guards even the first cluster backup.
    async fn check_mounted(&self) -> Result<(), Error> {
        let (location, data_dir) = (self.options.location.clone(), self.server.data_dir.clone());
        Ok(self
            .threads
            .run("inspect", data_dir, move |dir| Ok(backup::check_mounted(&location, dir)))
            .await??)
    }

    async fn is_shared(&self) -> Result<bool, Error> {
        if self.bucket().is_some() {
            return Ok(false);
        }
        let mut times: Vec<i64> = self.list(SERVERS).await?.iter().map(|server| server.modified_s).collect();
        times.sort_unstable();
        Ok(matches!(times[..], [.., other, latest] if latest.abs_diff(other) < 3 * ANNOUNCE_PERIOD.as_secs()))
    }

    async fn is_remote(&self) -> Result<bool, Error> {
        let Place::File(root) = self.locate("/").await? else { return Ok(true) };
        let data_dir = self.server.data_dir.clone();
        self.threads
            .run("inspect", root, move |root| {
                Ok(backup::is_remote(&root.canonicalize()?.to_string_lossy(), &data_dir))
            })
            .await
    }

    /// The space that backups can use, which only a directory reports.
    pub(super) async fn available_bytes(&self) -> Result<Option<u64>, Error> {
        let Place::File(root) = self.locate("/").await? else { return Ok(None) };
        Ok(Some(
            self.threads.run("check free space in", root, free_bytes).await?.saturating_sub(FREE_BYTES_MIN),
        ))
    }

    /// The size of a file, if it exists.
    pub(super) async fn size(&self, path: &str) -> Result<Option<u64>, Error> {
        Ok(self.stat(path).await?.map(|(size, _)| size))
    }

    /// The size of a file and its modification time in seconds, if it exists.
    pub(super) async fn stat(&self, path: &str) -> Result<Option<(u64, i64)>, Error> {
        Ok(match self.locate(path).await? {
            Place::File(path) => self
                .threads
                .run("inspect", path, |path| if_exists(fs::metadata(path)))
                .await?
                .map(|file| (file.len(), file.mtime())),
            Place::Object(store, path) => if_found(store.head(&path).await)?
                .map(|object| (object.size, object.last_modified.timestamp())),
        })
    }

    /// Reads a file, if it exists.
    pub(super) async fn read(&self, path: &str) -> Result<Option<Bytes>, Error> {
        match self.locate(path).await? {
            Place::File(path) => {
                self.threads.run("read", path, |path| if_exists(read_file(path, 0..u64::MAX))).await
            }
            Place::Object(store, path) => {
                let found = if_found(store.get(&path).await)?;
                let Some(object) = found else { return Ok(None) };
                if object.range.end.saturating_sub(object.range.start) > FILE_BYTES_MAX as u64 {
                    return Err(Error::TooLarge);
                }
                Ok(Some(object.bytes().await?))
            }
        }
    }

    /// Streams the part of a file that is within `range`, if the file exists.
    pub(super) async fn stream(&self, path: &str, range: Range<u64>) -> Result<Option<Part>, Error> {
        match self.locate(path).await? {
            Place::File(file) => {
                let Some(size) = self.size(path).await? else { return Ok(None) };
                let (start, end, threads) = (range.start, range.end.min(size), self.threads.clone());
                let chunks = stream::iter((start..end).step_by(CHUNK_BYTES as usize)).then(move |at| {
                    let (threads, file, chunk) =
                        (threads.clone(), file.clone(), at..end.min(at + CHUNK_BYTES));
                    async move { threads.run("read", file, |file| read_file(file, chunk)).await }
                });
                Ok(Some(Part { range: start..end, chunks: chunks.boxed() }))
            }
            Place::Object(store, path) => {
                let mut options = GetOptions::new().with_range(Some(range));
                options.extensions.insert(s3::Unbuffered);
                let Some(object) = if_found(store.get_opts(&path, options).await)? else { return Ok(None) };
                let range = object.range.clone();
                let chunks = stream::try_unfold(object.into_stream(), |mut rest| async move {
                    let chunk = timeout(s3::REQUEST_TIMEOUT, rest.try_next()).await;
                    let chunk = chunk
                        .map_err(|why| object_store::Error::Generic { store: "S3", source: why.into() })?;
                    Ok(chunk?.map(|chunk| (chunk, rest)))
                });
                Ok(Some(Part { range, chunks: chunks.boxed() }))
            }
        }
    }

    /// Writes a file atomically and durably.
    pub(super) async fn write(&self, path: &str, content: Bytes) -> Result<(), Error> {
        match self.locate(path).await? {
            Place::File(path) => {
                self.threads.run("write", path, move |path| write_file(path, &content)).await
            }
            Place::Object(store, path) => Ok(store.put(&path, content.into()).await.map(drop)?),
        }
    }

    pub(super) async fn delete(&self, path: &str) -> Result<(), Error> {
        match self.locate(path).await? {
            Place::File(path) => {
                self.threads.run("remove", path, |path| if_exists(fs::remove_file(path))).await?
            }
            Place::Object(store, path) => if_found(store.delete(&path).await)?,
        };
        Ok(())
    }

    pub(super) async fn delete_lock(&self, volume: &str, id: &str) -> Result<(), Error> {
        self.delete(&format!("{volume}/locks/{id}")).await?;
        self.delete(&format!("{volume}/{NODE_LOCKS}/{id}")).await
    }

    async fn directories(&self) -> Result<Vec<String>, Error> {
        match self.locate("").await? {
            Place::File(path) => self.threads.run("list", path, directory::list_directories).await,
            Place::Object(store, path) => {
                let prefixes = store.list_with_delimiter(Some(&path)).await?.common_prefixes;
                Ok(prefixes.iter().filter_map(ObjectPath::filename).map(str::to_owned).collect())
            }
        }
    }

    /// Lists restic's files below a directory, recursively.
    pub(super) async fn list(&self, path: &str) -> Result<Vec<Entry>, Error> {
        let mut entries: Vec<Entry> = match self.locate(path).await? {
            Place::File(path) => self.threads.run("list", path, list_files).await?,
            Place::Object(store, path) => {
                let entries = store.list(Some(&path)).take(FILES_MAX).map_ok(|object| Entry {
                    name: object.location.filename().unwrap_or_default().to_owned(),
                    path: object
                        .location
                        .as_ref()
                        .get(path.as_ref().len() + 1..)
                        .unwrap_or_default()
                        .to_owned(),
                    size: object.size,
                    modified_s: object.last_modified.timestamp(),
                });
                entries.try_collect().await?
            }
        };
        if entries.len() >= FILES_MAX {
            return Err(Error::TooLarge);
        }
        entries.retain(|entry| is_id(&entry.name) || entry.path == "config");
        Ok(entries)
    }

    /// A restic command with direct access to a volume's repository.
    pub(super) async fn restic(&self, volume: &str, key: &Key) -> Result<Command, Error> {
        let (password, place) = (key.volume_password(volume), self.locate(volume).await?);
        let mut command = Command::new("restic");
        command.env("RESTIC_PASSWORD", password).args(["--no-cache", "--quiet", "--repo"]).kill_on_drop(true);
        match place {
            Place::File(path) => {
                command.arg(path);
            }
            Place::Object(store, path) => {
                let credential = store.credentials().get_credential().await?;
                let Options { s3_endpoint, s3_region, s3_ca_file, http_proxy, .. } = &self.options;
                let variable = |names: &[&str]| names.iter().find_map(|name| std::env::var(name).ok());
                let endpoint = s3_endpoint
                    .clone()
                    .or_else(|| variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]));
                let endpoint = endpoint.as_deref().unwrap_or("s3.amazonaws.com").trim_end_matches('/');
                let region = s3_region.clone().or_else(|| variable(&["AWS_REGION"]));
                command
                    .arg(format!("s3:{endpoint}/{}/{path}", self.bucket().unwrap_or_default().0))
                    .env("AWS_ACCESS_KEY_ID", &credential.key_id)
                    .env("AWS_SECRET_ACCESS_KEY", &credential.secret_key)
                    .env("AWS_SESSION_TOKEN", credential.token.as_deref().unwrap_or_default())
                    .envs(region.map(|region| ("AWS_DEFAULT_REGION", region)))
                    .envs(s3_ca_file.as_ref().map(|path| ("RESTIC_CACERT", path)))
                    .env("HTTPS_PROXY", http_proxy.url.as_deref().unwrap_or_default())
                    .env("NO_PROXY", http_proxy.exceptions.join(","));
            }
        }
        Ok(command)
    }

    /// The bucket and the prefix in it, unless the location is a directory.
    fn bucket(&self) -> Option<(&str, &str)> {
        let rest = self.options.location.strip_prefix("s3://")?.trim_matches('/');
        Some(rest.split_once('/').unwrap_or((rest, "")))
    }

    async fn locate(&self, path: &str) -> Result<Place, Error> {
        let path = path.strip_prefix('/').map_or_else(|| format!("volumes/{path}"), str::to_owned);
        let Some((bucket, prefix)) = self.bucket() else {
            let location = &self.options.location;
            if location.contains("://") {
                return Err(backup::Error::UnknownScheme(location.clone()).into());
            }
            return Ok(Place::File(Path::new(location).join(path)));
        };
        let cached = self.client.lock().clone();
        let store = match cached {
            Some((created, store)) if created.elapsed() < CLIENT_LIFETIME => store,
            _ => {
                let (bucket, options) = (bucket.to_owned(), self.options.clone());
                let store = spawn_blocking(move || s3::connect(&bucket, &options, FILE_BYTES_MAX)).await??;
                *self.client.lock() = Some((Instant::now(), store.clone()));
                store
            }
        };
        Ok(Place::Object(store, ObjectPath::parse(format!("{prefix}/{path}"))?))
    }
}

/// Whether `name` is a hex-encoded SHA-256 hash, which restic uses as a file name.
pub(super) fn is_id(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the name that restic gives a file with this content.
pub(super) async fn hash(content: Bytes) -> Result<String, Error> {
    Ok(spawn_blocking(move || backup::hex(digest(&SHA256, &content).as_ref())).await?)
}

fn if_found<T>(result: object_store::Result<T>) -> Result<Option<T>, Error> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => Ok(Some(result?)),
    }
}
