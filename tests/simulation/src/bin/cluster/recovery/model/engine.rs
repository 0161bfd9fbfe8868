//! Replaces restic and the freezer on a node. A transfer copies one file at a time, so it can be torn or
//! interrupted.

use std::ops::Range;
use std::sync::Arc;
use std::{fs, io};

use kontiki::async_trait;
use kontiki::client::volume_tasks::Mode;
use kontiki::simulation::engine::{network, server};
use node_agent::backup::{Engine, Error, Transfer};

use super::history::Write;
use super::repository::{Pack, Repository, Snapshot};
use super::{FILES, Handle, Outage, now_ms, read};
use crate::recovery::limits::{LOCATION_BYTES, PACK_BYTES, REQUEST_MS, SLOW_TRANSFER_MS, TRANSFER_MS};

struct Restic {
    model: Handle,
    node: usize,
}

/// Thaws the pods of a volume when it is dropped.
struct Freeze<'a>(&'a Restic, &'a str);

impl Handle {
    pub fn engine(&self, node: usize) -> Arc<dyn Engine> {
        Arc::new(Restic { model: self.clone(), node })
    }
}

#[async_trait]
impl Engine for Restic {
    async fn back_up(&self, transfer: &Transfer, mode: Mode) -> Result<String, Error> {
        self.upload(transfer, mode).await.map_err(|error| Error::Repository(error.into()))
    }

    async fn restore(&self, transfer: &Transfer, snapshot: &str) -> Result<(), Error> {
        self.download(transfer, snapshot).await.map_err(|error| Error::Repository(error.into()))
    }

    async fn send_delta(&self, transfer: &Transfer, _: &str) -> Result<String, Error> {
        self.back_up(transfer, Mode::Final).await
    }

    async fn apply_delta(&self, transfer: &Transfer, snapshot: &str) -> Result<(), Error> {
        if rand::random_ratio(1, 4) {
            return Err(Error::NoBaseline);
        }
        self.restore(transfer, snapshot).await
    }

    fn bytes_available(&self, _: &Transfer) -> u64 {
        LOCATION_BYTES
    }
}

impl Restic {
    async fn upload(&self, transfer: &Transfer, mode: Mode) -> io::Result<String> {
        let volume = &transfer.repository;
        // Only a large volume's move ends with a delta.
        transfer.report(0, if mode == Mode::Live && rand::random() { 1 << 30 } else { PACK_BYTES });
        self.request(volume, |repository| repository.is_initialized = true).await?;
        let freeze = (mode == Mode::Consistent).then(|| Freeze::new(self, volume));
        let (taken_ms, mut content) = (self.model.lock().location.wall_ms(), read(&transfer.path));
        self.delay(TRANSFER_MS).await?;
        if freeze.is_none() {
            content[1] = read(&transfer.path)[1];
        }
        drop(freeze);
        let (mut snapshot, mut uploaded) =
            (Snapshot { content, taken_ms, ..Snapshot::default() }, Vec::new());
        for data in snapshot.data() {
            let is_known = self.request(volume, |repository| repository.knows(data)).await?;
            if !is_known && uploaded.iter().all(|(_, other)| *other != data) {
                uploaded.push((self.add_pack(volume, data)?, data));
            }
        }
        let id = random_id();
        self.request(volume, |repository| {
            repository.index.extend(uploaded);
            // A backup does not read the packs that it reuses, so it cannot notice that one is corrupt.
            let mut packs = repository.packs.values().filter(|pack| snapshot.data().contains(&pack.data));
            snapshot.damage = packs.find_map(|pack| pack.corruption);
            repository.snapshots.insert(id.clone(), snapshot);
        })
        .await?;
        Ok(id)
    }

    /// Uploads a pack within the limits that the repository endpoint enforces, and returns its path.
    fn add_pack(&self, volume: &str, data: Write) -> io::Result<String> {
        let location = &mut self.model.lock().location;
        let (available, is_too_large) = (location.available_bytes(), location.is(Outage::TooSmall));
        let repository = location.repositories.entry(volume.to_owned()).or_default();
        let catalog = repository.catalog.clone().unwrap_or_default();
        let quota = catalog.bytes_max.unwrap_or(u64::MAX).saturating_sub(repository.bytes());
        let (room, path) =
            (quota.min(available.saturating_sub(catalog.reserve_bytes)), format!("data/{}", random_id()));
        if is_too_large {
            repository
                .packs
                .insert(path.clone(), Pack { data: rand::random(), bytes: room, corruption: None });
        }
        if is_too_large || room < PACK_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }
        repository.packs.insert(path.clone(), Pack { data, bytes: PACK_BYTES, corruption: None });
        Ok(path)
    }

    async fn download(&self, transfer: &Transfer, id: &str) -> io::Result<()> {
        let volume = &transfer.repository;
        let content =
            |it: &mut Repository| it.find(id).filter(|one| it.is_readable(one)).map(|one| one.content);
        let [first, _] = self.request(volume, content).await?.ok_or(io::ErrorKind::InvalidData)?;
        fs::write(transfer.path.join(FILES[0]), first.to_string())?;
        let is_slow = self.model.lock().location.is(Outage::SlowDownloads);
        self.delay(if is_slow { SLOW_TRANSFER_MS } else { TRANSFER_MS }).await?;
        let [_, second] = self.request(volume, content).await?.ok_or(io::ErrorKind::InvalidData)?;
        // The cluster can still choose another copy now, which may no longer be so when a pod reads this one.
        let mut model = self.model.lock();
        let better = model.better_copy(volume, second, now_ms());
        if let Some(history) = model.volumes.get_mut(volume)
            && history.downloads.get(&second).is_none_or(Option::is_some)
        {
            history.downloads.insert(second, better);
        }
        fs::write(transfer.path.join(FILES[1]), second.to_string())
    }

    async fn request<T>(&self, volume: &str, apply: impl FnOnce(&mut Repository) -> T) -> io::Result<T> {
        self.delay(REQUEST_MS).await?;
        Ok(apply(self.model.lock().location.repositories.entry(volume.to_owned()).or_default()))
    }

    /// Nodes reach the location through the servers.
    async fn delay(&self, ms: Range<u64>) -> io::Result<()> {
        self.model.delay(ms).await?;
        let is_mounted = !self.model.lock().location.is(Outage::Unmounted);
        if is_mounted && network::round_trip(server::address(0)) {
            Ok(())
        } else {
            Err(io::ErrorKind::NotConnected.into())
        }
    }
}

impl<'a> Freeze<'a> {
    fn new(restic: &'a Restic, volume: &'a str) -> Self {
        restic.model.lock().frozen.insert((restic.node, volume.to_owned()));
        Self(restic, volume)
    }
}

impl Drop for Freeze<'_> {
    fn drop(&mut self) {
        self.0.model.lock().frozen.remove(&(self.0.node, self.1.to_owned()));
    }
}

fn random_id() -> String {
    format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
}
