//! Disk corruption: the member must detect it, exit and refuse to restart, while the other members keep
//! serving.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, ensure};
use harness::retry;

use crate::store_faults::cluster::Cluster;
use crate::store_faults::fault::RunState;
use crate::store_faults::limits::{BALLAST, DAMAGE, DAMAGE_READS, POLL, READY};
use crate::store_faults::membership;

/// The file to corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// A full Raft log segment.
    Log,
    /// A RocksDB table (SST) file.
    Table,
    /// RocksDB's `MANIFEST`, which lists the tables.
    Manifest,
    /// RocksDB's `CURRENT`, which names the active manifest.
    Current,
}

/// The type of corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// Flips one bit.
    Flip,
    /// Truncates the file to half its size.
    Truncate,
    /// Deletes the file.
    Remove,
}

/// The member's state when its file is corrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// The member is stopped.
    Stopped,
    /// The member is running.
    Running,
}

/// Corrupts a member's file, waits until the member detects it, and replaces the member.
pub async fn inject(
    scene: &mut RunState,
    at: usize,
    (target, corruption, when): (Target, Corruption, When),
) -> anyhow::Result<()> {
    prepare(scene, at, target).await?;
    let old = scene.cluster.id(at).await?;
    if when == When::Stopped {
        scene.cluster.kill(at)?;
    }
    let file = find(&scene.cluster, at, target)?;
    let files = match (target, when) {
        // Corrupt all SST files, because a single one might be an unused leftover from an interrupted
        // compaction.
        (Target::Table, When::Stopped) => {
            named(file.parent().context("it is in a directory")?, |name| name.ends_with(".sst"))?
        }
        _ => vec![file.clone()],
    };
    for file in &files {
        hit(file, target, corruption).with_context(|| format!("damaging {}", file.display()))?;
    }
    if target == Target::Table && corruption == Corruption::Flip {
        // RocksDB does not read the contents of SST files at startup, so only a read detects the corruption.
        found_by_reads(scene, at, file.clone()).await?;
    }
    scene.cluster.kill(at)?;
    // The member must refuse to restart, whether or not it detected the corruption while running.
    refuses_to_start(scene, at).await.with_context(|| format!("after damage to {}", file.display()))?;
    scene.seen.add("damaged members found", 1);
    membership::replace_lost(scene, at, old).await
}

/// Corrupts a stopped member's file, and waits until it has automatically rejoined with a new ID.
pub async fn corrupt_and_rejoin(scene: &mut RunState, at: usize, target: Target) -> anyhow::Result<()> {
    prepare(scene, at, target).await?;
    let old = scene.cluster.id(at).await?;
    scene.cluster.kill(at)?;
    let file = find(&scene.cluster, at, target)?;
    hit(&file, target, Corruption::Flip).with_context(|| format!("damaging {}", file.display()))?;
    scene.cluster.spawn(at)?;
    scene.cluster.ready(at).await?;
    ensure!(scene.cluster.id(at).await? != old, "the damage to {} was not found", file.display());
    scene.seen.add("members that rejoined automatically", 1);
    Ok(())
}

/// Ensures that a file of the target type exists.
async fn prepare(scene: &RunState, at: usize, target: Target) -> anyhow::Result<()> {
    if target == Target::Log {
        for _ in 0..BALLAST.1 {
            let write = async || scene.cluster.try_write(at, BALLAST.0).await;
            retry(READY, POLL, write).await.context("filling a segment of the log")?;
        }
    }
    retry(READY, POLL, async || find(&scene.cluster, at, target)).await.context("nothing to damage")?;
    Ok(())
}

/// An offset that is always within an SST file's data blocks.
const TABLE_CONTENT: u64 = 40;
/// The magic number at the end of a RocksDB table.
const TABLE_END: [u8; 8] = 0x88e2_41b7_85f4_cff7_u64.to_le_bytes();

pub(crate) fn find(cluster: &Cluster, at: usize, target: Target) -> anyhow::Result<PathBuf> {
    let data = cluster.data(at);
    let state = data.join("state").join(fs::read_to_string(data.join("state/current"))?.trim());
    let mut files = match target {
        Target::Log => named(&data.join("raft/log"), |name| name.ends_with(".log"))?,
        Target::Table => named(&state, |name| name.ends_with(".sst"))?,
        Target::Manifest => named(&state, |name| name.starts_with("MANIFEST"))?,
        Target::Current => named(&state, |name| name == "CURRENT")?,
    };
    files.sort();
    if target == Target::Table {
        // Skip SST files that are still being written.
        files.retain(|file| fs::read(file).is_ok_and(|bytes| bytes.ends_with(&TABLE_END)));
        // Skip SST files that RocksDB's manifest does not list yet. After a crash, the member correctly
        // ignores them.
        let written = |file: &PathBuf| fs::metadata(file).and_then(|metadata| metadata.modified()).ok();
        let recorded = named(&state, |name| name.starts_with("MANIFEST"))?.iter().filter_map(written).max();
        files.retain(|file| written(file) <= recorded);
    }
    // The first Raft log segment is full only if a second one exists.
    ensure!(target != Target::Log || files.len() > 1, "no segment is full");
    files.into_iter().next().context("no such file")
}

fn named(directory: &Path, wanted: impl Fn(&str) -> bool) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).with_context(|| directory.display().to_string())?;
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    let fits = |path: &PathBuf| path.file_name().and_then(|name| name.to_str()).is_some_and(&wanted);
    Ok(paths.into_iter().filter(fits).collect())
}

fn hit(path: &Path, target: Target, corruption: Corruption) -> anyhow::Result<()> {
    let middle = fs::metadata(path)?.len() / 2;
    match corruption {
        Corruption::Flip => {
            // Corrupt an SST file near its start, where its data blocks are.
            let place = if target == Target::Table { TABLE_CONTENT } else { middle };
            let file = File::options().read(true).write(true).open(path)?;
            let mut byte = [0];
            file.read_exact_at(&mut byte, place)?;
            file.write_all_at(&[byte[0] ^ 1], place)?;
            Ok(file.sync_all()?)
        }
        Corruption::Truncate => Ok(File::options().write(true).open(path)?.set_len(middle)?),
        Corruption::Remove => Ok(fs::remove_file(path)?),
    }
}

/// Reads old revisions until the member exits. If the data was cached, restarts the member to force disk
/// reads.
async fn found_by_reads(scene: &mut RunState, at: usize, mut table: PathBuf) -> anyhow::Result<()> {
    if !scene.cluster.has_ended(at)? && ends_by_reads(scene, at).await? {
        scene.seen.add("damage found while running", 1);
        return Ok(());
    }
    scene.cluster.kill(at)?;
    if !table.exists() {
        // A compaction replaced the corrupted SST file before it was read, so corrupt another one.
        table = find(&scene.cluster, at, Target::Table)?;
        hit(&table, Target::Table, Corruption::Flip)?;
    }
    scene.cluster.spawn(at)?;
    ensure!(ends_by_reads(scene, at).await?, "the corruption of {} was not detected", table.display());
    scene.seen.add("damage found after a start", 1);
    Ok(())
}

async fn ends_by_reads(scene: &mut RunState, at: usize) -> anyhow::Result<bool> {
    let begin = Instant::now();
    while begin.elapsed() < DAMAGE_READS {
        let newest = scene.cluster.status(at).await.ok().and_then(|status| status.header);
        for revision in 1..=newest.map_or(0, |header| header.revision) {
            if scene.cluster.read(at, true, revision).await.is_err() {
                break;
            }
        }
        if scene.cluster.has_ended(at)? {
            return Ok(true);
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(false)
}

async fn refuses_to_start(scene: &mut RunState, at: usize) -> anyhow::Result<()> {
    scene.cluster.truncate_log(at)?;
    scene.cluster.spawn(at)?;
    scene.cluster.wait_for_exit(at, DAMAGE).await.context("the corrupted member is still running")?;
    let words = scene.cluster.member_log_tail(at);
    // `kontiki store` prefixes its error with the program's name.
    let has_error = words.contains("rror") || words.lines().any(|line| line.starts_with("kontiki: "));
    ensure!(has_error, "the failed start logged no error: {words}");
    Ok(())
}
