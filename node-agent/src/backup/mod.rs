//! Node-side backup, restore and move of local volumes. Runs the [`VolumeTask`]s assigned to this node.
//!
//! [`Directory`] decides which copy of a volume is live, and an [`Engine`] transfers the data. Every task can
//! be interrupted and run again.

mod consistency;
mod delta;
mod error;
mod process;
mod quiesce;
mod restic;
mod space;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use client::{
    Informer,
    error::chain,
    local_volumes::CREATED_ON,
    refs,
    volume_tasks::{Action, Mode, NodeCopy, Phase, Spec, Status, VolumeTask},
    volumes,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

pub use self::{
    error::Error,
    restic::{Access, Restic, Servers, Version},
};
use self::{
    quiesce::{Writer, Writers},
    space::Reserve,
};
use crate::{
    eviction,
    keyed_mutex::KeyedMutex,
    limits,
    shared::Shared,
    spec,
    sys::{facts, snapshot},
    volume::local::{self, Directory},
};

/// Copies data between a directory and a repository. Simulations replace [`Restic`] with a fake
/// implementation. A transfer that stops advancing must fail, because its task's heartbeat continues.
#[async_trait]
pub trait Engine: Send + Sync + 'static {
    /// Creates a snapshot of the directory and returns its ID. Dropping the future cancels the backup.
    async fn back_up(&self, transfer: &Transfer, mode: Mode) -> Result<String, Error>;
    /// Durably restores the directory to match a snapshot. The directory may contain data from an earlier or
    /// interrupted call.
    async fn restore(&self, transfer: &Transfer, snapshot: &str) -> Result<(), Error>;
    /// Uploads the changes made since the [`Mode::Live`] snapshot `base`, and returns the delta's ID. The
    /// directory must not be in use.
    async fn send_delta(&self, transfer: &Transfer, base: &str) -> Result<String, Error>;
    /// Durably applies a delta to the restored copy of its base snapshot. Fails unless the result matches the
    /// source.
    async fn apply_delta(&self, transfer: &Transfer, snapshot: &str) -> Result<(), Error>;
    /// Returns how much data the directory's file system can take without causing disk pressure.
    fn bytes_available(&self, transfer: &Transfer) -> u64;
}

/// The parameters of an [`Engine`] call.
#[derive(Default)]
pub struct Transfer {
    /// The name of the repository.
    pub repository: String,
    /// The local directory to back up or restore into. It already exists.
    pub path: PathBuf,
    epoch: u64,
    cores: u32,
    reserve: Reserve,
    /// The largest apparent size that a backup reads.
    bytes_max: Option<u64>,
    writers: Writers,
    status: Arc<Mutex<Status>>,
}

impl Transfer {
    /// Reports progress.
    pub fn report(&self, bytes_done: u64, bytes_total: u64) {
        let mut status = self.status.lock();
        (status.bytes_done, status.bytes_total) = (bytes_done, bytes_total);
    }

    /// Limits the apparent size of a backup. restic reads every hole and hard link, so a few files that take no
    /// space could keep it busy for days. A claim can ask for any `capacity`, so the disk limits that too.
    fn limit_size(&mut self, usage: snapshot::Usage, capacity: u64) -> Result<(), Error> {
        let capacity = capacity.min(facts::disk(&self.path).unwrap_or_default().0);
        self.bytes_max = Some(capacity.max(4 * usage.allocated) + limits::BACKUP_SPARSE_BYTES_MAX);
        self.check_size(usage.apparent)
    }

    fn check_size(&self, bytes: u64) -> Result<(), Error> {
        if self.bytes_max.is_some_and(|max| bytes > max) { Err(Error::TooSparse(bytes)) } else { Ok(()) }
    }
}

/// Runs tasks until shutdown.
pub(crate) async fn run(
    shared: Arc<Shared>,
    engine: Arc<dyn Engine>,
    pods: Informer<Pod>,
    tasks: Informer<VolumeTask>,
    shutdown: CancellationToken,
) {
    let runner = Runner {
        directory: Directory::new(&shared.options.root_dir),
        shared,
        engine,
        pods,
        locks: KeyedMutex::default(),
        clones: KeyedMutex::default(),
        backups: Semaphore::new(limits::VOLUME_TRANSFERS_MAX),
        moves: Semaphore::new(limits::VOLUME_TRANSFERS_MAX),
    };
    let volumes = runner.directory.root();
    if let Err(error) = process::on_files("remove clones", volumes, snapshot::remove_clones).await {
        warn!(error = chain(&error), "cannot clean up after interrupted backups");
    }
    let (mut changes, mut running) = (tasks.changes(), FuturesUnordered::new());
    // Keyed by task UID. Removing an entry cancels its task.
    let mut started = BTreeMap::new();
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(()) = running.next() => continue,
            _ = changes.next_batch() => {}
        }
        let mut previous = std::mem::take(&mut started);
        for task in tasks.list().into_iter().filter(|task| !task.is_finished()) {
            let uid = refs::uid(&*task).to_owned();
            let guard = previous.remove(&uid).unwrap_or_else(|| {
                let cancel = shutdown.child_token();
                running.push(Box::pin(runner.run(task, cancel.clone())));
                cancel.drop_guard()
            });
            started.insert(uid, guard);
        }
    }
    while running.next().await.is_some() {}
}

struct Runner {
    shared: Arc<Shared>,
    engine: Arc<dyn Engine>,
    directory: Directory,
    pods: Informer<Pod>,
    /// Per-pod locks, so that backups of a pod's volumes do not interleave hooks or thaw the pod prematurely.
    locks: KeyedMutex<String>,
    /// Per-volume locks, so that the cleanup of a canceled backup does not remove the temporary volume copy
    /// that the next backup has created.
    clones: KeyedMutex<String>,
    backups: Semaphore,
    /// Separate from `backups`, so that moves and restores do not queue behind scheduled backups.
    moves: Semaphore,
}

impl Runner {
    async fn run(&self, task: Arc<VolumeTask>, cancel: CancellationToken) {
        if cancel.run_until_cancelled(Box::pin(self.accept(&task))).await != Some(true) {
            return;
        }
        let clone_lock = match task.spec.action {
            Action::Backup { mode: Mode::Consistent } => {
                Some(self.clones.lock(task.spec.volume.clone()).await)
            }
            _ => None,
        };
        let status = Arc::new(Mutex::new(Status::default()));
        let mut transfer = Transfer {
            epoch: task.spec.epoch,
            cores: task.spec.cores,
            status: Arc::clone(&status),
            ..Transfer::default()
        };
        let outcome = tokio::select! {
            biased;
            () = cancel.cancelled() => None,
            outcome = Box::pin(self.execute(&task.spec, &mut transfer)) => Some(outcome),
            never = Box::pin(self.report_progress(&task, &status)) => match never {},
        };
        // Post-backup hooks also run after a failure or cancellation.
        if let Err(error) = transfer.writers.run_post_hooks().await {
            warn!(volume = task.spec.volume, error = chain(&error), "a post-backup hook failed");
        }
        if outcome.is_none()
            && clone_lock.is_some()
            && transfer.path.file_name().is_some()
            && let Err(error) = consistency::remove_clone(&transfer.path).await
        {
            warn!(volume = task.spec.volume, error = chain(&error), "cannot clean up a canceled backup");
        }
        let frozen_milliseconds = transfer.writers.frozen.lock().as_millis() as u64;
        drop((transfer, clone_lock));
        let progress = Status { frozen_milliseconds, ..status.lock().clone() };
        let result = match outcome {
            None => return,
            Some(Ok(snapshot)) => Status { phase: Phase::Succeeded, snapshot, ..progress },
            Some(Err(error)) => Status { phase: Phase::Failed, message: chain(&error), ..progress },
        };
        let report = async {
            while !self.report(&task, json!(result)).await {
                sleep(limits::VOLUME_PROGRESS).await;
            }
        };
        cancel.run_until_cancelled(Box::pin(report)).await;
    }

    /// Marks a task as running unless it is obsolete. This prevents a stale cache from rerunning a move's
    /// first pass after its second pass.
    async fn accept(&self, task: &VolumeTask) -> bool {
        loop {
            if let Ok(found) = self.shared.client.all::<VolumeTask>().get_opt(refs::name(task)).await {
                let found =
                    found.filter(|found| found.metadata.uid == task.metadata.uid && !found.is_finished());
                let Some(found) = found else { return false };
                let seen = json!({"resourceVersion": found.metadata.resource_version});
                let patch = json!({"metadata": seen, "status": {"phase": Phase::Running}});
                if self.shared.client.send_merge(task, "status", &patch).await.is_ok() {
                    return true;
                }
            }
            sleep(limits::VOLUME_PROGRESS).await;
        }
    }

    /// Periodically reports the task's progress. The phase is omitted, because a progress update may arrive
    /// after the final result.
    async fn report_progress(&self, task: &VolumeTask, status: &Mutex<Status>) -> Infallible {
        let (mut reported, started) = (Status::default(), Instant::now());
        loop {
            sleep(limits::VOLUME_PROGRESS).await;
            let heartbeat = started.elapsed().as_secs() / limits::VOLUME_HEARTBEAT.as_secs();
            let current = Status { heartbeat, ..status.lock().clone() };
            let progress = json!({"bytesDone": current.bytes_done, "bytesTotal": current.bytes_total, "heartbeat": heartbeat});
            if current != reported && self.report(task, progress).await {
                reported = current;
            }
        }
    }

    async fn report(&self, task: &VolumeTask, status: Value) -> bool {
        let patch = json!({"metadata": {"uid": refs::uid(task)}, "status": status});
        let sent = self.shared.client.send_merge(task, "status", &patch).await;
        sent.inspect_err(|error| debug!(error = chain(error), "cannot update a volume task")).is_ok()
    }

    /// Returns the ID of the snapshot that was created, or an empty string.
    async fn execute(&self, task: &Spec, transfer: &mut Transfer) -> Result<String, Error> {
        match &task.action {
            Action::Backup { mode } => return self.back_up(task, *mode, transfer).await,
            Action::Restore { repository, snapshot } => {
                // The pods are down during the second download of a move, so it does not queue.
                let is_second = self.on_disk(task, Directory::has_staged_data).await?;
                let _permit = if is_second { None } else { self.moves.acquire().await.ok() };
                transfer.repository.clone_from(repository);
                transfer.path = self.on_disk(task, Directory::begin_staging).await?;
                // Assign the quota project ID now, because only an empty directory can get one. The quota
                // limit is set when the volume is first mounted.
                self.shared.kernel.limit(&transfer.path, 0).map_err(Error::io("assign a quota project"))?;
                transfer.reserve = self.reserve(&transfer.path).await;
                let outcome = self.engine.restore(transfer, snapshot).await;
                if matches!(outcome, Err(Error::NoSpace)) {
                    self.on_disk(task, Directory::abandon).await?;
                }
                outcome?;
                self.on_disk(task, Directory::finish_staging).await?;
            }
            Action::SendDelta { base } => {
                transfer.repository.clone_from(&task.volume);
                self.retry_while_in_use(task, |directory, name, _| directory.check_unused(name)).await?;
                transfer.path = self.on_disk(task, Directory::live_copy).await?;
                transfer.reserve = self.reserve(&transfer.path).await;
                return self.engine.send_delta(transfer, base).await;
            }
            Action::ApplyDelta { snapshot } => {
                transfer.repository.clone_from(&task.volume);
                transfer.path = self.on_disk(task, Directory::begin_staging).await?;
                transfer.reserve = self.reserve(&transfer.path).await;
                self.engine.apply_delta(transfer, snapshot).await?;
                self.on_disk(task, Directory::finish_staging).await?;
            }
            Action::Inspect => {
                let copies = self.on_disk(task, |directory, name, _| directory.copies(name)).await?;
                transfer.path = self.directory.root().to_owned();
                transfer.reserve = self.reserve(&transfer.path).await;
                let bytes_available = self.engine.bytes_available(transfer);
                *transfer.status.lock() = Status { copies, bytes_available, ..Status::default() };
            }
            Action::Activate => self.activate(task, None).await?,
            &Action::Reactivate { from } => self.activate(task, Some(from)).await?,
            &Action::Retire { keep } => {
                self.retry_while_in_use(task, move |directory, name, epoch| {
                    directory.retire(name, epoch, keep)
                })
                .await?;
            }
            Action::Abandon => self.on_disk(task, Directory::abandon).await?,
        }
        Ok(String::new())
    }

    async fn back_up(&self, task: &Spec, mode: Mode, transfer: &mut Transfer) -> Result<String, Error> {
        transfer.repository.clone_from(&task.volume);
        let volume: Box<PersistentVolume> = Box::new(self.shared.client.all().get(&task.volume).await?);
        // A volume has no directory until its first mount, so its first backup takes the place of that mount.
        if volumes::annotation(&volume.metadata, CREATED_ON).is_none() {
            let (client, directory) = (&self.shared.client, self.directory.clone());
            Box::pin(local::open(client, directory, &task.node_name, &volume, false)).await?;
        }
        let _permit = match mode {
            Mode::Live => self.moves.acquire().await.ok(),
            Mode::Consistent => {
                let permit = self.backups.acquire().await.ok();
                transfer.writers.pods = Box::pin(self.writers(&volume)).await?;
                permit
            }
            // The application is down during the final pass of a volume move, so do not queue behind other
            // transfers.
            Mode::Final => {
                self.retry_while_in_use(task, |directory, name, _| directory.check_unused(name)).await?;
                None
            }
        };
        transfer.path = self.on_disk(task, Directory::live_copy).await?;
        let measure = |path: &Path| snapshot::usage(path, jiff::Timestamp::MAX);
        let usage = process::on_files("measure the volume", &transfer.path, measure).await?;
        // A restore needs this much space, whereas restic reports the apparent size.
        transfer.status.lock().copies = vec![NodeCopy { epoch: task.epoch, bytes: usage.allocated }];
        transfer.limit_size(usage, u64::try_from(volumes::capacity(&volume).units()).unwrap_or(0))?;
        transfer.reserve = self.reserve(&transfer.path).await;
        self.engine.back_up(transfer, mode).await
    }

    /// Activates the staged copy, or the earlier copy with the epoch `from`.
    async fn activate(&self, task: &Spec, from: Option<u64>) -> Result<(), Error> {
        let client = &self.shared.client;
        let volume = Arc::new(client.all::<PersistentVolume>().get(&task.volume).await?);
        let (cluster, node) = (local::cluster_id(client).await?, task.node_name.clone());
        self.retry_while_in_use(task, move |directory, _, epoch| {
            directory.activate(&volume, epoch, from, cluster, node)
        })
        .await
    }

    async fn reserve(&self, path: &Path) -> Reserve {
        let options = &self.shared.options;
        let images = eviction::image_fs(&self.shared).await;
        Reserve::new(options, images.as_deref().unwrap_or(&options.root_dir), path)
    }

    /// Returns the pods on this node that use a volume.
    async fn writers(&self, volume: &PersistentVolume) -> Result<Vec<Writer>, Error> {
        self.pods.wait_synced().await;
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
        let mut pods = self.pods.in_namespace(claim.namespace.as_deref().unwrap_or_default());
        pods.retain(|pod| {
            let mut claims =
                spec::of(pod).volumes.iter().flatten().filter_map(|one| volumes::claim_of(pod, one));
            !spec::is_terminal(pod) && claims.any(|name| claim.name.as_ref() == Some(&name))
        });
        let mut writers = Vec::new();
        // Pods are locked in name order, so two backups cannot deadlock.
        for pod in pods {
            let lock = self.locks.lock(spec::uid(&pod).to_owned()).await;
            writers.push(Writer::new(Arc::clone(&self.shared), pod, lock)?);
        }
        Ok(writers)
    }

    /// Retries `work` while a pod still uses the volume.
    async fn retry_while_in_use(
        &self,
        task: &Spec,
        work: impl FnOnce(&Directory, &str, u64) -> Result<(), local::Error> + Clone + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let attempts = async {
            loop {
                match self.on_disk(task, work.clone()).await {
                    Err(Error::Volume(local::Error::InUse(_))) => sleep(limits::VOLUME_RELEASE_POLL).await,
                    outcome => return outcome,
                }
            }
        };
        let outcome = timeout(limits::VOLUME_RELEASE_TIMEOUT, attempts).await;
        outcome.map_err(|_| local::Error::InUse(task.volume.clone()))?
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        task: &Spec,
        work: impl FnOnce(&Directory, &str, u64) -> Result<T, local::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (directory, name, epoch) = (self.directory.clone(), task.volume.clone(), task.epoch);
        let work = move |_: &Path| Ok(work(&directory, &name, epoch));
        Ok(process::on_files("access the volumes", self.directory.root(), work).await??)
    }
}
