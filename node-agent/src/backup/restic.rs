//! Runs restic, [confined](crate::sys::confine) to one directory. A snapshot contains the volume as `/data`.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    os::{fd::AsRawFd as _, unix::fs::OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
};

use async_trait::async_trait;
use client::{error::chain, volume_tasks::Mode};
use futures::StreamExt as _;
use jiff::Timestamp;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::Deserialize;
use tokio::{process::Command, time::Instant};
use tokio_util::codec::{AnyDelimiterCodec, FramedRead};
use tracing::warn;

use super::{
    Engine, Error, Transfer, consistency,
    delta::{self, Baseline},
};
use crate::{
    limits,
    sys::{
        confine::{self, DATA},
        snapshot,
    },
};

/// The exit code of a backup that could not read some files.
const INCOMPLETE: i32 = 3;

/// The control plane servers through which a node reaches the restic backup repositories.
#[async_trait]
pub trait Servers: Send + Sync + 'static {
    /// Finds a server that grants access to a repository.
    async fn access(&self, repository: &str) -> Result<Access, Error>;
}

/// The location and credentials of a repository.
#[derive(Default)]
pub struct Access {
    /// The location, in restic's syntax.
    pub url: String,
    /// The repository's password.
    pub password: Vec<u8>,
    /// The trusted CAs as PEM, or empty.
    pub ca: Vec<u8>,
    /// The client certificate and its key as PEM, or empty.
    pub identity: Vec<u8>,
    /// Whether the repository has been initialized.
    pub exists: bool,
}

/// The major and minor version of restic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32);

impl Version {
    /// The first restic version that restores incrementally. With an older version, the last pass of a volume
    /// move downloads the whole volume.
    pub const INCREMENTAL: Self = Self(0, 17);
    const SPARSE: Self = Self(0, 15);
    const MIN: Self = Self(0, 14);

    /// Runs `restic version`, and blocks. Returns `None` if the binary is missing or too old.
    pub fn of(binary: &Path) -> Option<Self> {
        let output = std::process::Command::new(binary).arg("version").output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        let mut numbers = text.strip_prefix("restic ")?.split('.').map(str::parse::<u32>);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?)).filter(|version| *version >= Self::MIN)
    }
}

/// The restic-based [`Engine`] used on real nodes.
pub struct Restic {
    binary: PathBuf,
    dir: PathBuf,
    servers: Arc<dyn Servers>,
    /// The ID of the snapshot last restored into each recently used directory.
    restored: Mutex<BTreeMap<PathBuf, String>>,
    /// Maps each directory being moved to its snapshot ID (possibly abbreviated) and to the block hashes from
    /// which the final delta is computed.
    baselines: Mutex<BTreeMap<PathBuf, (String, Baseline)>>,
}

impl Restic {
    /// Creates an engine that runs `binary` (a path, or a name in `PATH`) and keeps its cache under `dir`.
    pub fn new(binary: PathBuf, dir: PathBuf, servers: Arc<dyn Servers>) -> Self {
        Self { binary, dir, servers, restored: Mutex::default(), baselines: Mutex::default() }
    }

    /// Runs blocking file operations with an empty, unlinked temporary file. Does not rely on `O_TMPFILE`,
    /// which some file systems lack.
    async fn with_temporary_file<T: Send + 'static>(
        &self,
        action: &'static str,
        path: &Path,
        work: impl FnOnce(&Path, File) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let dir = self.dir.clone();
        on_files(action, path, move |path| {
            fs::create_dir_all(&dir)?;
            let name = dir.join(format!("temporary-{}", Timestamp::now().as_nanosecond()));
            let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&name)?;
            fs::remove_file(name)?;
            work(path, file)
        })
        .await
    }

    async fn open<'a>(&'a self, transfer: &'a Transfer) -> Result<Session<'a>, Error> {
        let version = on_files("run restic", &self.binary, |binary| Ok(Version::of(binary))).await?;
        let version = version.ok_or(Error::NoRestic)?;
        let Access { url, password, ca, identity, exists } =
            self.servers.access(&transfer.repository).await?;
        let mut credentials = Vec::new();
        for (flag, contents) in
            [("--password-file", password), ("--cacert", ca), ("--tls-client-cert", identity)]
        {
            if !contents.is_empty() {
                credentials
                    .push((flag, in_memory(&contents).map_err(Error::io("pass credentials to restic"))?));
            }
        }
        Ok(Session { restic: self, transfer, version, url, exists, credentials })
    }
}

#[async_trait]
impl Engine for Restic {
    async fn back_up(&self, transfer: &Transfer, mode: Mode) -> Result<String, Error> {
        let session = self.open(transfer).await?;
        if !session.exists {
            session.run("restic init", session.command("init", &transfer.path)?, 0).await?;
        }
        self.baselines.lock().remove(&transfer.path);
        let id = Box::pin(consistency::back_up(&session, mode)).await?;
        session.full_id(id).await
    }

    async fn send_delta(&self, transfer: &Transfer, base: &str) -> Result<String, Error> {
        let found = self.baselines.lock().remove(&transfer.path);
        let (_, baseline) = found.filter(|(id, _)| base.starts_with(id.as_str())).ok_or(Error::NoBaseline)?;
        let (session, started) = (self.open(transfer).await?, Timestamp::now());
        let diff = move |path: &Path, file: File| baseline.diff(path, file);
        let file = self.with_temporary_file("find the changed blocks", &transfer.path, diff).await?;
        let mut command = session.command("backup", &transfer.path)?;
        // The delta is stored as a restic snapshot. Backdate that snapshot so that it is never mistaken for
        // the volume's latest one.
        command.args(["--stdin", "--force", "--host=kontiki", "--tag=delta", "--time=2000-01-01 00:00:00"]);
        command.stdin(file);
        let id = session.upload(command, 0).await?;
        consistency::check_unchanged(transfer, started).await?;
        session.full_id(id).await
    }

    async fn apply_delta(&self, transfer: &Transfer, id: &str) -> Result<(), Error> {
        if !is_snapshot_id(id) {
            return Err(Error::InvalidSnapshot(id.to_owned()));
        }
        // Remove the record of the restored snapshot. If applying the delta fails, the fallback full pass
        // then compares the contents of all files.
        self.restored.lock().remove(&transfer.path).ok_or(Error::NoBaseline)?;
        let (session, path) = (self.open(transfer).await?, &transfer.path);
        let (output, file) = self
            .with_temporary_file("store the delta", path, |_, file| Ok((file.try_clone()?, file)))
            .await?;
        let mut command = session.command("dump", path)?;
        command.args(["--no-lock", id, "/stdin"]).stdout(output);
        session.run("restic dump", command, 0).await?;
        on_files("apply the changed blocks", path, move |path| delta::apply(path, file)).await
    }

    async fn restore(&self, transfer: &Transfer, id: &str) -> Result<(), Error> {
        if !is_snapshot_id(id) {
            return Err(Error::InvalidSnapshot(id.to_owned()));
        }
        let (session, path) = (self.open(transfer).await?, &transfer.path);
        on_files("wait for a canceled delta", path, |path| File::open(path)?.lock()).await?;
        let previous = self.restored.lock().remove(path);
        let mut is_done = false;
        if session.version >= Version::INCREMENTAL
            && fs::read_dir(path).is_ok_and(|mut all| all.next().is_some())
        {
            // restic does not break hard links that no longer exist in the snapshot, and fails if a directory
            // has become a symlink.
            on_files("remove hard links", path, snapshot::remove_hard_links).await?;
            let trusts_times = match previous {
                Some(previous) => session.mark_changes(&previous, id).await.is_ok(),
                None => false,
            };
            is_done = session.restore(id, trusts_times).await.is_ok();
        }
        if !is_done {
            on_files("empty the staging directory", path, snapshot::clear).await?;
            session.restore(id, false).await?;
        }
        if session.version < Version::SPARSE {
            on_files("make files sparse", path, snapshot::punch_holes).await?;
        }
        on_files("sync the restored data", path, snapshot::sync).await?;
        let mut restored = self.restored.lock();
        if restored.len() >= limits::STAGED_SNAPSHOTS_MAX {
            restored.clear();
        }
        restored.insert(path.clone(), id.to_owned());
        Ok(())
    }
}

/// An entry of `restic snapshots`.
#[derive(Deserialize)]
pub(super) struct Snapshot {
    pub(super) id: String,
    pub(super) time: Timestamp,
    #[serde(default)]
    pub(super) tags: Vec<String>,
}

/// The source of one `restic backup`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// A volume that is being written to.
    WarmUp,
    /// A volume that is frozen or unused.
    Exact,
    /// A temporary copy of the volume.
    Clone,
}

impl Pass {
    pub(super) fn clone_tag(epoch: u64) -> String {
        format!("clone-{epoch}")
    }
}

/// The fields of restic's status, summary, change and error lines.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Message {
    #[serde(alias = "bytes_restored")]
    bytes_done: u64,
    bytes_skipped: u64,
    #[serde(alias = "total_bytes_processed")]
    total_bytes: u64,
    snapshot_id: Option<String>,
    message: Option<String>,
    error: serde_json::Value,
    path: String,
    modifier: String,
}

/// Runs the restic commands for one transfer.
pub(super) struct Session<'a> {
    restic: &'a Restic,
    pub(super) transfer: &'a Transfer,
    version: Version,
    url: String,
    exists: bool,
    credentials: Vec<(&'static str, File)>,
}

impl Session<'_> {
    pub(super) async fn latest(&self) -> Result<Option<Snapshot>, Error> {
        let found = if self.exists { self.snapshots("--latest=1").await? } else { Vec::new() };
        Ok(found.into_iter().max_by_key(|snapshot| snapshot.time))
    }

    pub(super) async fn back_up(
        &self,
        path: &Path,
        pass: Pass,
        parent: Option<&Snapshot>,
        time: Timestamp,
    ) -> Result<String, Error> {
        let mut command = self.command("backup", path)?;
        command.args([DATA, "--host=kontiki"]).arg(format!("--time={}", time.strftime("%Y-%m-%d %H:%M:%S")));
        command.arg(parent.map_or("--force".to_owned(), |parent| format!("--parent={}", parent.id)));
        match pass {
            Pass::WarmUp => command.arg("--tag=warm-up"),
            Pass::Exact => command.arg("--tag=consistent"),
            Pass::Clone => command
                .args(["--ignore-inode", "--tag=consistent", "--tag"])
                .arg(Pass::clone_tag(self.transfer.epoch)),
        };
        self.upload(command, if pass == Pass::WarmUp { INCOMPLETE } else { 0 }).await
    }

    /// Backs up the volume while it is in use, and records its block hashes so that later changes can be sent
    /// as a delta.
    pub(super) async fn back_up_with_baseline(
        &self,
        parent: Option<&Snapshot>,
        time: Timestamp,
    ) -> Result<String, Error> {
        let path = &self.transfer.path;
        let mut baseline = self.restic.with_temporary_file("hash the volume", path, Baseline::read).await;
        let id = self.back_up(path, Pass::WarmUp, parent, time).await?;
        if let Ok(read) = baseline {
            baseline = on_files("scan the volume", path, move |path| read.invalidate_renamed(path)).await;
        }
        match baseline {
            Ok(baseline) => {
                let mut baselines = self.restic.baselines.lock();
                if baselines.len() >= limits::DELTA_BASELINES_MAX {
                    baselines.pop_first();
                }
                baselines.insert(path.clone(), (id.clone(), baseline));
            }
            Err(error) => warn!(error = chain(&error), "cannot prepare the delta of a volume move"),
        }
        Ok(id)
    }

    async fn full_id(&self, id: String) -> Result<String, Error> {
        if is_snapshot_id(&id) {
            return Ok(id);
        }
        let found = self.snapshots(&id).await?.pop();
        found.map(|snapshot| snapshot.id).ok_or(Error::InvalidSnapshot(id))
    }

    async fn upload(&self, command: Command, tolerated: i32) -> Result<String, Error> {
        let output = self.run("restic backup", command, tolerated).await?;
        let summary: Message = api::json::from_str(&output).unwrap_or_default();
        self.transfer.report(summary.total_bytes, summary.total_bytes);
        summary.snapshot_id.ok_or(Error::Command { command: "restic backup", output })
    }

    /// Copies the volume to a sibling directory. Older kernels allow reflinks only within one mount.
    pub(super) async fn clone_volume(&self, clone: &Path, with_reflinks: bool) -> Result<(), Error> {
        let mut command = self.confined(Path::new("cp"), clone.parent().unwrap_or(clone), true)?;
        command.args(["--archive", "--preserve=xattr", "--no-target-directory"]);
        command.args(with_reflinks.then_some("--reflink=always"));
        for path in [self.transfer.path.as_path(), clone] {
            command.arg(Path::new(DATA).join(path.file_name().unwrap_or_default()));
        }
        self.run("cp", command, 0).await.map(drop)
    }

    async fn snapshots(&self, filter: &str) -> Result<Vec<Snapshot>, Error> {
        let mut command = self.command("snapshots", &self.transfer.path)?;
        command.args(["--no-lock", filter]);
        let output = self.run("restic snapshots", command, 0).await?;
        api::json::from_str(&output).map_err(|_| Error::Command { command: "restic snapshots", output })
    }

    /// Changes the modification time of each file whose content differs between two snapshots, so that a
    /// restore can skip the others.
    async fn mark_changes(&self, from: &str, to: &str) -> Result<(), Error> {
        let mut command = self.command("diff", &self.transfer.path)?;
        command.args([from, to, "--no-lock"]);
        let changed = self.run("restic diff", command, 0).await?;
        let mark = move |root: &Path| {
            for name in changed.split_terminator('\0') {
                // Reject a name with a replacement character: restic's JSON output cannot represent every
                // file name.
                let name =
                    name.strip_prefix("/data/").filter(|name| !name.contains(char::REPLACEMENT_CHARACTER));
                snapshot::mark_modified(root, name.ok_or(io::ErrorKind::InvalidFilename)?)?;
            }
            io::Result::Ok(())
        };
        on_files("mark changed files", &self.transfer.path, mark).await
    }

    /// Restores a snapshot. Existing files are compared by content unless `trusts_times` is set.
    async fn restore(&self, id: &str, trusts_times: bool) -> Result<(), Error> {
        let mut command = self.command("restore", &self.transfer.path)?;
        command.args([id, "--no-lock", "--target=."]);
        // A restore's heap is mostly large buffers, so collecting it more often costs little CPU time.
        command.env("GOGC", "50");
        if self.version >= Version::SPARSE {
            command.arg("--sparse");
        }
        if self.version >= Version::INCREMENTAL {
            command.args([
                if trusts_times { "--overwrite=if-changed" } else { "--overwrite=always" },
                "--delete",
            ]);
        }
        self.run("restic restore", command, 0).await.map(drop)
    }

    fn command(&self, verb: &str, path: &Path) -> Result<Command, Error> {
        let mut command = self.confined(&self.restic.binary, path, verb == "restore")?;
        command.env("TZ", "UTC").env("RESTIC_PROGRESS_FPS", "1").env("RESTIC_REPOSITORY", &self.url);
        command.env("RESTIC_CACHE_DIR", self.restic.dir.join("cache"));
        // Set the pack size and connection count, because the control plane servers limit the size and the
        // number of uploads.
        command.args([verb, "--json", "--cleanup-cache", "--pack-size=8", "--option=rest.connections=4"]);
        for (flag, file) in &self.credentials {
            command.arg(format!("{flag}=/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()));
        }
        Ok(command)
    }

    fn confined(&self, binary: &Path, path: &Path, is_writable: bool) -> Result<Command, Error> {
        let mut command = confine::command(binary, &self.restic.dir.join("mount"), path, is_writable)
            .map_err(Error::io("create restic's directory"))?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    /// Runs a command and reports its progress. Returns its result line, or the modified paths, each
    /// NUL-terminated. `tolerated` is an additional exit code to treat as success.
    async fn run(&self, name: &'static str, mut command: Command, tolerated: i32) -> Result<String, Error> {
        let child = command.spawn();
        let mut child =
            child.map_err(Error::io("start a confined process, which needs Linux 5.10 or later"))?;
        let codec =
            AnyDelimiterCodec::new_with_max_length(b"\n".to_vec(), Vec::new(), limits::BACKUP_LINE_BYTES_MAX);
        let stdout = child.stdout.take().map(|stdout| FramedRead::new(stdout, codec.clone()));
        let stderr = FramedRead::new(child.stderr.take().expect("it is piped"), codec);
        let mut lines = futures::stream::select(futures::stream::iter(stdout).flatten(), stderr);
        let (mut result, mut errors) = (String::new(), Vec::<String>::new());
        let (mut bytes_done, mut failing_since) = (0, None::<Instant>);
        let is_success = loop {
            let Some(line) = lines.next().await else {
                let status = child.wait().await.map_err(Error::io("wait for restic"))?;
                errors.push(status.to_string());
                break status.success() || status.code() == Some(tolerated);
            };
            let line = line.map_err(io::Error::other).map_err(Error::io("read the output of restic"))?;
            let line = String::from_utf8_lossy(&line).into_owned();
            let message: Message = api::json::from_str(&line).unwrap_or_default();
            if message.snapshot_id.is_some() || line.starts_with('[') {
                result = line;
            } else if message.modifier.contains('M') {
                result.extend([message.path.as_str(), "\0"]);
                if result.len() > limits::BACKUP_LINE_BYTES_MAX {
                    break false;
                }
            } else if line.starts_with(r#"{"message_type":"s"#) {
                let done = message.bytes_done.saturating_add(message.bytes_skipped);
                if done != bytes_done {
                    (bytes_done, failing_since) = (done, None);
                }
                self.transfer.report(done, message.total_bytes.max(done));
            } else if !line.is_empty() && !line.starts_with("restoring <") {
                // Enforce our own retry timeout, because newer restic versions retry for 15 minutes and never
                // switch servers.
                let is_stuck = self.version >= Version::INCREMENTAL
                    && line.contains(", retrying after ")
                    && failing_since.get_or_insert_with(Instant::now).elapsed()
                        > limits::BACKUP_RETRY_TIMEOUT;
                // `restic diff` skips directories that it cannot load and still exits with 0.
                let is_partial = name == "restic diff" && line.starts_with("error");
                // Keep only the first error line, which usually has the cause, and the last, which has the
                // outcome.
                errors.truncate(1);
                let text = message.error["message"].as_str().or(message.message.as_deref()).unwrap_or(&line);
                errors.push(text.trim().chars().take(limits::BACKUP_OUTPUT_CHARS_MAX).collect());
                if is_stuck || is_partial {
                    break false;
                }
            }
        };
        if is_success {
            return Ok(result);
        }
        let output = errors.join("; ");
        // Classify the error by its HTTP status code, because restic does not print the response body.
        Err(if output.contains("(503)") {
            Error::Location(output)
        } else {
            Error::Command { command: name, output }
        })
    }
}

/// Runs blocking file operations.
pub(super) async fn on_files<T: Send + 'static>(
    action: &'static str,
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let path = path.to_owned();
    let outcome = tokio::task::spawn_blocking(move || work(&path)).await;
    outcome.unwrap_or_else(|panic| Err(panic.into())).map_err(Error::io(action))
}

fn is_snapshot_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Creates an anonymous in-memory file.
fn in_memory(contents: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("restic", MemfdFlags::CLOEXEC)?);
    file.write_all(contents)?;
    Ok(file)
}
