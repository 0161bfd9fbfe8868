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
use jiff::Timestamp;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use serde::Deserialize;
use tokio::{
    process::{Child, Command},
    sync::Semaphore,
    time::timeout,
};
use tracing::warn;

use super::{
    Engine, Error, Transfer, consistency,
    delta::{self, Baseline},
    process::{self, Output, on_files},
    space::Reserve,
};
use crate::{
    limits,
    sys::{
        confine::{self, DATA},
        snapshot,
    },
};

/// The exit code of a backup that could not read some files, or parts of its parent snapshot.
const INCOMPLETE: i32 = 3;

/// The control plane servers through which a node reaches the restic backup repositories.
#[async_trait]
pub trait Servers: Send + Sync + 'static {
    /// Finds a server that grants access to a repository.
    async fn access(&self, repository: &str) -> Result<Access, Error>;
    /// Asks the server at `url`, from an [`Access`], why it has refused an upload, if it has. restic does not
    /// report the reason.
    async fn refusal(&self, url: &str) -> Option<String>;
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
    limit: Box<dyn Fn(u32) -> io::Result<()> + Send + Sync>,
    /// The ID of the snapshot last restored into each recently used directory.
    restored: Mutex<BTreeMap<PathBuf, String>>,
    /// Maps each directory being moved to its snapshot ID (possibly abbreviated) and to the block hashes from
    /// which the final delta is computed.
    baselines: Mutex<BTreeMap<PathBuf, (String, Baseline)>>,
    /// Held while a volume is cloned without reflinks. Concurrent copies would count on the same free space,
    /// and lengthen each other's freeze.
    pub(super) copying: Semaphore,
}

impl Restic {
    /// Creates an engine that runs `binary` (a path, or a name in `PATH`) and keeps its cache under `dir`.
    pub fn new(binary: PathBuf, dir: PathBuf, servers: Arc<dyn Servers>) -> Self {
        Self {
            binary,
            dir,
            servers,
            limit: Box::new(|_| Ok(())),
            restored: Mutex::default(),
            baselines: Mutex::default(),
            copying: Semaphore::new(1),
        }
    }

    /// Sets a callback that applies resource limits to each new process, given its PID. A pod controls how
    /// much memory restic needs, because restic holds the listing of a whole directory.
    #[must_use]
    pub fn with_limits(self, limit: impl Fn(u32) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self { limit: Box::new(limit), ..self }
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
        self.baselines.lock().remove(&transfer.path);
        let backup = async {
            if !session.exists {
                let mut command = session.command("init", &transfer.path)?;
                // The servers check uploads, and would not understand a later format.
                command.arg("--repository-version=2");
                session.run("restic init", command).await?;
            }
            let id = Box::pin(consistency::back_up(&session, mode)).await?;
            session.full_id(id).await
        };
        match Box::pin(backup).await {
            Err(error @ (Error::Command { .. } | Error::Location(_) | Error::FreezeTimeout { .. })) => {
                let reason =
                    timeout(limits::BACKUP_REFUSAL_TIMEOUT, self.servers.refusal(&session.url)).await;
                Err(reason.ok().flatten().map_or(error, Error::Refused))
            }
            outcome => outcome,
        }
    }

    async fn send_delta(&self, transfer: &Transfer, base: &str) -> Result<String, Error> {
        let found = self.baselines.lock().remove(&transfer.path);
        let (_, baseline) = found.filter(|(id, _)| base.starts_with(id.as_str())).ok_or(Error::NoBaseline)?;
        let (session, started) = (self.open(transfer).await?, Timestamp::now());
        let diff = move |path: &Path, file, reserve| baseline.diff(path, file, reserve);
        let file = with_temporary_file("find the changed blocks", transfer, diff).await?;
        let mut command = session.command("backup", &transfer.path)?;
        // The delta is stored as a restic snapshot. Backdate that snapshot so that it is never mistaken for
        // the volume's latest one.
        command.args(["--stdin", "--force", "--host=kontiki", "--tag=delta", "--time=2000-01-01 00:00:00"]);
        command.stdin(file);
        let mut output = session.run("restic backup", command).await?;
        let id = output.snapshot.take().ok_or_else(|| output.into_error())?;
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
        let (session, path, reserve) = (self.open(transfer).await?, &transfer.path, transfer.reserve);
        let (output, file) =
            with_temporary_file("store the delta", transfer, |_, file, _| Ok((file.try_clone()?, file)))
                .await?;
        let mut command = session.command("dump", path)?;
        command.args(["--no-lock", id, "/stdin"]).stdout(output);
        reserve.guard(path, Box::pin(session.run("restic dump", command))).await?;
        on_files("apply the changed blocks", path, move |path| delta::apply(path, file, reserve)).await
    }

    async fn restore(&self, transfer: &Transfer, id: &str) -> Result<(), Error> {
        if !is_snapshot_id(id) {
            return Err(Error::InvalidSnapshot(id.to_owned()));
        }
        let (session, path) = (self.open(transfer).await?, &transfer.path);
        on_files("wait for a canceled delta", path, |path| File::open(path)?.lock()).await?;
        let previous = self.restored.lock().remove(path);
        transfer.reserve.guard(path, Box::pin(session.update(previous, id))).await?;
        let mut restored = self.restored.lock();
        if restored.len() >= limits::STAGED_SNAPSHOTS_MAX {
            restored.clear();
        }
        restored.insert(path.clone(), id.to_owned());
        Ok(())
    }

    fn bytes_available(&self, transfer: &Transfer) -> u64 {
        transfer.reserve.bytes_available(&transfer.path)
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
    /// A clone of the volume.
    Clone { has_reflinks: bool },
}

impl Pass {
    pub(super) fn clone_tag(epoch: u64) -> String {
        format!("clone-{epoch}")
    }
}

/// Runs the restic commands for one transfer.
pub(super) struct Session<'a> {
    pub(super) restic: &'a Restic,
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
        let mut output = self.upload(path, pass, parent.map(|parent| parent.id.as_str()), time).await?;
        let is_incomplete = |output: &Output| output.status.code() == Some(INCOMPLETE);
        // restic uploads again what its parent snapshot has lost, but then exits as if it had skipped files.
        // A second run tells the two cases apart.
        if is_incomplete(&output) && pass != Pass::WarmUp && parent.is_some() {
            output = self.upload(path, pass, output.snapshot.as_deref(), time).await?;
        }
        let is_usable = output.status.success() || (is_incomplete(&output) && pass == Pass::WarmUp);
        output.snapshot.take().filter(|_| is_usable).ok_or_else(|| output.into_error())
    }

    /// Backs up the volume while it is in use, and records its block hashes so that later changes can be sent
    /// as a delta.
    pub(super) async fn back_up_with_baseline(
        &self,
        parent: Option<&Snapshot>,
        time: Timestamp,
    ) -> Result<String, Error> {
        let path = &self.transfer.path;
        let mut baseline = with_temporary_file("hash the volume", self.transfer, Baseline::read).await;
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

    async fn upload(
        &self,
        path: &Path,
        pass: Pass,
        parent: Option<&str>,
        time: Timestamp,
    ) -> Result<Output, Error> {
        let mut command = self.command("backup", path)?;
        command.args([DATA, "--host=kontiki"]).arg(format!("--time={}", time.strftime("%Y-%m-%d %H:%M:%S")));
        command.arg(parent.map_or("--force".to_owned(), |parent| format!("--parent={parent}")));
        match pass {
            Pass::WarmUp => command.arg("--tag=warm-up"),
            Pass::Exact => command.arg("--tag=consistent"),
            Pass::Clone { has_reflinks: false } => command.arg("--tag=consistent,copy"),
            Pass::Clone { has_reflinks: true } => command
                .args(["--ignore-inode", "--tag=consistent", "--tag"])
                .arg(Pass::clone_tag(self.transfer.epoch)),
        };
        process::run("restic backup", self.spawn(command)?, self.transfer, true).await
    }

    async fn full_id(&self, id: String) -> Result<String, Error> {
        if id.len() == 64 {
            return Ok(id);
        }
        let found = self.snapshots(&id).await?.pop();
        found.map(|snapshot| snapshot.id).ok_or(Error::InvalidSnapshot(id))
    }

    /// Copies the volume to a sibling directory. Older kernels allow reflinks only within one mount.
    pub(super) async fn clone_volume(&self) -> Result<(), Error> {
        let clone = &snapshot::clone_path(&self.transfer.path);
        let mut command = self.confined_command(Path::new("cp"), clone.parent().unwrap_or(clone), true)?;
        command.args(["--archive", "--reflink=auto", "--preserve=xattr", "--no-target-directory"]);
        for path in [self.transfer.path.as_path(), clone] {
            command.arg(Path::new(DATA).join(path.file_name().unwrap_or_default()));
        }
        process::run("cp", self.spawn(command)?, self.transfer, false).await?.check().map(drop)
    }

    async fn snapshots(&self, filter: &str) -> Result<Vec<Snapshot>, Error> {
        let mut command = self.command("snapshots", &self.transfer.path)?;
        command.args(["--no-lock", filter]);
        let output = self.run("restic snapshots", command).await?.last_line;
        api::json::from_str(&output).map_err(|_| Error::Command { command: "restic snapshots", output })
    }

    /// Makes the directory match the snapshot `id`. If `previous` is set, it matches that snapshot now.
    async fn update(&self, previous: Option<String>, id: &str) -> Result<(), Error> {
        let path = &self.transfer.path;
        let mut is_done = false;
        if self.version >= Version::INCREMENTAL
            && fs::read_dir(path).is_ok_and(|mut all| all.next().is_some())
        {
            // restic does not break hard links that no longer exist in the snapshot, and fails if a directory
            // has become a symlink.
            on_files("remove hard links", path, snapshot::remove_hard_links).await?;
            let trusts_times = match previous {
                Some(previous) => self.mark_changes(&previous, id).await.is_ok(),
                None => false,
            };
            match self.restore(id, trusts_times).await {
                Ok(()) => is_done = true,
                Err(Error::Command { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if !is_done {
            on_files("empty the staging directory", path, snapshot::clear).await?;
            self.restore(id, false).await?;
        }
        if self.version < Version::SPARSE {
            on_files("make files sparse", path, snapshot::punch_holes).await?;
        }
        on_files("sync the restored data", path, snapshot::sync).await
    }

    /// Changes the modification time of each file whose content differs between two snapshots, so that a
    /// restore can skip the others.
    async fn mark_changes(&self, from: &str, to: &str) -> Result<(), Error> {
        let mut command = self.command("diff", &self.transfer.path)?;
        command.args([from, to, "--no-lock"]);
        let output = self.run("restic diff", command).await?;
        // `restic diff` skips directories that it cannot load and still exits with 0.
        if !output.errors.is_empty() {
            return Err(output.into_error());
        }
        let mark = move |root: &Path| {
            for name in output.modified.split_terminator('\0') {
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
        // Older versions report no progress here, and soon stop retrying by themselves.
        let limits_retries = self.version >= Version::INCREMENTAL;
        process::run("restic restore", self.spawn(command)?, self.transfer, limits_retries)
            .await?
            .check()
            .map(drop)
    }

    fn command(&self, verb: &str, path: &Path) -> Result<Command, Error> {
        let mut command = self.confined_command(&self.restic.binary, path, verb == "restore")?;
        command.env("TZ", "UTC").env("RESTIC_PROGRESS_FPS", "1").env("RESTIC_REPOSITORY", &self.url);
        command.env("RESTIC_CACHE_DIR", self.restic.dir.join("cache"));
        if self.transfer.cores > 0 {
            command.env("GOMAXPROCS", self.transfer.cores.to_string());
        }
        // Set the pack size and connection count, because the control plane servers limit the size and the
        // number of uploads.
        command.args([verb, "--json", "--cleanup-cache", "--pack-size=8", "--option=rest.connections=4"]);
        for (flag, file) in &self.credentials {
            command.arg(format!("{flag}=/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()));
        }
        Ok(command)
    }

    fn confined_command(&self, binary: &Path, path: &Path, is_writable: bool) -> Result<Command, Error> {
        let mut command = confine::command(binary, &self.restic.dir.join("mount"), path, is_writable)
            .map_err(Error::io("create restic's directory"))?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    fn spawn(&self, mut command: Command) -> Result<Child, Error> {
        let child = command
            .spawn()
            .map_err(Error::io("start a confined process, which needs Linux 5.10 or later"))?;
        if let Some(Err(error)) = child.id().map(&self.restic.limit) {
            warn!(error = chain(&error), "a backup process runs without a memory limit");
        }
        Ok(child)
    }

    async fn run(&self, name: &'static str, command: Command) -> Result<Output, Error> {
        process::run(name, self.spawn(command)?, self.transfer, true).await?.check()
    }
}

/// Runs blocking file operations with an empty, unlinked temporary file on the volume's disk, to which the
/// reserve applies. Does not rely on `O_TMPFILE`, which some file systems lack.
async fn with_temporary_file<T: Send + 'static>(
    action: &'static str,
    transfer: &Transfer,
    work: impl FnOnce(&Path, File, Reserve) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let reserve = transfer.reserve;
    on_files(action, &transfer.path, move |path| {
        let name = path.with_file_name(format!(".temporary-{}", Timestamp::now().as_nanosecond()));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&name)?;
        fs::remove_file(name)?;
        work(path, file, reserve)
    })
    .await
}

/// Whether `text` is a full or abbreviated snapshot ID.
fn is_snapshot_id(text: &str) -> bool {
    (8..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Creates an anonymous in-memory file.
fn in_memory(contents: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("restic", MemfdFlags::CLOEXEC)?);
    file.write_all(contents)?;
    Ok(file)
}
