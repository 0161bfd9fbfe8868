//! Implements [`Repositories`] with files and with restic 0.14 or later. Decisions use only restic's exit code
//! and machine-readable output.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    io::{self, Write as _},
    process::Stdio,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use client::error::chain;
use operations::backup::{ID, Key, hex};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader},
    process::ChildStdout,
};

use super::{NODE_LOCKS, Storage, hash, process};
use crate::{Catalog, Error, Files, Probe, Repositories};

/// The maximum age of a restic repository lock that is still in use. restic renews its lock every five
/// minutes, so an older lock belongs to a dead process.
const LOCK_SECONDS_MAX: i64 = 15 * 60;
/// Timeout for one command, during which the volume's backups are blocked.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// How much of restic's output is kept.
const OUTPUT_BYTES_MAX: u64 = 900;
/// How much data a full read must cover per [`TIMEOUT`]: about 10 MB per second.
const READ_BYTES_MIN: u64 = 32 << 30;
/// The number of blobs that are searched for duplicates, each in about 15 bytes of memory. A larger repository
/// is assumed to have some.
const BLOBS_MAX: usize = 20_000_000;

#[async_trait]
impl Repositories for Storage {
    fn url(&self) -> &str {
        if self.server.has_location { &self.options.location } else { "" }
    }

    async fn id(&self) -> Result<Option<String>, Error> {
        let id = self.read(ID).await?.map(|id| format!("{:.64}", String::from_utf8_lossy(&id).trim()));
        Ok(id.filter(|id| !id.is_empty()))
    }

    async fn create_id(&self) -> Result<String, Error> {
        let id = hex(&rand::random::<[u8; 16]>());
        self.write(ID, format!("{id}\n").into()).await?;
        Ok(id)
    }

    async fn probe(&self) -> Result<Probe, Error> {
        self.check_mounted().await?;
        let is_shared = self.is_shared().await?;
        Ok(Probe {
            is_remote: is_shared || self.is_remote().await?,
            is_shared,
            available_bytes: self.available_bytes().await?,
            write_error: self.announce().await.err().map(|error| chain(&error)),
        })
    }

    async fn volumes(&self) -> Result<Vec<String>, Error> {
        self.directories().await
    }

    async fn catalog(&self, volume: &str) -> Result<Option<Catalog>, Error> {
        let Some((catalog, key)) = self.read_catalog(volume).await? else { return Ok(None) };
        if let Err(error) = self.rekey(volume, &catalog, &key).await {
            tracing::warn!(volume, error = chain(&error), "a repository still uses an earlier backup key");
        }
        Ok(Some(catalog))
    }

    async fn set_catalog(&self, volume: &str, catalog: &Catalog) -> Result<(), Error> {
        self.write_catalog(volume, catalog, &self.key(volume).await?).await
    }

    async fn files(&self, volume: &str) -> Result<Files, Error> {
        let mut entries = self.list(volume).await?;
        entries.retain(|entry| {
            matches!(entry.path.split('/').next(), Some("config" | "keys" | "index" | "data" | "snapshots"))
        });
        Ok(entries.into_iter().map(|entry| (entry.path, entry.size)).collect())
    }

    async fn is_corrupt(&self, volume: &str, file: &str) -> Result<bool, Error> {
        let Some(content) = self.read(&format!("{volume}/{file}")).await? else { return Ok(false) };
        Ok(!file.ends_with(&hash(content).await?))
    }

    async fn quarantine(&self, volume: &str, file: &str) -> Result<(), Error> {
        let Some(content) = self.read(&format!("{volume}/{file}")).await? else { return Ok(()) };
        self.write(&format!("{volume}/corrupt/{file}"), content).await?;
        self.delete(&format!("{volume}/{file}")).await
    }

    async fn forget(&self, volume: &str, snapshot: &str) -> Result<(), Error> {
        self.delete(&format!("{volume}/snapshots/{snapshot}")).await
    }

    async fn unlock(&self, volume: &str) -> Result<(), Error> {
        for marker in self.list(&format!("{volume}/{NODE_LOCKS}")).await? {
            self.delete_lock(volume, &marker.name).await?;
        }
        for lock in self.list(&format!("{volume}/locks")).await? {
            // Lock timestamps come from the backup location's clock, which may differ from this server's.
            let clock = format!("{volume}/clock");
            self.write(&clock, Bytes::new()).await?;
            if self.stat(&clock).await?.is_some_and(|(_, now)| now - lock.modified_s > LOCK_SECONDS_MAX) {
                self.delete_lock(volume, &lock.name).await?;
            }
        }
        Ok(())
    }

    async fn check(&self, volume: &str) -> Result<bool, Error> {
        // Without a temporary cache, restic would send one S3 request for each directory.
        let cache = format!("--no-cache={}", self.bucket().is_none());
        Ok(if_successful(self.run(volume, &["check", "--no-lock", &cache]).await)?.is_some())
    }

    async fn repair_index(&self, volume: &str) -> Result<(), Error> {
        self.run(volume, &["rebuild-index"]).await.map(drop)
    }

    async fn is_indexed(&self, volume: &str, snapshot: &str) -> Result<bool, Error> {
        // restic has one exit code for missing data and for I/O errors. The data counts as missing only if the
        // command fails twice, and the index can be read after each failure.
        for _ in 0..2 {
            let stats =
                self.run(volume, &["stats", "--no-lock", "--json", "--mode=raw-data", snapshot]).await;
            // restic skips a snapshot that it cannot load, and then counts no blobs.
            if let Some(stats) = if_successful(stats)?
                && api::json::from_slice::<Value>(&stats).map_err(|why| Error::Restic(why.into()))?
                    ["total_blob_count"].as_u64() > Some(0)
            {
                return Ok(true);
            }
            self.run(volume, &["list", "blobs", "--no-lock"]).await?;
        }
        Ok(false)
    }

    async fn prune(&self, volume: &str) -> Result<(), Error> {
        let turn = self.prunes.acquire().await;
        let (key, list) = (self.key(volume).await?, ["list", "blobs", "--no-lock"]);
        if !self.execute(volume, &key, &list, "", TIMEOUT, has_repeated_line).await? {
            return self.run_prune(volume, &[], TIMEOUT).await;
        }
        drop(turn);
        self.prune_duplicates(volume).await
    }
}

impl Storage {
    /// Prunes a repository in which a blob has several copies, and fails unless they are all intact.
    ///
    /// A prune keeps any one copy of a blob without reading it, so a false copy from a compromised node could
    /// replace the data of an earlier backup. Otherwise, only interrupted prunes and repairs leave duplicates,
    /// so the full read is rare.
    async fn prune_duplicates(&self, volume: &str) -> Result<(), Error> {
        let _turn = self.long_prunes.acquire().await;
        let bytes: u64 = self.files(volume).await?.values().sum();
        let timeout = TIMEOUT.saturating_mul(u32::try_from(1 + bytes / READ_BYTES_MIN).unwrap_or(u32::MAX));
        let (key, check) = (self.key(volume).await?, ["check", "--no-lock", "--read-data"]);
        let read = self.execute(volume, &key, &check, "", timeout, head).await;
        read.map_err(|error| Error::UnverifiedDuplicates(error.into()))?;
        // Duplicates that remained would make the next prune read all data again. Removing them can rewrite
        // most of the repository.
        self.run_prune(volume, &["--max-unused=0"], timeout).await
    }

    async fn run_prune(&self, volume: &str, flags: &[&str], timeout: Duration) -> Result<(), Error> {
        // Repacking writes before it deletes, so it must fit into the space that is left.
        let limit = self.available_bytes().await?.map(|bytes| format!("--max-repack-size={}", bytes / 2));
        let mut arguments = vec!["prune"];
        arguments.extend_from_slice(flags);
        arguments.extend(limit.as_deref());
        self.execute(volume, &self.key(volume).await?, &arguments, "", timeout, head).await.map(drop)
    }

    async fn run(&self, volume: &str, arguments: &[&str]) -> Result<Vec<u8>, Error> {
        self.run_with(volume, &self.key(volume).await?, arguments, "").await
    }

    /// Runs restic with a short `input`, and returns the start of its output.
    pub(super) async fn run_with(
        &self,
        volume: &str,
        key: &Key,
        arguments: &[&str],
        input: &str,
    ) -> Result<Vec<u8>, Error> {
        self.execute(volume, key, arguments, input, TIMEOUT, head).await
    }

    /// Runs restic, and passes its output to `read`, which must consume all of it.
    async fn execute<T, F: Future<Output = io::Result<T>>>(
        &self,
        volume: &str,
        key: &Key,
        arguments: &[&str],
        input: &str,
        timeout: Duration,
        read: fn(ChildStdout) -> F,
    ) -> Result<T, Error> {
        let _process = self.processes.acquire().await;
        let mut command = self.restic(volume, key).await?;
        command.args(arguments).env("GOMAXPROCS", "1").stdout(Stdio::piped()).stderr(Stdio::piped());
        let run = async {
            let (stdin, mut writer) = io::pipe()?;
            writer.write_all(input.as_bytes())?;
            drop(writer);
            command.stdin(stdin);
            let mut process = process::spawn(command).await?;
            let child = &mut process.child;
            let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
            tokio::try_join!(read(stdout), head(stderr), child.wait())
        };
        let result = tokio::time::timeout(timeout, run).await.map_err(io::Error::from).flatten();
        let (output, message, status) = result.map_err(Error::Restic)?;
        let message = String::from_utf8_lossy(&message);
        let message =
            Vec::from_iter(message.trim().lines().filter(|line| !line.contains("is deprecated"))).join("\n");
        if status.success() { Ok(output) } else { Err(Error::ResticFailed(status, message)) }
    }
}

/// Maps restic's general failure to `None`. Signals and the other exit codes remain errors.
fn if_successful(result: Result<Vec<u8>, Error>) -> Result<Option<Vec<u8>>, Error> {
    match result {
        Err(Error::ResticFailed(status, _)) if status.code() == Some(1) => Ok(None),
        result => result.map(Some),
    }
}

async fn head(mut pipe: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    (&mut pipe).take(OUTPUT_BYTES_MAX).read_to_end(&mut head).await?;
    tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    Ok(head)
}

/// Returns false only if all lines are different.
async fn has_repeated_line(pipe: ChildStdout) -> io::Result<bool> {
    let (mut lines, mut hashes, mut is_found) = (BufReader::new(pipe).lines(), BTreeSet::new(), false);
    while let Some(line) = lines.next_line().await? {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(line);
        is_found = is_found || hashes.len() >= BLOBS_MAX || !hashes.insert(hash);
    }
    Ok(is_found)
}
