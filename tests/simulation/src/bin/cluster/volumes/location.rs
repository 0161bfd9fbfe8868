//! A backup location in memory, which replaces restic and S3. Transfers copy one file at a time, so they can
//! be torn or interrupted.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use std::{fs, io};

use kontiki::async_trait;
use kontiki::client::volume_backups::Catalog;
use kontiki::client::volume_tasks::Mode;
use kontiki::operations::volumes::{Error, Repositories};
use node_agent::backup::{self, Engine, Transfer};
use parking_lot::Mutex;

use super::database::{Content, FILES, epoch_of, read};

/// The duration of a request.
const REQUEST_MS: Range<u64> = 1..40;
/// The delay between copying the simulated database's two files in a transfer. The database often writes
/// during this delay.
const TRANSFER_MS: Range<u64> = 50..900;

/// The backup repository for the simulation's only volume.
#[derive(Default)]
pub struct Location(pub Mutex<Repository>);

#[derive(Default)]
pub struct Repository {
    pub is_down: bool,
    /// The origin of each staged copy of the volume, keyed by the epoch that identifies the copy.
    pub origins: BTreeMap<u64, Origin>,
    catalog: Option<Catalog>,
    snapshots: BTreeMap<String, Snapshot>,
}

/// How a new copy of the volume was created, which determines the data that it must have.
#[derive(Clone, Debug)]
pub enum Origin {
    /// The new copy must contain all writes to the source copy with this epoch.
    Move(u64),
    /// The new copy must match this content from the newest backup.
    Restore(Content),
}

#[derive(Clone)]
struct Snapshot {
    mode: Mode,
    epoch: u64,
    content: Content,
}

impl Location {
    /// Simulates a request, which may fail before or after it takes effect.
    async fn request<T>(&self, apply: impl FnOnce(&mut Repository) -> T) -> io::Result<T> {
        self.delay(REQUEST_MS).await?;
        let response = apply(&mut self.0.lock());
        self.delay(REQUEST_MS).await?;
        Ok(response)
    }

    async fn delay(&self, ms: Range<u64>) -> io::Result<()> {
        tokio::time::sleep(Duration::from_millis(rand::random_range(ms))).await;
        if self.0.lock().is_down { Err(io::ErrorKind::HostUnreachable.into()) } else { Ok(()) }
    }

    async fn upload(&self, transfer: &Transfer, mode: Mode) -> io::Result<String> {
        // Usually report a large size, because only large volumes are moved with a delta transfer.
        transfer.report(0, if rand::random_bool(0.7) { 1 << 30 } else { 0 });
        let (epoch, mut content) = (epoch_of(&transfer.path)?, read(&transfer.path));
        self.delay(TRANSFER_MS).await?;
        if mode != Mode::Consistent {
            content[1] = read(&transfer.path)[1];
        }
        let (id, snapshot) = (format!("{:016x}", rand::random::<u64>()), Snapshot { mode, epoch, content });
        self.request(|repository| repository.snapshots.insert(id.clone(), snapshot)).await?;
        Ok(id)
    }

    async fn download(&self, transfer: &Transfer, id: &str) -> io::Result<()> {
        let epoch: Option<u64> =
            transfer.path.to_string_lossy().rsplit('-').next().and_then(|text| text.parse().ok());
        let epoch = epoch.expect("the name of a staged copy ends with its epoch");
        let content = self.request(|repository| repository.stage(epoch, id)).await?;
        let [first, second] = content.ok_or(io::ErrorKind::NotFound)?;
        fs::write(transfer.path.join(FILES[0]), first.to_string())?;
        self.delay(TRANSFER_MS).await?;
        fs::write(transfer.path.join(FILES[1]), second.to_string())
    }
}

impl Repository {
    /// Whether every backup in the catalog exists and is consistent.
    pub fn is_intact(&self) -> bool {
        self.catalog.iter().flat_map(|catalog| &catalog.backups).all(|backup| {
            self.snapshots.get(&backup.snapshot).is_some_and(|found| found.content[0] == found.content[1])
        })
    }

    fn stage(&mut self, epoch: u64, id: &str) -> Option<Content> {
        let snapshot = self.snapshots.get(id)?;
        let newest = self.snapshots.get(&self.catalog.as_ref()?.backups.last()?.snapshot)?;
        // Only a volume move starts from a snapshot taken in `Live` mode. Any other snapshot indicates a
        // restore.
        let origin = if snapshot.mode == Mode::Live {
            Origin::Move(snapshot.epoch)
        } else {
            Origin::Restore(newest.content)
        };
        self.origins.entry(epoch).or_insert(origin);
        Some(snapshot.content)
    }
}

#[async_trait]
impl Engine for Location {
    async fn back_up(&self, transfer: &Transfer, mode: Mode) -> Result<String, backup::Error> {
        self.upload(transfer, mode).await.map_err(|error| backup::Error::Repository(error.into()))
    }

    async fn send_delta(&self, transfer: &Transfer, _: &str) -> Result<String, backup::Error> {
        self.back_up(transfer, Mode::Final).await
    }

    async fn apply_delta(&self, transfer: &Transfer, snapshot: &str) -> Result<(), backup::Error> {
        if rand::random_bool(0.3) {
            return Err(backup::Error::NoBaseline);
        }
        self.restore(transfer, snapshot).await
    }

    async fn restore(&self, transfer: &Transfer, snapshot: &str) -> Result<(), backup::Error> {
        self.download(transfer, snapshot).await.map_err(|error| backup::Error::Repository(error.into()))
    }
}

#[async_trait]
impl Repositories for Location {
    async fn catalog(&self, _: &str) -> Result<Option<Catalog>, Error> {
        self.request(|repository| repository.catalog.clone()).await.map_err(failed)
    }

    async fn set_catalog(&self, _: &str, catalog: &Catalog) -> Result<(), Error> {
        self.request(|repository| repository.catalog = Some(catalog.clone())).await.map_err(failed)
    }

    async fn snapshots(&self, _: &str) -> Result<Vec<String>, Error> {
        self.request(|repository| repository.snapshots.keys().cloned().collect::<Vec<_>>())
            .await
            .map_err(failed)
    }

    async fn forget(&self, _: &str, snapshot: &str) -> Result<(), Error> {
        self.request(|repository| repository.snapshots.retain(|id, _| id != snapshot)).await.map_err(failed)
    }

    async fn unlock(&self, _: &str) -> Result<(), Error> {
        self.delay(REQUEST_MS).await.map_err(failed)
    }

    async fn prune(&self, _: &str) -> Result<(), Error> {
        self.delay(TRANSFER_MS).await.map_err(failed)
    }
}

fn failed(error: io::Error) -> Error {
    Error::Location(error.into())
}
