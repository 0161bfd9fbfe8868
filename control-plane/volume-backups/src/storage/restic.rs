//! Implements [`Repositories`] with files and with restic 0.14 or later. Decisions use only restic's exit code
//! and JSON output.

use std::{
    io::{self, Write as _},
    process::Stdio,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use client::error::chain;
use operations::backup::{ID, Key, hex};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::{NODE_LOCKS, Storage, hash};
use crate::{Catalog, Error, Files, Probe, Repositories};

/// The maximum age of a restic repository lock that is still in use. restic renews its lock every five
/// minutes, so an older lock belongs to a dead process.
const LOCK_SECONDS_MAX: i64 = 15 * 60;
/// Timeout for one command, during which the volume's backups are blocked.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// How much of restic's output is kept.
const OUTPUT_BYTES_MAX: u64 = 900;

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
        Ok(Probe {
            is_remote: self.is_remote().await?,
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
        let _turn = self.prunes.acquire().await;
        // Repacking writes before it deletes, so it must fit into the space that is left.
        let limit = self.available_bytes().await?.map(|bytes| format!("--max-repack-size={}", bytes / 2));
        let arguments: Vec<&str> = ["prune"].into_iter().chain(limit.as_deref()).collect();
        self.run(volume, &arguments).await.map(drop)
    }
}

impl Storage {
    /// Returns a repository's master key as JSON.
    pub(super) async fn master_key(&self, volume: &str) -> Result<Vec<u8>, Error> {
        let key = self.key(volume).await?;
        let _turn = self.key_reads.acquire().await;
        self.execute(volume, &key, &["cat", "masterkey", "--no-lock"], "").await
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
        let _process = self.processes.acquire().await;
        self.execute(volume, key, arguments, input).await
    }

    async fn execute(
        &self,
        volume: &str,
        key: &Key,
        arguments: &[&str],
        input: &str,
    ) -> Result<Vec<u8>, Error> {
        let mut command = self.restic(volume, key).await?;
        command.args(arguments).env("GOMAXPROCS", "1").stdout(Stdio::piped()).stderr(Stdio::piped());
        let run = async {
            let (stdin, mut writer) = io::pipe()?;
            writer.write_all(input.as_bytes())?;
            drop(writer);
            let mut child = command.stdin(stdin).spawn()?;
            tokio::try_join!(head(child.stdout.take()), head(child.stderr.take()), child.wait())
        };
        let result = tokio::time::timeout(TIMEOUT, run).await.map_err(io::Error::from).flatten();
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

async fn head(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(OUTPUT_BYTES_MAX).read_to_end(&mut head).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    Ok(head)
}
