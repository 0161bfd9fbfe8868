//! The controller's view of the backup location (invariant D5). Only this module uses [`Repositories`].
//!
//! 1. A catalog is read or written only if the location has the identity that the BackupLocation records.
//! 2. A backup enters the catalog only after a check found all of its data.
//! 3. A backup is not reported as restorable while a file that the last check saw is missing.
//! 4. An error never marks a backup as damaged, and the mark is removed if the data returns.

mod cleanup;
mod integrity;
mod monitor;
pub(super) mod plan;
mod rebuild;
mod status;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use api::{identity::SERVER_LEASE, protected::SERVERS};
use client::{clock, refs, volume_tasks};
use futures::{FutureExt as _, future::BoxFuture};
use k8s_openapi::api::{coordination::v1::Lease, core::v1::PersistentVolume};
use parking_lot::Mutex;
use tokio::{sync::Mutex as AsyncMutex, time::timeout};

pub(super) use self::monitor::start;
pub use self::monitor::{CHECK_PERIOD, SAMPLE_PERIOD_S};
use super::{
    Backup, Catalog, Error, Files, Repositories,
    controller::Shared,
    objects,
    resources::{OperationType, Trigger, VolumeOperation},
};

/// How long a caller waits for a job before it has to ask again.
const JOB_WAIT: Duration = Duration::from_secs(3);
/// VolumeSnapshots are refused once a catalog has this many backups.
const BACKUPS_MAX: usize = 1000;

/// The state of the backup location during one leadership term.
pub(super) struct Location {
    repositories: Arc<dyn Repositories>,
    known: Mutex<BTreeMap<String, Arc<Repository>>>,
    /// Serializes the updates of the BackupLocation.
    reporting: AsyncMutex<()>,
}

/// The repository of one volume.
#[derive(Default)]
struct Repository {
    volume: String,
    /// Held while files are checked, repaired or deleted.
    working: AsyncMutex<()>,
    /// Held while the catalog is read, changed and mirrored.
    editing: AsyncMutex<()>,
    /// Held during background maintenance, and during the delay after its failure.
    maintaining: Arc<AsyncMutex<()>>,
    state: Mutex<State>,
    preparation: Job<()>,
    recording: Job<Backup>,
    full_check: Job<()>,
}

#[derive(Default)]
struct State {
    /// The catalog as it was last read or written.
    catalog: Catalog,
    /// The latest listing.
    files: Option<Files>,
    /// The files that the catalog's damage marks are based on.
    checked: Option<Files>,
    /// The files that could not be read or quarantined. No check passes until they can.
    unread: Files,
    /// Why the last check did not finish.
    failure: Option<String>,
    /// Whether the next sample includes all files.
    is_suspect: bool,
    sampled_s: i64,
    /// When a cleanup was last attempted in the background.
    cleaned_s: i64,
}

/// Work that outlasts a reconciliation, identified by a key. The result is locked while the work runs.
#[derive(Default)]
struct Job<T>(Mutex<Option<(String, Outcome<T>)>>);

type Outcome<T> = Arc<AsyncMutex<Option<Result<T, Error>>>>;

/// Reads a volume's catalog, which is empty if the volume has no repository.
pub(super) async fn catalog(shared: &Shared, volume: &str) -> Result<Catalog, Error> {
    update(shared, volume, |_| {}).await
}

/// Changes a volume's catalog and its VolumeBackups, and returns the new catalog.
pub(super) async fn update(
    shared: &Shared,
    volume: &str,
    change: impl FnOnce(&mut Catalog) + Send,
) -> Result<Catalog, Error> {
    status::identify(shared).boxed().await?;
    let repository = shared.location.repository(volume);
    let _editing = repository.editing.lock().await;
    let stored = repository.read_catalog(shared).boxed().await?;
    let mut catalog = stored.clone();
    repository.keep_recent_backups(shared, &mut catalog).await?;
    change(&mut catalog);
    if catalog != stored {
        shared.location.repositories.set_catalog(volume, &catalog).await?;
    }
    repository.state.lock().catalog = catalog.clone();
    repository.mirror(shared).boxed().await?;
    Ok(catalog)
}

/// Repairs the repository, expires backups and sets the upload limits for an operation that is being planned.
/// Returns false until that is done.
pub(super) async fn begin_backup(
    shared: &Arc<Shared>,
    volume: &PersistentVolume,
    operation: &VolumeOperation,
) -> Result<bool, Error> {
    let repository = shared.location.repository(refs::name(volume));
    let key = format!("{}/{}", refs::uid(operation), operation.status.attempts);
    let work = repository.clone().prepare(shared.clone(), volume.clone(), operation.clone());
    Ok(repository.preparation.poll(shared, key, work.boxed()).await?.is_some())
}

/// Checks a new snapshot, given a prefix of its ID, and adds it to the catalog. Returns `None` until that is
/// done. After [`Error::Incomplete`], another backup uploads the missing data.
pub(super) async fn record(shared: &Arc<Shared>, volume: &str, new: Backup) -> Result<Option<Backup>, Error> {
    let (repository, key) = (shared.location.repository(volume), new.snapshot.clone());
    repository.recording.poll(shared, key, repository.clone().record(shared.clone(), new).boxed()).await
}

/// Reads all data of a repository and marks the damaged backups. Returns false until that is done.
pub(super) async fn suspect(shared: &Arc<Shared>, volume: &str) -> Result<bool, Error> {
    let repository = shared.location.repository(volume);
    let work = repository.clone().check_fully(shared.clone());
    let is_done = repository.full_check.poll(shared, String::new(), work.boxed()).await?.is_some();
    repository.full_check.0.lock().take_if(|_| is_done);
    Ok(is_done)
}

impl Location {
    pub(super) fn new(repositories: Arc<dyn Repositories>) -> Self {
        Self { repositories, known: Mutex::default(), reporting: AsyncMutex::default() }
    }

    fn repository(&self, volume: &str) -> Arc<Repository> {
        let new = || Arc::new(Repository { volume: volume.to_owned(), ..Repository::default() });
        self.known.lock().entry(volume.to_owned()).or_insert_with(new).clone()
    }

    fn all(&self) -> Vec<Arc<Repository>> {
        self.known.lock().values().cloned().collect()
    }

    /// Returns the size of the repositories of each namespace.
    fn used_bytes(&self) -> BTreeMap<String, u64> {
        let mut used = BTreeMap::new();
        for repository in self.all() {
            let state = repository.state.lock();
            if state.bytes() > 0 {
                *used.entry(state.catalog.namespace().to_owned()).or_default() += state.bytes();
            }
        }
        used
    }
}

impl Repository {
    async fn prepare(
        self: Arc<Self>,
        shared: Arc<Shared>,
        volume: PersistentVolume,
        operation: VolumeOperation,
    ) -> Result<(), Error> {
        let (shared, _working) = (&*shared, self.working.lock().await);
        check_shared(shared, &operation).boxed().await?;
        let stored = update(shared, &self.volume, |catalog| record_placement(catalog, &volume)).await?;
        if stored.epoch > volume_tasks::epoch(&volume) {
            return Err(Error::Superseded(stored.node));
        }
        if operation.spec.trigger != Trigger::Schedule {
            self.read_sample(shared).boxed().await?;
        }
        // Free space first, so that a full location can recover (invariant D4).
        self.make_room(shared, &operation, shared.policy(&volume).retention).boxed().await?;
        if operation.spec.trigger == Trigger::Snapshot
            && self.state.lock().catalog.backups.len() >= BACKUPS_MAX
        {
            return Err(Error::TooManyBackups);
        }
        let (space, bytes) = (space(shared).await?, self.state.lock().bytes());
        let bytes_max = space.room(stored.namespace())?.map(|room| room.saturating_add(bytes));
        self.state.lock().cleaned_s = 0;
        let limit = |catalog: &mut Catalog| {
            (catalog.bytes_max, catalog.reserve_bytes) = (bytes_max, space.reserve_bytes());
            catalog.has_leftovers = true;
        };
        update(shared, &self.volume, limit).await.map(drop)
    }

    async fn make_room(
        &self,
        shared: &Shared,
        operation: &VolumeOperation,
        retention: i64,
    ) -> Result<(), Error> {
        let files = self.list(shared).await?;
        if !plan::is_readable(&files) && plan::snapshots(&files).next().is_some() {
            return Err(Error::Unreadable(self.volume.clone()));
        }
        monitor::discover(shared).boxed().await?;
        let space = space(shared).await?;
        let cleanup = || {
            let catalog = &self.state.lock().catalog;
            plan::cleanup(
                catalog,
                space.room(catalog.namespace()).unwrap_or(Some(0)),
                // Only volumes with data on an available node are scheduled.
                operation.spec.trigger == Trigger::Schedule,
                clock::now().as_second(),
            )
        };
        if cleanup().drops_damaged || self.state.lock().needs_check() {
            self.check(shared, None).boxed().await?;
        }
        self.clean(shared, Some((refs::uid(operation), retention)), cleanup()).boxed().await
    }

    async fn record(self: Arc<Self>, shared: Arc<Shared>, mut new: Backup) -> Result<Backup, Error> {
        let _working = self.working.lock().await;
        status::refresh(&shared).boxed().await?;
        // Older versions of restic report only a prefix of the ID.
        let files = self.list(&shared).await?;
        let found: Vec<&str> = plan::snapshots(&files).filter(|id| id.starts_with(&new.snapshot)).collect();
        match found[..] {
            [id] if !new.snapshot.is_empty() => new.snapshot = id.to_owned(),
            _ => return Err(Error::Incomplete),
        }
        if self.check(&shared, Some(&new.snapshot)).boxed().await?.contains(&new.snapshot) {
            return Err(Error::Incomplete);
        }
        let add = |catalog: &mut Catalog| {
            if catalog.backups.iter().all(|backup| backup.snapshot != new.snapshot) {
                catalog.backups.push(new.clone());
            }
            catalog.has_leftovers = false;
        };
        update(&shared, &self.volume, add).await?;
        status::refresh(&shared).boxed().await?;
        Ok(new)
    }

    /// Adds the backups that a delayed write or a restored file has removed from the end of the catalog. They
    /// would otherwise be deleted as leftovers.
    async fn keep_recent_backups(&self, shared: &Shared, stored: &mut Catalog) -> Result<(), Error> {
        let mut known = self.state.lock().catalog.backups.clone();
        let is_stored =
            |backup: &Backup| stored.backups.iter().any(|other| other.snapshot == backup.snapshot);
        let mut lost = known.split_off(known.iter().rposition(is_stored).map_or(0, |last| last + 1));
        if !lost.is_empty() {
            let files = shared.location.repositories.files(&self.volume).await?;
            lost.retain(|backup| plan::snapshots(&files).any(|id| id == backup.snapshot));
            stored.backups.append(&mut lost);
        }
        Ok(())
    }

    /// Lists the files and remembers them. The caller holds `working`.
    async fn list(&self, shared: &Shared) -> Result<Files, Error> {
        let files = shared.location.repositories.files(&self.volume).await?;
        self.state.lock().files = Some(files.clone());
        Ok(files)
    }
}

impl State {
    fn bytes(&self) -> u64 {
        self.files.iter().flat_map(Files::values).sum()
    }

    /// Returns why the result of the last check no longer holds.
    fn recheck_reason(&self) -> Option<&str> {
        let has_lost_files =
            self.checked.as_ref().zip(self.files.as_ref()).is_some_and(|(checked, files)| {
                checked.iter().any(|(name, bytes)| files.get(name) != Some(bytes))
            });
        self.failure.as_deref().or(has_lost_files.then_some("files are missing from the volume's repository"))
    }

    fn needs_check(&self) -> bool {
        self.checked.is_none()
            || self.recheck_reason().is_some()
            || self.catalog.has_damage() && self.checked != self.files
    }
}

impl<T: Clone + Send + 'static> Job<T> {
    /// Starts `work` unless the job already has this key, and waits briefly for the result. A success is
    /// remembered, and a failure is returned once.
    async fn poll(
        &self,
        shared: &Shared,
        key: String,
        work: BoxFuture<'static, Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        let outcome = {
            let mut current = self.0.lock();
            current.take_if(|(running, _)| *running != key);
            current.get_or_insert_with(|| (key, Outcome::default())).1.clone()
        };
        if let Ok(mut result) = outcome.clone().try_lock_owned()
            && result.is_none()
        {
            shared.context.spawn(async move { *result = Some(work.await) });
        }
        let Ok(mut result) = timeout(JOB_WAIT, outcome.lock()).await else { return Ok(None) };
        let value = result.take().transpose()?;
        *result = value.clone().map(Ok);
        Ok(value)
    }
}

/// Whether the volume or one of its VolumeSnapshots exists. Only then are its backups checked and reported.
fn is_referenced(shared: &Shared, volume: &str) -> bool {
    shared.volumes.by_name(volume).is_some() || !shared.contents.by_index("volume", volume).is_empty()
}

/// Refuses a backup that the next leader would not find.
async fn check_shared(shared: &Shared, operation: &VolumeOperation) -> Result<(), Error> {
    let probe = status::refresh(shared).await?;
    if !probe.is_remote && !probe.is_shared && operation.spec.type_ == OperationType::Backup {
        // Count Leases rather than endpoints, because servers on one machine have the same address.
        let selector = format!("{SERVER_LEASE}=true");
        let leases = shared.client.list_protected::<Lease>(&SERVERS, &selector).await?;
        if leases.iter().filter(|lease| !is_abandoned(lease)).count() > 1 {
            return Err(Error::NotShared);
        }
    }
    Ok(())
}

/// Whether a server's Lease has long expired. A server that is renamed, or removed from an external store, leaves
/// its Lease behind.
fn is_abandoned(lease: &Lease) -> bool {
    let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    renewed.is_some_and(|time| clock::now().as_second() - time.0.as_second() > objects::HOUR)
}

async fn space(shared: &Shared) -> Result<plan::Space, Error> {
    let available_bytes = shared.location.repositories.probe().await?.available_bytes;
    Ok(plan::Space { limits: shared.limits(), available_bytes, used_bytes: shared.location.used_bytes() })
}

/// Records the volume's claim and placement, unless the catalog knows a newer copy.
fn record_placement(catalog: &mut Catalog, volume: &PersistentVolume) {
    if catalog.epoch <= volume_tasks::epoch(volume) {
        let (namespace, claim) = objects::claim_key(volume);
        let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
        catalog.claim = format!("{namespace}/{claim}");
        catalog.epoch = volume_tasks::epoch(volume);
        catalog.node = objects::affinity(volume).unwrap_or_default().to_owned();
        catalog.path = local.map(|local| local.path.clone()).unwrap_or_default();
    }
}
