//! The files below `LOCATION/volumes`, in a directory or an S3 bucket. Callers validate the paths.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{
    GetOptions, ObjectStore as _, ObjectStoreExt as _, aws::AmazonS3, path::Path as ObjectPath,
};
use parking_lot::Mutex;
use tokio::{
    process::Command,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::Error;
use crate::{
    backup::{self, Key, Options, check_free_space, s3},
    files::{create_dir, failed},
};

/// Maximum file size. restic's packs are about 16 MiB by default.
pub(super) const FILE_BYTES_MAX: usize = 32 << 20;
/// How much of a local file a stream reads at a time.
const CHUNK_BYTES: u64 = 512 << 10;
/// Maximum number of files in a listing: enough for 4 TB in 8 MiB packs.
const FILES_MAX: usize = 500_000;
/// How long an S3 client is used before its credentials file is read again.
const CLIENT_LIFETIME: Duration = Duration::from_secs(60);

pub(super) struct Storage {
    options: Options,
    pki_dir: PathBuf,
    client: Mutex<Option<(Instant, AmazonS3)>>,
}

/// A file in a listing, as restic's protocol describes it.
#[derive(serde::Serialize)]
pub(super) struct Entry {
    pub(super) name: String,
    size: u64,
    #[serde(skip)]
    pub(super) modified_s: i64,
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
    pub(super) fn new(options: Options, pki_dir: PathBuf) -> Self {
        Self { options, pki_dir, client: Mutex::default() }
    }

    pub(super) async fn password(&self, volume: &str) -> Result<String, Error> {
        Ok(self.key().await?.volume_password(volume))
    }

    pub(super) async fn key(&self) -> Result<Key, Error> {
        let pki_dir = self.pki_dir.clone();
        Ok(spawn_blocking(move || Key::of_cluster(&pki_dir)).await??)
    }

    /// The size of a file, if it exists.
    pub(super) async fn size(&self, path: &str) -> Result<Option<u64>, Error> {
        Ok(self.stat(path).await?.map(|(size, _)| size))
    }

    /// The size of a file and its modification time in seconds, if it exists.
    pub(super) async fn stat(&self, path: &str) -> Result<Option<(u64, i64)>, Error> {
        Ok(match self.locate(path).await? {
            Place::File(path) => if_exists(tokio::fs::metadata(&path).await)
                .map_err(failed("inspect", path))?
                .map(|file| (file.len(), file.mtime())),
            Place::Object(store, path) => if_found(store.head(&path).await)?
                .map(|object| (object.size, object.last_modified.timestamp())),
        })
    }

    /// Reads a file, if it exists.
    pub(super) async fn read(&self, path: &str) -> Result<Option<Bytes>, Error> {
        match self.locate(path).await? {
            Place::File(path) => {
                let read = move || if_exists(read_file(&path, 0..u64::MAX)).map_err(failed("read", &path));
                Ok(spawn_blocking(read).await??)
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
                let (start, end) = (range.start, range.end.min(size));
                let chunks = stream::iter((start..end).step_by(CHUNK_BYTES as usize)).then(move |at| {
                    let (file, chunk) = (file.clone(), at..end.min(at + CHUNK_BYTES));
                    spawn_blocking(move || read_file(&file, chunk).map_err(failed("read", &file)))
                });
                Ok(Some(Part { range: start..end, chunks: chunks.map(|chunk| Ok(chunk??)).boxed() }))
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
            Place::File(path) => spawn_blocking(move || write_file(&path, &content)).await?,
            Place::Object(store, path) => Ok(store.put(&path, content.into()).await.map(drop)?),
        }
    }

    pub(super) async fn delete(&self, path: &str) -> Result<(), Error> {
        match self.locate(path).await? {
            Place::File(path) => {
                if_exists(tokio::fs::remove_file(&path).await).map_err(failed("remove", path))?
            }
            Place::Object(store, path) => if_found(store.delete(&path).await)?,
        };
        Ok(())
    }

    /// Lists restic's files below a directory, recursively.
    pub(super) async fn list(&self, path: &str) -> Result<Vec<Entry>, Error> {
        let mut entries: Vec<Entry> = match self.locate(path).await? {
            Place::File(path) => {
                spawn_blocking(move || list_files(&path).map_err(failed("list", &path))).await??
            }
            Place::Object(store, path) => {
                let entries = store.list(Some(&path)).take(FILES_MAX).map_ok(|object| Entry {
                    name: object.location.filename().unwrap_or_default().to_owned(),
                    size: object.size,
                    modified_s: object.last_modified.timestamp(),
                });
                entries.try_collect().await?
            }
        };
        if entries.len() >= FILES_MAX {
            return Err(Error::TooLarge);
        }
        entries.retain(|entry| is_id(&entry.name));
        Ok(entries)
    }

    /// A restic command with direct access to a volume's repository.
    pub(super) async fn restic(&self, volume: &str) -> Result<Command, Error> {
        let (password, place) = (self.password(volume).await?, self.locate(volume).await?);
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
        let Some((bucket, prefix)) = self.bucket() else {
            let location = &self.options.location;
            if location.contains("://") {
                return Err(backup::Error::UnknownScheme(location.clone()).into());
            }
            return Ok(Place::File(Path::new(location).join("volumes").join(path)));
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
        Ok(Place::Object(store, ObjectPath::parse(format!("{prefix}/volumes/{path}"))?))
    }
}

/// Whether `name` is a hex-encoded SHA-256 hash, which restic uses as a file name.
pub(super) fn is_id(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn read_file(path: &Path, range: Range<u64>) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    if length > FILE_BYTES_MAX as u64 {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut content = vec![0; length as usize];
    file.read_exact_at(&mut content, range.start)?;
    Ok(content.into())
}

fn write_file(path: &Path, content: &[u8]) -> Result<(), Error> {
    let directory = path.parent().unwrap_or(path);
    let missing = directory.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    create_dir(directory)?;
    for parent in directory.ancestors().skip(1).take(missing) {
        durable_file::sync_directory(parent).map_err(failed("sync", parent))?;
    }
    // Catalogs skip the free space check, because restores and expiry must work when the backup location is
    // full.
    if path.extension().is_none() {
        check_free_space(directory, content.len() as u64)?;
    }
    Ok(durable_file::write(path, content).map_err(failed("write", path))?)
}

fn list_files(root: &Path) -> io::Result<Vec<Entry>> {
    let (mut entries, mut directories) = (Vec::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for child in if_exists(fs::read_dir(directory))?.into_iter().flatten().take(FILES_MAX - entries.len())
        {
            let child = child?;
            let Some(file) = if_exists(child.metadata())? else { continue };
            if file.is_dir() {
                directories.push(child.path());
            } else {
                let name = child.file_name().to_string_lossy().into_owned();
                entries.push(Entry { name, size: file.len(), modified_s: file.mtime() });
            }
        }
    }
    Ok(entries)
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn if_found<T>(result: object_store::Result<T>) -> Result<Option<T>, Error> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => Ok(Some(result?)),
    }
}
