//! The backup location, as the servers access it.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Duration;

use kontiki::async_trait;
use tokio::time::sleep;
use volume_backups::{Catalog, Error, Files, Probe, Repositories, SAMPLE_PERIOD_S};

use super::history::Write;
use super::repository::{Damage, Repository, Snapshot};
use super::{Handle, now_ms};
use crate::recovery::limits::{DETECTION_MS, HANG_MS, LOCATION_BYTES, REQUEST_MS};

#[derive(Default)]
pub struct Location {
    /// Whether the location survives the loss of a machine.
    pub is_remote: bool,
    /// How far all wall clocks have been advanced.
    pub skipped_ms: u64,
    /// Since when the servers have been able to check the location.
    pub watched_ms: u64,
    /// The latest outage and its duration.
    pub outage: Option<(Outage, Range<u64>)>,
    pub repositories: BTreeMap<String, Repository>,
    id: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    Refusing,
    Hung,
    /// Only an empty, read-only mount point is left.
    Unmounted,
    /// Other files use all space.
    Full,
    /// The volumes hold more data than fits, so each backup fills the location and fails.
    TooSmall,
    SlowDownloads,
}

impl Location {
    pub fn new(is_remote: bool) -> Self {
        Self { is_remote, ..Self::default() }
    }

    pub fn wall_ms(&self) -> u64 {
        now_ms() + self.skipped_ms
    }

    pub fn is(&self, outage: Outage) -> bool {
        self.outage.as_ref().is_some_and(|(current, time)| *current == outage && time.contains(&now_ms()))
    }

    pub fn available_bytes(&self) -> u64 {
        let used = self.repositories.values().map(Repository::bytes).sum();
        if self.is(Outage::Full) { 0 } else { LOCATION_BYTES.saturating_sub(used) }
    }

    /// The data of the backups that no fault has touched.
    pub fn intact_backups(&self, volume: &str) -> impl Iterator<Item = Write> {
        let intact =
            self.backups(volume).filter(|(backup, is_readable)| *is_readable && backup.damage.is_none());
        intact.map(|(backup, _)| backup.content[0])
    }

    /// The backups that may be reported as restorable: those that are, and those that were until recently.
    pub fn credible_backups(&self, volume: &str) -> impl Iterator<Item = &Snapshot> {
        let is_absent =
            [Outage::Refusing, Outage::Hung, Outage::Unmounted].into_iter().any(|one| self.is(one));
        let is_long = |(_, time): &(_, Range<u64>)| time.start + DETECTION_MS + HANG_MS < now_ms();
        let is_usable = self.is_remote && !(is_absent && self.outage.as_ref().is_some_and(is_long));
        let is_recent = move |damage: Damage| {
            damage.visible_ms.max(self.watched_ms + self.skipped_ms) + DETECTION_MS > self.wall_ms()
        };
        self.backups(volume)
            .filter(move |(backup, is_readable)| {
                is_usable && (*is_readable || backup.damage.is_some_and(is_recent))
            })
            .map(|(backup, _)| backup)
    }

    pub fn damage(&mut self, volume: &str, path: &str, is_corruption: bool) {
        // Only reading the data reveals corruption.
        let visible_ms =
            self.wall_ms() + if is_corruption { SAMPLE_PERIOD_S.unsigned_abs() * 1000 } else { 0 };
        self.repositories.entry(volume.to_owned()).or_default().damage(
            path,
            is_corruption,
            Damage { visible_ms },
        );
    }

    /// The consistent snapshots that were reported as backups, and whether each can be restored.
    fn backups(&self, volume: &str) -> impl Iterator<Item = (&Snapshot, bool)> {
        self.repositories.get(volume).into_iter().flat_map(|repository| {
            let all = repository.snapshots.values();
            all.filter(|one| one.is_backup && one.content[0] == one.content[1])
                .map(|one| (one, repository.is_readable(one)))
        })
    }
}

impl Handle {
    /// Waits for a message to or from the location.
    pub(super) async fn delay(&self, ms: Range<u64>) -> io::Result<()> {
        let is_hung = self.lock().location.is(Outage::Hung);
        sleep(Duration::from_millis(if is_hung { HANG_MS } else { rand::random_range(ms) })).await;
        let has_failed = is_hung || self.lock().location.is(Outage::Refusing);
        if has_failed { Err(io::ErrorKind::HostUnreachable.into()) } else { Ok(()) }
    }

    /// Simulates a request, which may fail before or after it takes effect.
    async fn request<T>(&self, apply: impl FnOnce(&mut Location) -> Option<T>) -> Result<T, Error> {
        self.delay(REQUEST_MS).await.map_err(|error| Error::Location(error.into()))?;
        let response = apply(&mut self.lock().location);
        self.delay(REQUEST_MS).await.map_err(|error| Error::Location(error.into()))?;
        response.ok_or_else(|| Error::Location("the request failed".into()))
    }

    async fn read<T: Default>(&self, read: impl FnOnce(&Location) -> Option<T>) -> Result<T, Error> {
        self.request(|location| {
            Some(read(location).filter(|_| !location.is(Outage::Unmounted)).unwrap_or_default())
        })
        .await
    }

    async fn open<T>(&self, volume: &str, apply: impl FnOnce(&mut Repository) -> T) -> Result<T, Error> {
        self.request(|location| {
            let is_mounted = !location.is(Outage::Unmounted);
            is_mounted.then(|| apply(location.repositories.entry(volume.to_owned()).or_default()))
        })
        .await
    }
}

#[async_trait]
impl Repositories for Handle {
    fn url(&self) -> &'static str {
        "/mnt/backups"
    }

    async fn id(&self) -> Result<Option<String>, Error> {
        self.read(|location| Some(location.id.clone())).await
    }

    async fn create_id(&self) -> Result<String, Error> {
        let id = format!("{:016x}", rand::random::<u64>());
        self.request(|location| (!location.is(Outage::Unmounted)).then(|| location.id.insert(id).clone()))
            .await
    }

    async fn probe(&self) -> Result<Probe, Error> {
        self.read(|it| {
            Some(Probe {
                is_remote: it.is_remote,
                is_shared: false,
                available_bytes: Some(it.available_bytes()),
                write_error: None,
            })
        })
        .await
    }

    async fn volumes(&self) -> Result<Vec<String>, Error> {
        self.read(|location| Some(location.repositories.keys().cloned().collect())).await
    }

    async fn catalog(&self, volume: &str) -> Result<Option<Catalog>, Error> {
        self.read(|location| Some(location.repositories.get(volume)?.catalog.clone())).await
    }

    async fn set_catalog(&self, volume: &str, catalog: &Catalog) -> Result<(), Error> {
        if self.lock().location.is(Outage::Full) {
            return self.request(|_| None).await;
        }
        self.open(volume, |repository| {
            for (id, snapshot) in &mut repository.snapshots {
                snapshot.is_backup |= catalog.backups.iter().any(|backup| backup.snapshot == *id);
            }
            repository.catalog = Some(catalog.clone());
        })
        .await
    }

    async fn files(&self, volume: &str) -> Result<Files, Error> {
        self.read(|location| location.repositories.get(volume).map(Repository::files)).await
    }

    async fn is_corrupt(&self, volume: &str, file: &str) -> Result<bool, Error> {
        self.read(|location| Some(location.repositories.get(volume)?.packs.get(file)?.corruption.is_some()))
            .await
    }

    async fn quarantine(&self, volume: &str, file: &str) -> Result<(), Error> {
        self.lock().coverage.hit("corrupt packs found");
        self.open(volume, |repository| repository.remove(file)).await
    }

    async fn forget(&self, volume: &str, snapshot: &str) -> Result<(), Error> {
        self.open(volume, |repository| repository.remove(&format!("snapshots/{snapshot}"))).await
    }

    async fn unlock(&self, volume: &str) -> Result<(), Error> {
        self.open(volume, |_| ()).await
    }

    async fn check(&self, volume: &str) -> Result<bool, Error> {
        self.read(|location| location.repositories.get(volume).map(Repository::check)).await
    }

    async fn repair_index(&self, volume: &str) -> Result<(), Error> {
        self.lock().coverage.hit("indexes repaired");
        self.open(volume, Repository::repair_index).await
    }

    async fn is_indexed(&self, volume: &str, snapshot: &str) -> Result<bool, Error> {
        self.open(volume, |repository| {
            repository.find(snapshot).is_some_and(|one| repository.is_indexed(one))
        })
        .await
    }

    async fn prune(&self, volume: &str) -> Result<(), Error> {
        self.lock().coverage.hit("repositories pruned");
        self.open(volume, Repository::prune).await?.ok_or_else(|| Error::Location("data is missing".into()))
    }
}
