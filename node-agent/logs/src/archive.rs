//! The directory of retained logs and its in-memory index.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, DirEntry, File, Metadata},
    io::{self, Read},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use async_recursion::async_recursion as boxed;
use jiff::Timestamp;
use parking_lot::Mutex;
use prometheus_text::{Format, Kind, Page};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};

use crate::{
    Budget, Identity, Protocol, SearchError,
    budget::{self, Candidate},
    clock::RetentionClock,
    limits,
    reader::Record,
    segment::{self, Name, Source},
};

const IDENTITY: &str = "pod.json";
const POSITIONS: &str = "sent.json";
/// The extension of incomplete files, which are removed at startup.
const TEMPORARY: &str = "tmp";

/// A node's pod logs, including those that the agent has removed. Pods are keyed by log directory name.
pub struct Archive {
    live: PathBuf,
    root: PathBuf,
    budget: Budget,
    pods: Mutex<BTreeMap<String, Pod>>,
    removed_bytes: AtomicU64,
    /// Number of consecutive maintenance passes that found the disk full.
    full_upkeeps: AtomicU64,
    /// Bytes removed before they were forwarded, per forwarding protocol.
    lost_bytes: [AtomicU64; 2],
    /// Whether hard-linking failed because the live log directory and the archive are on different mounts.
    is_across_mounts: AtomicBool,
    pub(crate) searches: fair_share::Budget,
}

#[derive(Default)]
pub(crate) struct Pod {
    pub segments: BTreeMap<Name, Segment>,
    /// Whether the agent still has a log directory for the pod.
    pub is_live: bool,
    has_unsaved_positions: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Segment {
    /// The length of the log, uncompressed.
    pub bytes: u64,
    /// Upper bound on the timestamps in the segment.
    pub last: Timestamp,
    pub state: State,
    /// Bytes forwarded so far, per forwarding protocol.
    pub sent: [u64; 2],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    /// Hard-linked to the node agent's live log file. The file may still grow, and does not count against the
    /// archive's size limit.
    Linked {
        inode: u64,
    },
    /// The node agent has deleted the live log file, and the archive's copy is not yet compressed.
    Ended,
    Compressed {
        disk_bytes: u64,
    },
}

impl Archive {
    /// Opens the archive at `root` for the pod log directory `live`. `root` must be on the same mount and
    /// inaccessible to pods. Unreadable entries are skipped.
    pub fn open(live: PathBuf, root: PathBuf, budget: Budget) -> Self {
        let pods = entries(&root).map(|entry| (file_name(&entry), load(&entry.path()))).collect();
        Self {
            live,
            root,
            budget,
            pods: Mutex::new(pods),
            removed_bytes: AtomicU64::new(0),
            full_upkeeps: AtomicU64::new(0),
            lost_bytes: Default::default(),
            is_across_mounts: AtomicBool::new(false),
            searches: fair_share::Budget::fair(limits::SEARCHES_MAX),
        }
    }

    /// Hard-links, compresses and removes log files until shutdown.
    #[boxed]
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut clock = RetentionClock::load(self.root.with_extension("clock"));
        loop {
            let now = clock.advance(Timestamp::now(), limits::UPKEEP);
            let (archive, stop) = (Arc::clone(&self), shutdown.clone());
            let maintenance = tokio::task::spawn_blocking(move || archive.maintenance(now, &stop));
            if let Err(error) = maintenance.await {
                warn!(%error, "log archive maintenance was interrupted");
            }
            if shutdown.run_until_cancelled(tokio::time::sleep(limits::UPKEEP)).await.is_none() {
                return;
            }
        }
    }

    /// Stores the pod's identity, if the pod has a live log directory. Performs blocking I/O.
    pub fn describe(&self, pod: &str, identity: &Identity) {
        if !self.live.join(pod).exists() || self.identity(pod) == *identity {
            return;
        }
        let mut pods = self.pods.lock();
        pods.entry(pod.to_owned()).or_default().is_live = true;
        if let Err(error) = write_json(&self.root.join(pod).join(IDENTITY), identity) {
            debug!(pod, %error, "cannot store pod labels in the log archive");
        }
    }

    /// Hard-links the pod's current log files so that they survive removal by the agent. Performs blocking
    /// I/O.
    pub fn keep(&self, pod: &str) {
        let (live, archive_dir) = (self.live.join(pod), self.root.join(pod));
        let mut pods = self.pods.lock();
        let known = pods.entry(pod.to_owned()).or_default();
        known.is_live = live.exists();
        // Accept only real directories. A pod with a hostPath volume can put anything in the log directory,
        // such as a symbolic link to another directory.
        for container in entries(&live).filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            for file in entries(&container.path()) {
                // Use the inode from `stat`. On overlayfs, the directory entry may report a different one.
                let Ok(found) = file.metadata() else { continue };
                let state = State::Linked { inode: found.ino() };
                if !known.segments.values().any(|segment| segment.state == state)
                    && let Err(error) = link(&file, &found, file_name(&container), &archive_dir, known)
                    && error.kind() != io::ErrorKind::NotFound
                {
                    if error.kind() != io::ErrorKind::CrossesDevices {
                        warn!(path = %file.path().display(), %error, "cannot retain log file");
                    } else if !self.is_across_mounts.swap(true, Relaxed) {
                        error!(kept = %self.root.display(), "{}", SearchError::OtherMount);
                    }
                }
            }
        }
        known.segments.retain(|name, segment| {
            if matches!(segment.state, State::Linked { .. }) {
                match fs::metadata(path(&archive_dir, name, segment)) {
                    Ok(found) => *segment = uncompressed(&found, segment.sent),
                    Err(error) => return error.kind() != io::ErrorKind::NotFound,
                }
            }
            true
        });
    }

    /// Removes up to half of the retained logs to relieve disk pressure. Returns false if nothing can be
    /// removed. Performs blocking I/O.
    ///
    /// Logs that did not cause the disk pressure are kept (invariant L5). `largest_pod_bytes` is the most
    /// space that evicting a single pod would free.
    pub fn shrink(&self, largest_pod_bytes: u64) -> bool {
        self.keep_all("");
        let disk_bytes =
            rustix::fs::statvfs(&self.root).map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
        let protected = (disk_bytes / 100 * limits::PROTECTED_DISK_PERCENT).min(self.budget.bytes / 2);
        let removed = self.trim(|total| protected.max(total / 2), Some(largest_pod_bytes), Timestamp::MIN);
        if removed > 0 {
            warn!(files = removed, "removed retained logs because of disk pressure");
        }
        removed > 0
    }

    /// Appends the archive's metrics in Prometheus text format.
    pub fn write_metrics(&self, text: &mut String) {
        let (mut files, mut bytes) = (0, 0);
        for segment in self.pods.lock().values().flat_map(|pod| pod.segments.values()) {
            bytes += match segment.state {
                State::Linked { .. } => continue,
                State::Ended => segment.bytes,
                State::Compressed { disk_bytes } => disk_bytes,
            };
            files += 1;
        }
        let removed = self.removed_bytes.load(Relaxed);
        let mut page = Page::new(Format::Plain);
        for (name, kind, help, value) in [
            (
                "kontiki_logs_kept_bytes",
                Kind::Gauge,
                "Disk space used by retained logs, excluding live log files.",
                bytes,
            ),
            (
                "kontiki_logs_kept_files",
                Kind::Gauge,
                "Number of retained log files, excluding live log files.",
                files,
            ),
            (
                "kontiki_logs_removed_bytes_total",
                Kind::Counter,
                "Uncompressed bytes of logs removed because of age or size limits.",
                removed,
            ),
        ] {
            page.family(name, kind, help).value(&[], value as f64);
        }
        text.push_str(&page.end());
    }

    /// Calls [`keep`](Self::keep) for every pod whose directory name starts with `prefix`.
    pub(crate) fn keep_all(&self, prefix: &str) {
        let mut names: BTreeSet<String> = entries(&self.live).map(|entry| file_name(&entry)).collect();
        names.extend(self.pods.lock().iter().filter(|(_, pod)| pod.is_live).map(|(name, _)| name.clone()));
        for name in names.iter().filter(|name| name.starts_with(prefix)) {
            self.keep(name);
        }
    }

    /// Fails if logs cannot be retained because the archive is on a different mount.
    pub(crate) fn check(&self) -> Result<(), SearchError> {
        if self.is_across_mounts.load(Relaxed) { Err(SearchError::OtherMount) } else { Ok(()) }
    }

    /// Calls a closure with the in-memory index of archived log files, which is locked during the call.
    pub(crate) fn with_index<T>(&self, inspect: impl FnOnce(&BTreeMap<String, Pod>) -> T) -> T {
        inspect(&self.pods.lock())
    }

    pub(crate) fn identity(&self, pod: &str) -> Identity {
        read_json(&self.root.join(pod).join(IDENTITY)).unwrap_or_else(|| Identity::of_directory(pod))
    }

    /// Opens an archived log file. Returns `NotFound` if it was removed.
    pub(crate) fn source(&self, pod: &str, name: &Name) -> io::Result<Source> {
        let pods = self.pods.lock();
        let segment = pods.get(pod).and_then(|pod| pod.segments.get(name)).ok_or(io::ErrorKind::NotFound)?;
        let file = File::open(path(&self.root.join(pod), name, segment))?;
        Ok(Source::new(file, segment.bytes, matches!(segment.state, State::Compressed { .. })))
    }

    /// Records that a segment has been forwarded up to `offset`.
    pub(crate) fn mark_sent(&self, protocol: Protocol, pod: &str, name: &Name, offset: u64) {
        if let Some(pod) = self.pods.lock().get_mut(pod)
            && let Some(segment) = pod.segments.get_mut(name)
        {
            segment.sent[protocol as usize] = offset;
            pod.has_unsaved_positions = true;
        }
    }

    pub(crate) fn lost_bytes(&self, protocol: Protocol) -> &AtomicU64 {
        &self.lost_bytes[protocol as usize]
    }

    /// Saves how far each log has been forwarded, without fsync. Losing a position only causes lines to be
    /// forwarded twice.
    pub(crate) fn save_positions(&self) {
        let unsaved = |(name, pod): (&String, &Pod)| pod.has_unsaved_positions.then(|| name.clone());
        let names: Vec<String> = self.pods.lock().iter().filter_map(unsaved).collect();
        for name in names {
            if let Some(pod) = self.pods.lock().get_mut(&name) {
                let sent: BTreeMap<String, [u64; 2]> =
                    pod.segments.iter().map(|(name, segment)| (name.to_string(), segment.sent)).collect();
                pod.has_unsaved_positions =
                    write_json(&self.root.join(&name).join(POSITIONS), &sent).is_err();
            }
        }
    }

    pub(crate) fn maintenance(&self, now: Timestamp, stop: &CancellationToken) {
        let oldest = now.checked_sub(self.budget.age).unwrap_or(Timestamp::MIN);
        self.keep_all("");
        self.save_positions();
        // Before compression, sizes are only estimates, so trim loosely, to twice the size limit. This bounds
        // the compression work when pods write logs faster than they can be compressed.
        self.trim(|_| self.budget.bytes.saturating_mul(2), None, oldest);
        let mut ended: Vec<(String, Name)> = Vec::new();
        for (pod, known) in self.pods.lock().iter() {
            let segments = known.segments.iter().filter(|(_, segment)| segment.state == State::Ended);
            ended.extend(segments.map(|(name, _)| (pod.clone(), name.clone())));
        }
        for (pod, name) in &ended {
            match self.compress(pod, name, stop) {
                Ok(()) => {}
                Err(_) if stop.is_cancelled() => return,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    // Give the eviction manager time to evict the pod that filled the disk. If the disk stays
                    // full, shrink the archive, because eviction does not monitor a dedicated log disk.
                    if self.full_upkeeps.fetch_add(1, Relaxed) >= limits::FULL_UPKEEPS_MAX {
                        self.shrink(0);
                    }
                    return;
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => warn!(pod, %name, %error, "cannot compress retained log"),
            }
        }
        self.full_upkeeps.store(0, Relaxed);
        self.trim(|_| self.budget.bytes, None, oldest);
    }

    /// Compresses a segment. Removes the original only after the compressed file is durable (invariant L2).
    fn compress(&self, pod: &str, name: &Name, stop: &CancellationToken) -> io::Result<()> {
        let archive_dir = self.root.join(pod);
        let raw = archive_dir.join(format!("{name}.log"));
        // The file and the directory are synced separately, outside the lock.
        let writer = durable_file::Options::new().no_sync().create(&raw)?;
        let (bytes, disk_bytes) = segment::compress(&raw, writer.file(), stop)?;
        {
            let mut pods = self.pods.lock();
            let segment = pods.get_mut(pod).and_then(|pod| pod.segments.get_mut(name));
            let segment =
                segment.filter(|segment| segment.state == State::Ended).ok_or(io::ErrorKind::NotFound)?;
            let compressed = Segment { bytes, state: State::Compressed { disk_bytes }, ..*segment };
            writer.commit_as(&path(&archive_dir, name, &compressed))?;
            *segment = compressed;
        }
        durable_file::sync_directory(&archive_dir)?;
        fs::remove_file(raw)
    }

    /// Trims the archive to `bytes_max(current size)` and removes pods without files. Returns the number of
    /// files removed. Under disk pressure, `pressure_floor` is the number of bytes each namespace may retain,
    /// and uncompressed files count at full size.
    fn trim(
        &self,
        bytes_max: impl FnOnce(u64) -> u64,
        pressure_floor: Option<u64>,
        oldest: Timestamp,
    ) -> usize {
        let mut pods = self.pods.lock();
        let (mut keys, mut candidates) = (Vec::new(), Vec::new());
        for (pod, known) in pods.iter() {
            for (name, segment) in &known.segments {
                let bytes = match segment.state {
                    State::Linked { .. } => continue,
                    State::Ended if pressure_floor.is_some() => segment.bytes,
                    State::Ended => segment.bytes / limits::COMPRESSION_EXPECTED,
                    State::Compressed { disk_bytes } => disk_bytes,
                };
                let bytes = (bytes + limits::FILE_OVERHEAD_BYTES).max(self.budget.bytes / limits::FILES_MAX);
                let namespace = pod.split('_').next().unwrap_or_default();
                candidates.push(Candidate { namespace, last: segment.last, bytes });
                keys.push((pod, name));
            }
        }
        let bytes_max = bytes_max(candidates.iter().map(|candidate| candidate.bytes).sum());
        let excess = budget::excess(&candidates, bytes_max, pressure_floor.unwrap_or(0), oldest).into_iter();
        let excess: Vec<(String, Name)> = excess.map(|at| (keys[at].0.clone(), keys[at].1.clone())).collect();
        let mut files = Vec::new();
        for (pod, name) in excess {
            let Some(segment) = pods.get_mut(&pod).and_then(|pod| pod.segments.remove(&name)) else {
                continue;
            };
            self.removed_bytes.fetch_add(segment.bytes, Relaxed);
            for (lost, sent) in self.lost_bytes.iter().zip(segment.sent) {
                lost.fetch_add(segment.bytes.saturating_sub(sent), Relaxed);
            }
            files.push(path(&self.root.join(&pod), &name, &segment));
        }
        let is_over = |(_, pod): &(&String, &Pod)| !pod.is_live && pod.segments.is_empty();
        let over: Vec<String> = pods.iter().filter(is_over).map(|(name, _)| name.clone()).collect();
        drop(pods);
        files.iter().for_each(|file| remove(file));
        for name in over {
            let mut pods = self.pods.lock();
            // Check again under the lock: a static pod may have been recreated with the same name.
            if pods.get(&name).is_some_and(|pod| !pod.is_live && pod.segments.is_empty()) {
                pods.remove(&name);
                // Ignore errors: the next startup finds any files that could not be removed.
                let _ = fs::remove_dir_all(self.root.join(&name));
            }
        }
        files.len()
    }
}

/// Hard-links a live log file into the archive once it contains a line. Links before reading, because the
/// file may be rotated concurrently.
fn link(
    file: &DirEntry,
    found: &Metadata,
    container: String,
    archive_dir: &Path,
    pod: &mut Pod,
) -> io::Result<()> {
    let restart = file_name(file).split_once(".log").and_then(|(restart, _)| restart.parse::<u32>().ok());
    let Some(restart) = restart.filter(|_| found.is_file() && found.len() > 0) else { return Ok(()) };
    create_dir(archive_dir)?;
    let temporary = archive_dir.join(format!("link.{TEMPORARY}"));
    remove(&temporary);
    fs::hard_link(file.path(), &temporary)?;
    let named = name_link(&temporary, container, restart, pod);
    remove(&temporary);
    named
}

fn name_link(link: &Path, container: String, restart: u32, pod: &mut Pod) -> io::Result<()> {
    // The file may have been swapped for a symbolic link or a pipe since it was listed.
    if !fs::symlink_metadata(link)?.is_file() {
        return Ok(());
    }
    let (file, mut head) = (File::open(link)?, Vec::new());
    (&file).take(limits::BLOCK_BYTES).read_to_end(&mut head)?;
    let Some(first) = head.split(|byte| *byte == b'\n').find_map(|raw| Record::parse(raw, 0)) else {
        return Ok(());
    };
    let name = Name { first: first.time, container, restart };
    // The archive may already hold a copy of this file, because copying the data directory breaks hard links.
    // Keep that copy's forwarding positions.
    let sent = pod.segments.get(&name).map_or([0; 2], |copy| copy.sent);
    let segment = uncompressed(&file.metadata()?, sent);
    let archive_dir = link.parent().unwrap_or(link);
    fs::rename(link, path(archive_dir, &name, &segment))?;
    if let Some(copy) = pod.segments.insert(name.clone(), segment)
        && matches!(copy.state, State::Compressed { .. })
    {
        remove(&path(archive_dir, &name, &copy));
    }
    Ok(())
}

/// Loads a pod's archive directory and removes files left by a crash.
fn load(archive_dir: &Path) -> Pod {
    let sent: BTreeMap<String, [u64; 2]> = read_json(&archive_dir.join(POSITIONS)).unwrap_or_default();
    let mut segments = BTreeMap::new();
    let mut files: Vec<DirEntry> = entries(archive_dir).collect();
    // An uncompressed file sorts before its compressed version.
    files.sort_by_key(DirEntry::file_name);
    for file in files {
        let (text, Ok(found)) = (file_name(&file), file.metadata()) else { continue };
        let mut segment = uncompressed(&found, [0; 2]);
        let stem = match text.rsplit_once('.') {
            Some((stem, "log")) => stem,
            Some((stem, "zst")) => {
                let (stem, bytes) = stem.rsplit_once('_').unwrap_or_default();
                segment.bytes = bytes.parse().unwrap_or(0);
                segment.state = State::Compressed { disk_bytes: found.len() };
                stem
            }
            Some((_, TEMPORARY)) => {
                remove(&file.path());
                continue;
            }
            _ => continue,
        };
        let Some(name) = Name::parse(stem) else { continue };
        segment.sent = sent.get(stem).copied().unwrap_or_default();
        if let Some(replaced) = segments.insert(name.clone(), segment) {
            remove(&path(archive_dir, &name, &replaced));
        }
    }
    // Assume that the pod is still on the node. The first scan of the agent's log directory corrects this.
    Pod { segments, is_live: true, has_unsaved_positions: false }
}

fn uncompressed(found: &Metadata, sent: [u64; 2]) -> Segment {
    let modified = found.modified().ok().and_then(|time| Timestamp::try_from(time).ok());
    let last =
        modified.and_then(|time| time.checked_add(limits::MODIFIED_SLACK).ok()).unwrap_or(Timestamp::MAX);
    let state = if found.nlink() > 1 { State::Linked { inode: found.ino() } } else { State::Ended };
    Segment { bytes: found.len(), last, state, sent }
}

fn path(archive_dir: &Path, name: &Name, segment: &Segment) -> PathBuf {
    archive_dir.join(match segment.state {
        State::Linked { .. } | State::Ended => format!("{name}.log"),
        State::Compressed { .. } => format!("{name}_{}.zst", segment.bytes),
    })
}

/// Lists a directory, ignoring errors because it may be removed at any time.
fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

fn file_name(entry: &DirEntry) -> String {
    entry.file_name().to_string_lossy().into_owned()
}

fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn remove(file: &Path) {
    if let Err(error) = fs::remove_file(file)
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!(path = %file.display(), %error, "cannot remove retained log");
    }
}

fn read_json<T: serde::de::DeserializeOwned>(file: &Path) -> Option<T> {
    api::json::from_slice(&fs::read(file).ok()?).ok()
}

fn write_json(file: &Path, value: &impl serde::Serialize) -> io::Result<()> {
    create_dir(file.parent().unwrap_or(file))?;
    durable_file::Options::new().no_sync().write(file, serde_json::to_vec(value)?)
}
