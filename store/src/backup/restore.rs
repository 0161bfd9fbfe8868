//! Restores a snapshot file into a member data directory for a new cluster.
//!
//! ```text
//! verify the image ──► write the state beside the target ──► flush, read back, compare the hash ──► member.json ──► rename
//! ```
//!
//! The data directory is built under a hidden name next to its target, and renamed into place once its
//! content is durable. A crash before the rename leaves the hidden directory behind, and the next attempt
//! empties it.
//!
//! A restore changes the state as follows:
//!
//! | state | effect of the restore |
//! |---|---|
//! | current revision | Set to the snapshot's newest revision plus `bump`. The bump avoids reusing revisions of the old cluster, including those written after the snapshot was taken. |
//! | compacted revision | Set to the new current revision, so that watches and caches from the old cluster get a compaction error. Unchanged if the newest revision is restored with neither `bump` nor `mark_compacted`. |
//! | keys, when restoring an older revision | Later writes are dropped. A key whose lease has since expired is kept without a lease. A key whose value was purged is dropped. |
//! | leases | Restart with their full TTL. |
//! | time index, and retained history below the compacted revision | Dropped if the restore sets the compacted revision. |
//! | users and roles | Copied from the snapshot, regardless of the restore point. If auth was enabled, it stays enabled. |
//! | auth tokens | Dropped. |

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::file::{self, parent, sync_directory};
use super::{Error, Header};
use crate::auth;
use crate::data_dir::{self, identity, identity::RestoredCluster};
use crate::engine::{self, Batch, Engine, Reader, StorageEngine};
use crate::limits::RESTORE_BATCH_BYTES;
use crate::mvcc::hash::{self, Content};
use crate::mvcc::layout::{self, LeaseRecord, Version};
use crate::mvcc::meta::{self, Revisions};
use crate::mvcc::times;

/// The default amount by which a restore increases the revision. The new cluster stays ahead of the old one
/// even if that served 1,000 writes per second for eleven days after the snapshot was taken.
pub const BUMP_DEFAULT: i64 = 1_000_000_000;

/// The point in the snapshot's history to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    /// The newest revision.
    Newest,
    /// The state at a revision.
    Revision(i64),
    /// The state at a time, in milliseconds since the Unix epoch.
    UnixMs(u64),
}

/// The parameters of a restore.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The path of the snapshot file to restore.
    pub image: PathBuf,
    /// The data directory to create. Must be absent or empty.
    pub data_dir: PathBuf,
    /// This member's name. Must be in `members`.
    pub name: String,
    /// The peer URL of each member of the new cluster, by name.
    pub members: BTreeMap<String, String>,
    /// The cluster token that the members will be started with.
    pub cluster_token: String,
    /// The point in history to restore.
    pub moment: PointInTime,
    /// The amount added to the revision. See [`BUMP_DEFAULT`].
    pub bump: i64,
    /// Whether to mark all earlier revisions as compacted. They are always marked if the revision is bumped,
    /// or if the restore point is older than the snapshot's newest revision.
    pub mark_compacted: bool,
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The image's header.
    pub image: Header,
    /// The revision whose content was restored.
    pub restored: i64,
    /// The revision the cluster starts at.
    pub revision: i64,
    /// The ID of the new cluster.
    pub cluster_id: u64,
    /// The ID of the new member.
    pub member_id: u64,
    /// The number of live keys.
    pub keys: u64,
    /// The content hash at the starting revision. Identical on all members.
    pub hash: u32,
}

/// Runs a restore with the default engine. Blocks. A failure or crash leaves nothing at the target path.
pub fn run(plan: &Plan) -> Result<Restored, Error> {
    run_with(plan, None)
}

/// Like [`run`], but can select the [engine](crate::Options::engine) of the new data directory.
pub fn run_with(plan: &Plan, engine: Option<StorageEngine>) -> Result<Restored, Error> {
    check(plan)?;
    // Resolve symlinks, because a directory cannot be renamed over one.
    let data_dir = fs::canonicalize(&plan.data_dir).unwrap_or_else(|_| plan.data_dir.clone());
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    if device(&data_dir).is_some_and(|own| device(parent(&data_dir)) != Some(own)) {
        let detail = format!("{} is a mount point: specify a directory inside it", data_dir.display());
        return Err(Error::Refused(detail));
    }
    let summary = verify_image(&plan.image)?;
    let at = revision(plan.moment, &summary)?;
    let draft = draft_of(&data_dir)?;
    let lock = lock(&draft)?;
    let restored = write(plan, &summary, at, &draft, engine)?;
    sync_directory(&draft)?;
    drop(lock);
    file::rename(&draft, &data_dir)?;
    Ok(restored)
}

fn check(plan: &Plan) -> Result<(), Error> {
    let refuse = |detail: String| Err(Error::Refused(detail));
    if plan.bump < 0 {
        return refuse("the revision bump must not be negative".to_owned());
    }
    if !plan.members.contains_key(&plan.name) {
        return refuse(format!("{} is not among the members {:?}", plan.name, plan.members));
    }
    match fs::read_dir(&plan.data_dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::file("list", &plan.data_dir)(error)),
        Ok(mut entries) => match entries.next() {
            None => Ok(()),
            Some(_) => refuse(format!("{} is not empty", plan.data_dir.display())),
        },
    }
}

/// The result of the first pass over the snapshot file.
struct ImageSummary {
    header: Header,
    /// The oldest revision in the image, including history that clients have compacted.
    oldest: i64,
    leases: HashSet<i64>,
    times: BTreeMap<u64, i64>,
}

/// Verifies and summarizes the entire snapshot before the restore writes anything.
fn verify_image(image: &Path) -> Result<ImageSummary, Error> {
    let (mut leases, mut times, mut oldest) = (HashSet::new(), BTreeMap::new(), 0);
    let header = file::verify(image, |key, value| {
        match key.first() {
            Some(&layout::LEASES) => {
                leases.insert(layout::lease_of(key)?);
            }
            Some(&layout::TIMES) => {
                times.insert(times::time_of(key)?, times::revision_of(value)?);
            }
            Some(_) | None => oldest = oldest.max(meta::oldest_of(key, value)?),
        }
        Ok(())
    })?;
    Ok(ImageSummary { header, oldest, leases, times })
}

/// Resolves a restore point to a revision. Fails if the image does not contain it.
fn revision(moment: PointInTime, summary: &ImageSummary) -> Result<i64, Error> {
    let (Header { revision: newest, made_unix_ms, .. }, oldest) = (summary.header, summary.oldest.max(1));
    let at = match moment {
        PointInTime::Newest => return Ok(newest),
        PointInTime::Revision(revision) => revision,
        PointInTime::UnixMs(time) if time >= made_unix_ms => newest,
        PointInTime::UnixMs(time) => {
            let at = summary.times.range(..=time).next_back().map(|(_, revision)| *revision);
            at.filter(|at| *at >= oldest).ok_or_else(|| {
                let oldest = summary.times.iter().find(|(_, revision)| **revision >= oldest);
                let oldest = oldest.map_or(made_unix_ms, |(time, _)| *time);
                let show = crate::clock::show;
                Error::Refused(format!(
                    "the image does not reach back to {}, only to {}",
                    show(time),
                    show(oldest)
                ))
            })?
        }
    };
    if at < oldest || at > newest {
        return Err(Error::Refused(format!("the image holds revisions {oldest} to {newest}, not {at}")));
    }
    Ok(at)
}

fn draft_of(data_dir: &Path) -> Result<PathBuf, Error> {
    let name = data_dir.file_name().ok_or_else(|| {
        Error::Refused(format!("cannot create {}: the path has no final component", data_dir.display()))
    })?;
    let above = parent(data_dir);
    fs::create_dir_all(above).map_err(Error::file("create", above))?;
    let mut draft = std::ffi::OsString::from(".");
    draft.push(name);
    draft.push(".restoring");
    Ok(data_dir.with_file_name(draft))
}

/// Creates, locks and empties the temporary directory.
fn lock(draft: &Path) -> Result<fs::File, Error> {
    crate::private_files::create_work_dir(draft).map_err(Error::file("create", draft))?;
    let lock = data_dir::lock(draft).map_err(|error| Error::Refused(error.to_string()))?;
    for entry in fs::read_dir(draft).map_err(Error::file("list", draft))? {
        let entry = entry.map_err(Error::file("list", draft))?;
        let path = entry.path();
        let removed = match entry.file_type() {
            Ok(kind) if kind.is_dir() => fs::remove_dir_all(&path),
            Ok(_) if entry.file_name() == "lock" => Ok(()),
            Ok(_) => fs::remove_file(&path),
            Err(error) => Err(error),
        };
        removed.map_err(Error::file("remove", &path))?;
    }
    Ok(lock)
}

fn write(
    plan: &Plan,
    summary: &ImageSummary,
    at: i64,
    draft: &Path,
    engine: Option<StorageEngine>,
) -> Result<Restored, Error> {
    let image = summary.header;
    let cluster = RestoredCluster::new(&plan.cluster_token, &plan.members, &origin_of(plan, &image, at));
    let identity = cluster.identity(&plan.name).ok_or_else(|| Error::Refused("not a member".to_owned()))?;
    let ends = plan.mark_compacted || plan.bump > 0 || at < image.revision;
    let revision = image.revision.checked_add(plan.bump).filter(|revision| *revision < i64::MAX / 2);
    let revision = revision.ok_or_else(|| Error::Refused(format!("a bump of {} is too large", plan.bump)))?;
    let revisions = Revisions { current: revision, compacted: if ends { revision } else { image.compacted } };
    let state = draft.join(data_dir::STATE);
    let engine = engine::open(&state, engine)?;
    let mut writer = Writer {
        engine: &*engine,
        batch: Batch::default(),
        bytes: 0,
        content: Content::new(revisions.compacted, revisions.current),
        at,
        keep_times: !ends,
        leases: &summary.leases,
        head: Bytes::new(),
    };
    let mut decoder = file::open(&plan.image)?;
    while let Some(chunk) = decoder.chunk()? {
        for (key, value) in chunk {
            writer.entry(key, value)?;
        }
    }
    if decoder.header() != image {
        return Err(Error::Refused("the image changed while it was read".to_owned()));
    }
    meta::write(revisions, &mut writer.batch);
    if ends {
        meta::write_history_start(revision, &mut writer.batch);
    }
    meta::write_position(raft::bootstrap_position(&cluster.members), &mut writer.batch);
    writer.commit()?;
    let (hash, keys) = (writer.content.hash(), writer.content.keys());
    if !engine.flush()? {
        return Err(Error::Refused(format!("not enough disk space in {}", state.display())));
    }
    read_back(engine.reader().as_ref(), revisions, hash)?;
    drop(engine);
    sync_directory(&state)?;
    let token = &plan.cluster_token;
    identity::write(draft, identity, token).map_err(Error::file("write the identity into", draft))?;
    Ok(Restored {
        image,
        restored: at,
        revision,
        cluster_id: identity.cluster_id,
        member_id: identity.id.0,
        keys,
        hash,
    })
}

/// Describes the restored state as input to ID derivation. Clusters with the same members but different
/// states get different IDs, so that their members cannot mix.
fn origin_of(plan: &Plan, image: &Header, at: i64) -> String {
    format!("{image:?} at {at} bump {} compacted {}", plan.bump, plan.mark_compacted)
}

fn read_back(reader: &dyn Reader, revisions: Revisions, expected: u32) -> Result<(), Error> {
    let found = hash::content(reader, revisions.compacted, revisions.current)?;
    if found != expected {
        return Err(Error::Refused(format!(
            "the restored state has hash {found:08x} instead of {expected:08x}: the disk may be faulty"
        )));
    }
    Ok(())
}

struct Writer<'a> {
    engine: &'a dyn Engine,
    batch: Batch,
    bytes: usize,
    content: Content,
    at: i64,
    keep_times: bool,
    leases: &'a HashSet<i64>,
    /// The encoded key whose newest version was most recently written.
    head: Bytes,
}

impl Writer<'_> {
    fn entry(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        match key.first() {
            Some(&layout::VERSIONS) => self.version(key, &value),
            Some(&layout::LOG) if layout::log_revision(&key)? > self.at => Ok(()),
            Some(&layout::TIMES) if !self.keep_times => Ok(()),
            Some(&layout::META) if !self.keep_times && key == meta::ages_key() => Ok(()),
            // Skip the lease attachments. They are rebuilt from the key versions, because different keys may
            // have been attached to the leases at the restored revision.
            Some(&layout::ATTACHMENTS) => Ok(()),
            // Skip alarms, because they refer to members of the old cluster.
            Some(&layout::ALARMS) => Ok(()),
            Some(&layout::LEASES) => {
                // Reset the index of the lease's last renewal, because it refers to the old cluster's log.
                let record = LeaseRecord { renewed: 0, ..LeaseRecord::decode(&value)? };
                self.put(key, record.encode())
            }
            Some(&layout::AUTH) if auth::record::is_token(&key) => Ok(()),
            Some(_) | None => self.put(key, value),
        }
    }

    fn version(&mut self, key: Bytes, value: &Bytes) -> Result<(), Error> {
        let (group, revision) = layout::split_version_key(&key)?;
        if revision > self.at {
            return Ok(());
        }
        let mut value = value.clone();
        if group != self.head {
            self.head = Bytes::copy_from_slice(group);
            if matches!(Version::decode(&value)?, Version::Written { version: 0, .. }) {
                value = Version::Deleted.encode();
            }
            if let Version::Written { age, version, lease, value: written } = Version::decode(&value)?
                && lease != 0
            {
                if self.leases.contains(&lease) {
                    let attachment = layout::attachment_key(lease, &layout::group_key(group));
                    self.put(attachment.freeze(), Bytes::new())?;
                } else {
                    value = Version::Written { age, version, lease: 0, value: written }.encode();
                }
            }
        }
        self.content.push(&key, &value)?;
        self.put(key, value)
    }

    fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Error> {
        self.bytes += key.len() + value.len();
        self.batch.put(key, value);
        if self.bytes < RESTORE_BATCH_BYTES {
            return Ok(());
        }
        self.commit()
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.engine.write(&std::mem::take(&mut self.batch))?;
        self.bytes = 0;
        Ok(())
    }
}
