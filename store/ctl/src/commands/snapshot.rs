//! `snapshot save`, `status`, `hashkv`, `restore`, `list` and `verify`: backups of a store.
//!
//! Commands that read a file accept both Kontiki snapshots (see [`store::backup`]) and etcd snapshots.

use std::io::Write;
use std::path::{Path, PathBuf};

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};
use serde_json::json;
use store::backup::directory::Directory;
use store::backup::etcd::{self, ChecksumPolicy};
use store::backup::file::{self, Draft};
use store::backup::restore::{self, BUMP_DEFAULT, Plan, PointInTime};
use store::backup::source::{Image, Kind, hidden_sibling};
use store::backup::{ACCEPTS_COMPRESSED, WANTS_IMAGE, stopped};
use store::clock::{self, now_unix_ms};
use store::history;
use store::limits::IMAGE_CHUNK_BYTES_MAX;
use store::service::ETCD_VERSION;
use tonic::metadata::MetadataValue;

use super::global_flags::FormatFlag;
use super::point_in_time;
use crate::Error;
use crate::connection::ConnectionFlags;
use crate::output::fields::Fields;
use crate::output::{Format, Output, size};
use crate::serve::initial_members;

/// Save, verify and restore snapshots and backups.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Save a snapshot of a Kontiki or etcd member to a file
    Save {
        #[command(flatten)]
        connection: ConnectionFlags,
        /// The output file; it is replaced if it exists.
        file: PathBuf,
        /// Save in etcd's format, for use with etcd tools. Timestamps are omitted, and etcd cannot verify the
        /// saved passwords.
        #[arg(long)]
        etcd: bool,
        /// Read from a stopped member's data directory, including its Raft log, instead of from an endpoint.
        #[arg(long, conflicts_with = "etcd")]
        data_dir: Option<PathBuf>,
    },
    /// Verify a Kontiki or etcd snapshot, and print its hash, revision and size
    Status {
        /// The snapshot file.
        file: PathBuf,
        #[command(flatten)]
        format: FormatFlag,
    },
    /// Hash the keys of a snapshot, as `endpoint hashkv` does for a member
    Hashkv {
        /// The snapshot file.
        file: PathBuf,
        #[command(flatten)]
        format: FormatFlag,
        /// Hash at this revision. [default: the newest]
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
    /// Restore a snapshot or backup into a member data directory for a new cluster
    Restore(Restore),
    /// List the backups in a --backup-dir directory
    List {
        /// The backup directory.
        directory: PathBuf,
    },
    /// Verify the hashes of all backups in a --backup-dir directory
    Verify {
        /// The backup directory.
        directory: PathBuf,
    },
}

/// The restore source and the new member's configuration.
#[derive(Clone, Debug, clap::Args)]
pub struct Restore {
    /// A Kontiki or etcd snapshot, or a --backup-dir directory.
    pub source: PathBuf,
    /// The backup to restore from a directory. [default: the newest]
    #[arg(long)]
    pub backup: Option<String>,
    /// The data directory to create. [default: NAME.kontiki]
    #[arg(long)]
    pub data_dir: Option<PathBuf>,
    /// The member's name.
    #[arg(long, default_value = "default")]
    pub name: String,
    /// The members of the new cluster as NAME=URL, separated by commas. [default: this member alone]
    #[arg(long, value_delimiter = ',')]
    pub initial_cluster: Vec<String>,
    /// Cluster token, which distinguishes clusters with the same URLs.
    #[arg(long, default_value = "etcd-cluster")]
    pub initial_cluster_token: String,
    /// Peer URLs of this member.
    #[arg(long, default_value = "http://localhost:2380")]
    pub initial_advertise_peer_urls: String,
    /// Restore the content as it was at this revision.
    #[arg(long, conflicts_with = "time")]
    pub revision: Option<i64>,
    /// Restore the content as it was at this time (2026-11-21T03:00:00Z).
    #[arg(long)]
    pub time: Option<String>,
    /// Amount to add to the snapshot's revision. Must exceed the number of writes to the old cluster since
    /// the snapshot.
    #[arg(long, default_value_t = BUMP_DEFAULT)]
    pub bump_revision: i64,
    /// Mark all history as compacted, so that watchers of the old cluster list again; implied by a revision
    /// bump.
    #[arg(long)]
    pub mark_compacted: bool,
    /// Accept an etcd file without its SHA-256, such as member/snap/db of a stopped member.
    #[arg(long)]
    skip_hash_check: bool,
    /// Not supported: the log is always in the data directory.
    #[arg(long, hide = true)]
    wal_dir: Option<PathBuf>,
    /// Ignored: the store does not use a memory map.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Save { file, data_dir: Some(data_dir), .. } => save_stopped(&data_dir, &file, out).await,
        Command::Save { connection, file, etcd, data_dir: None } => {
            save(&connection, &file, !etcd, out).await
        }
        Command::Status { file, format } => status(&file, format.output, out),
        Command::Hashkv { file, format, rev } => hash(&file, rev, format.output, out),
        Command::Restore(restore) => restore.run(out),
        Command::List { directory } => list(&directory, out),
        Command::Verify { directory } => verify(&directory, out),
    }
}

async fn save_stopped(data_dir: &Path, path: &Path, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let header = stopped::image(data_dir, path, &hidden_sibling(path, ".scratch")).await?;
    writeln!(
        out,
        "Snapshot saved at {}: revision {}, {} keys",
        path.display(),
        header.revision,
        header.keys
    )?;
    Ok(())
}

async fn save(
    connection: &ConnectionFlags,
    path: &Path,
    wants_image: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let mut client = MaintenanceClient::new(connection.connect_without_timeout().await?)
        .max_decoding_message_size(2 * IMAGE_CHUNK_BYTES_MAX);
    let mut request = tonic::Request::new(SnapshotRequest {});
    if wants_image {
        request.metadata_mut().insert(WANTS_IMAGE, MetadataValue::from_static(ACCEPTS_COMPRESSED));
    }
    let mut stream = client.snapshot(request).await?.into_inner();
    let mut draft = Draft::create(path)?;
    let mut version = String::new();
    while let Some(piece) = stream.message().await? {
        draft.write(&piece.blob)?;
        version = piece.version;
    }
    // Verify the temporary file before renaming it to the requested path.
    let received = draft.temporary_path();
    match file::is_image(received)? {
        true => file::verify(received, |_, _| Ok(())).map(drop)?,
        false => etcd::verify(received)?,
    }
    draft.finish()?;
    writeln!(out, "Snapshot saved at {}", path.display())?;
    if !version.is_empty() {
        writeln!(out, "Server version {version}")?;
    }
    Ok(())
}

/// The information that `snapshot status` prints.
struct Status {
    hash: u32,
    revision: i64,
    keys: u64,
    bytes: u64,
    version: String,
    oldest: i64,
    /// The creation time. Empty for etcd snapshots, which do not record it.
    made: String,
}

impl Status {
    fn of(path: &Path) -> Result<Self, Error> {
        if !file::is_image(path)? {
            let etcd::Status { hash, revision, keys, bytes, version, compacted } = etcd::status(path)?;
            let (oldest, made) = (compacted.max(1), String::new());
            return Ok(Self { hash, revision, keys, bytes, version, oldest, made });
        }
        let file::Status { header, oldest } = file::status(path)?;
        Ok(Self {
            hash: header.hash,
            revision: header.revision,
            keys: header.keys,
            bytes: header.bytes,
            version: ETCD_VERSION.to_owned(),
            oldest,
            made: clock::show(header.made_unix_ms),
        })
    }
}

/// Prints a snapshot's status like etcdutl. Table and machine-readable formats add the oldest restorable
/// revision and the creation time.
fn status(path: &Path, format: Format, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    const TITLES: &[&str] =
        &["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION", "HISTORY FROM", "MADE"];
    let Status { hash, revision, keys, bytes, version, oldest, made } = Status::of(path)?;
    let mut fields = Fields::none(false);
    fields.value("Hash", hash);
    fields.value("Revision", revision);
    fields.value("Keys", keys);
    fields.value("Size", bytes);
    fields.value("Version", &version);
    fields.value("HistoryFrom", oldest);
    fields.quoted("Made", made.as_bytes());
    let message = json!({
        "hash": hash,
        "revision": revision,
        "totalKey": keys,
        "totalSize": bytes,
        "version": version,
        "historyFrom": oldest,
        "made": made,
    });
    let size = size(i64::try_from(bytes).unwrap_or(i64::MAX));
    let known = [format!("{hash:x}"), revision.to_string(), keys.to_string(), size, version];
    let simple = known.join(", ") + "\n";
    let row = known.into_iter().chain([oldest.to_string(), made]).collect();
    Output::new(simple, message, fields).table(TITLES, vec![row]).print(format, out)
}

fn hash(path: &Path, revision: i64, format: Format, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    const TITLES: &[&str] = &["HASH", "HASH REVISION", "COMPACT REVISION"];
    let image = file::open(path)?.header();
    let (at, compacted) = (if revision == 0 { image.revision } else { revision }, image.compacted);
    if at < compacted.max(1) || at > image.revision {
        let detail =
            format!("the image holds revisions {} to {}, not {at}", compacted.max(1), image.revision);
        return Err(Error::Failed(detail));
    }
    let hash = file::hash(path, at)?;
    let mut fields = Fields::none(false);
    fields.value("Hash", hash);
    fields.value("Hash revision", at);
    fields.value("Compact revision", compacted);
    let message = json!({ "hash": hash, "hashRevision": at, "compactRevision": compacted });
    let row = [hash.to_string(), at.to_string(), compacted.to_string()];
    let simple = row.join(", ") + "\n";
    Output::new(simple, message, fields).table(TITLES, vec![row.into()]).print(format, out)
}

fn list(path: &Path, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let directory = Directory::existing(path)?;
    for name in directory.names()? {
        let manifest = match directory.manifest(&name) {
            Ok(manifest) => manifest,
            Err(error) => {
                writeln!(out, "{name}  {error}")?;
                continue;
            }
        };
        let bytes: u64 = manifest.files.iter().map(|part| part.size).sum();
        let made = clock::show(manifest.made_unix_ms);
        writeln!(out, "{name}  revision {}  {bytes} bytes  made {made}", manifest.revision)?;
    }
    Ok(())
}

fn verify(path: &Path, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let directory = Directory::existing(path)?;
    let mut wrong = Vec::new();
    let whole = directory.verify(|name, detail| wrong.push(format!("{name}: {detail}")))?;
    for line in &wrong {
        writeln!(out, "{line}")?;
    }
    writeln!(out, "{whole} backups are intact")?;
    if wrong.is_empty() { Ok(()) } else { Err(Error::Failed(format!("{} files are damaged", wrong.len()))) }
}

impl Restore {
    fn run(self, out: &mut (dyn Write + Send)) -> Result<(), Error> {
        let source = Kind::of(&self.source)?;
        let refuse = |why: &str| Err(Error::Usage(why.to_owned()));
        if self.skip_hash_check && source != Kind::Etcd {
            return refuse(
                "--skip-hash-check: not supported for Kontiki snapshots, which are always checked",
            );
        }
        if self.wal_dir.is_some() {
            return refuse("--wal-dir: the log of a member is in its data directory");
        }
        if self.time.is_some() && source == Kind::Etcd {
            return refuse("--time: etcd snapshots have no timestamps; see --revision");
        }
        let data_dir = self.data_dir.clone().unwrap_or_else(|| format!("{}.kontiki", self.name).into());
        let sum = if self.skip_hash_check { ChecksumPolicy::Ignored } else { ChecksumPolicy::Required };
        let image = Image::of(&self.source, self.backup.as_deref(), sum, &data_dir)?;
        self.restore(image.path(), data_dir, out)
    }

    fn restore(&self, image: &Path, data_dir: PathBuf, out: &mut (dyn Write + Send)) -> Result<(), Error> {
        let members = initial_members(&self.initial_cluster, &self.name, &self.initial_advertise_peer_urls);
        let restored = restore::run(&Plan {
            image: image.to_owned(),
            data_dir: data_dir.clone(),
            name: self.name.clone(),
            members: members.map_err(|why| Error::Usage(format!("--initial-cluster: {why}")))?,
            cluster_token: self.initial_cluster_token.clone(),
            moment: self.restore_point()?,
            bump: self.bump_revision,
            mark_compacted: self.mark_compacted,
        })?;
        writeln!(
            out,
            "{}: the content of revision {} ({} keys, hash {:08x}) as revision {} of the new cluster {:x}",
            data_dir.display(),
            restored.restored,
            restored.keys,
            restored.hash,
            restored.revision,
            restored.cluster_id
        )?;
        Ok(())
    }

    fn restore_point(&self) -> Result<PointInTime, Error> {
        match (&self.revision, &self.time) {
            (Some(revision), _) => Ok(PointInTime::Revision(*revision)),
            (None, None) => Ok(PointInTime::Newest),
            (None, Some(text)) => match point_in_time::parse(text, now_unix_ms()).map_err(Error::Usage)? {
                history::PointInTime::UnixMs(time) => Ok(PointInTime::UnixMs(time)),
                history::PointInTime::Revision(_) => {
                    Err(Error::Usage("--time expects a time; see --revision".to_owned()))
                }
            },
        }
    }
}
