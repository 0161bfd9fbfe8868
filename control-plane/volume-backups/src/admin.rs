//! Creates and follows VolumeOperations on behalf of an administrator. The controller makes all decisions.

use std::{collections::BTreeSet, time::Duration};

use api::objects::{ListOptions, Scope};
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use client::{Client, Object, error::chain, refs, typed};
use futures::future::{BoxFuture, join_all};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use operations::{ClusterAdmin, join};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Report, Summary, objects,
    resources::{OperationSpec, OperationType, Phase, VolumeBackup, VolumeOperation},
    summary::{activity, message},
};

const POLL: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the server, or for the controller to notice an operation. After that, the controller
/// ends an operation that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Why a request was refused or did not succeed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Connect(#[from] Box<join::Error>),
    #[error(transparent)]
    Http(#[from] operations::http::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error("{0} is neither a local PersistentVolume nor the NAMESPACE/NAME of a claim that is bound to one")]
    NotFound(String),
    #[error("{0} has no backup")]
    NoBackup(String),
    #[error("another operation is in progress; see `kontiki volume list`")]
    Busy,
    #[error("no operation is running")]
    NothingToCancel,
    #[error("it was too late to cancel: {0}")]
    TooLate(String),
    #[error("{0}")]
    Failed(String),
    #[error("the operation was deleted; see the claim's events")]
    Deleted,
    #[error("there is no progress; the operation stays active until `kontiki volume cancel`")]
    Stalled,
}

/// The result of a request through a [`Connection`].
pub type Response<'a, T> = BoxFuture<'a, Result<T, client::Error>>;

/// The requests that [`Volumes`] makes. A [`Client`] uses gRPC, whereas a kubeconfig only promises REST.
pub trait Connection: Send + Sync {
    /// Lists the objects that match a field selector, as JSON.
    fn list_json(&self, scope: Scope, fields: String) -> Response<'_, Vec<Bytes>>;

    /// Creates an operation.
    fn create_operation(&self, operation: VolumeOperation) -> Response<'_, ()>;

    /// Applies a merge patch to an operation.
    fn patch_operation(&self, name: String, patch: Value) -> Response<'_, ()>;
}

/// Receives the progress and the results of operations.
pub trait Observer: Sync {
    /// Called when the activity of a volume's operation changes.
    fn progress(&self, volume: &Summary, activity: &str);

    /// Called once for each volume.
    fn finished(&self, volume: &Summary, result: &Result<String, Error>);
}

/// The local volumes of a cluster.
pub struct Volumes {
    api: Box<dyn Connection>,
}

impl Volumes {
    /// Uses an existing connection.
    pub fn new(api: impl Connection + 'static) -> Self {
        Self { api: Box::new(api) }
    }

    /// Connects to a server on this machine as the cluster's administrator.
    #[boxed]
    pub async fn connect(cluster: &ClusterAdmin) -> Result<Self, Error> {
        Ok(Self::new(cluster.connect().map_err(Box::new)?.objects().await?))
    }

    /// Reads the protection of all volumes.
    #[boxed]
    pub async fn report(&self) -> Result<Report, Error> {
        Ok(Report::read(&*self.api).await?)
    }

    /// Finds volumes by their names or by `NAMESPACE/CLAIM`. Without names, returns all.
    #[boxed]
    pub async fn find(&self, names: &[String]) -> Result<Vec<Summary>, Error> {
        let is_named = |volume: &Summary, name: &str| volume.name == name || volume.label() == name;
        let mut all = self.report().await?.volumes;
        if let Some(unknown) = names.iter().find(|name| !all.iter().any(|volume| is_named(volume, name))) {
            return Err(Error::NotFound(unknown.clone()));
        }
        all.retain(|volume| names.is_empty() || names.iter().any(|name| is_named(volume, name)));
        Ok(all)
    }

    /// Lists a volume's backups, oldest first.
    #[boxed]
    pub async fn backups(&self, volume: &str) -> Result<Vec<VolumeBackup>, Error> {
        let mut backups = self.api.all::<VolumeBackup>("").await?;
        backups.retain(|backup| backup.spec.volume == volume);
        backups.sort_by_key(|backup| backup.spec.time.clone());
        Ok(backups)
    }

    /// Applies `spec` to the volumes and waits for the results. Operations continue if the future is dropped.
    #[boxed]
    pub async fn run(
        &self,
        volumes: &[Summary],
        spec: &OperationSpec,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let (groups, mut running) = match spec.type_ {
            OperationType::Backup => (volumes.iter().map(|volume| vec![volume]).collect(), Vec::new()),
            OperationType::Move | OperationType::Restore => {
                (self.groups(volumes).await?, self.running().await?)
            }
        };
        // A restore that waited for another one would discard the data written between the two.
        running.retain(|operation| operation.spec.type_ != OperationType::Backup);
        let busy: BTreeSet<&str> = running.iter().flat_map(VolumeOperation::volumes).collect();
        let backups = if spec.overwrite { self.api.all("").await? } else { Vec::new() };
        let mut runs = Vec::new();
        for group in groups {
            if group.iter().any(|volume| busy.contains(volume.name.as_str())) {
                group.iter().for_each(|volume| observer.finished(volume, &Err(Error::Busy)));
            } else {
                runs.push(self.run_group(group, spec, &backups, observer));
            }
        }
        join_all(runs).await;
        Ok(())
    }

    /// Cancels the operations of the volumes, and waits until they have ended.
    #[boxed]
    pub async fn cancel(&self, volumes: &[Summary], observer: &dyn Observer) -> Result<(), Error> {
        let running = &self.running().await?;
        let runs = volumes.iter().map(|volume| async move {
            observer.finished(volume, &self.cancel_volume(volume, running, observer).await);
        });
        join_all(runs).await;
        Ok(())
    }

    async fn running(&self) -> Result<Vec<VolumeOperation>, Error> {
        let mut all = self.api.all::<VolumeOperation>("").await?;
        all.retain(|operation| !operation.is_finished() && !operation.spec.dry_run);
        Ok(all)
    }

    /// Partitions the volumes into groups that share pods.
    async fn groups<'a>(&self, selected: &'a [Summary]) -> Result<Vec<Vec<&'a Summary>>, Error> {
        let volumes = self.api.all::<PersistentVolume>("").await?;
        let mut namespaces: BTreeSet<&str> = selected.iter().map(|volume| volume.claim_key().0).collect();
        namespaces.remove("");
        let mut pods = Vec::new();
        for namespace in namespaces {
            pods.extend(self.api.all::<Pod>(namespace).await?);
        }
        let (mut rest, mut groups) = (Vec::from_iter(selected), Vec::new());
        while let Some(&first) = rest.first() {
            let volume = volumes.iter().find(|volume| refs::name(*volume) == first.name);
            let names = volume.map(|volume| objects::group(volume, &volumes, &pods)).unwrap_or_default();
            groups
                .push(rest.extract_if(.., |it| it.name == first.name || names.contains(&it.name)).collect());
        }
        Ok(groups)
    }

    /// Runs one operation, and then one for each volume that is not covered yet.
    async fn run_group(
        &self,
        mut group: Vec<&Summary>,
        spec: &OperationSpec,
        backups: &[VolumeBackup],
        observer: &dyn Observer,
    ) {
        let size = group.len();
        while let Some(&first) = group.first() {
            let mut spec = OperationSpec { volume: first.name.clone(), ..spec.clone() };
            // The previous operation may have backed up the data that this one should discard.
            let must_name = group.len() < size && spec.overwrite && spec.backup.is_none();
            if must_name {
                let own = backups.iter().filter(|it| it.spec.volume == first.name && !it.status.rejected);
                spec.backup = own.max_by_key(|it| &it.spec.time).map(|it| it.spec.snapshot.clone());
            }
            let ended = match spec.backup {
                None if must_name => Err(Error::NoBackup(first.label().to_owned())),
                _ => self.run_operation(first, spec, observer).await,
            };
            let is_covered =
                |volume: &mut &Summary| ended.as_ref().map_or(true, |it| covers(it, &volume.name));
            let covered: Vec<_> = group.extract_if(.., is_covered).collect();
            let result = ended.and_then(|operation| {
                let text = message(&operation).to_owned();
                if operation.status.phase == Phase::Succeeded { Ok(text) } else { Err(Error::Failed(text)) }
            });
            observer.finished(first, &result);
            let result = result.map(|text| format!("Together with {}: {text}", first.label()));
            covered.into_iter().skip(1).for_each(|volume| observer.finished(volume, &result));
        }
    }

    #[boxed]
    async fn run_operation(
        &self,
        volume: &Summary,
        spec: OperationSpec,
        observer: &dyn Observer,
    ) -> Result<VolumeOperation, Error> {
        let name = format!("{:?}-{:08x}", spec.type_, rand::random::<u32>()).to_lowercase();
        let mut operation = VolumeOperation { spec, ..VolumeOperation::default() };
        operation.metadata.name = Some(name.clone());
        let started = Instant::now();
        // The controller defines the resource only after the first volume has appeared.
        while let Err(error) = self.api.create_operation(operation.clone()).await {
            if !error.is_not_found() || started.elapsed() > POLL_TIMEOUT {
                return Err(error.into());
            }
            sleep(POLL).await;
        }
        self.wait(&name, volume, observer).await
    }

    #[boxed]
    async fn cancel_volume(
        &self,
        volume: &Summary,
        running: &[VolumeOperation],
        observer: &dyn Observer,
    ) -> Result<String, Error> {
        let own = running.iter().filter(|operation| operation.volumes().any(|name| name == volume.name));
        let names: Vec<&str> = own.map(refs::name).collect();
        if names.is_empty() {
            return Err(Error::NothingToCancel);
        }
        for &name in &names {
            self.api.patch_operation(name.to_owned(), json!({"spec": {"cancel": true}})).await?;
        }
        let mut outcomes = Vec::new();
        for name in names {
            let ended = self.wait(name, volume, observer).await?;
            if ended.status.phase == Phase::Succeeded {
                return Err(Error::TooLate(message(&ended).to_owned()));
            }
            outcomes.push(format!("Stopped {name}: {}", message(&ended)));
        }
        Ok(outcomes.join(". "))
    }

    /// Returns the operation once it has finished.
    #[boxed]
    async fn wait(
        &self,
        name: &str,
        volume: &Summary,
        observer: &dyn Observer,
    ) -> Result<VolumeOperation, Error> {
        let (mut shown, mut last_report) = (String::new(), Instant::now());
        while last_report.elapsed() < STALL_TIMEOUT {
            sleep(POLL).await;
            let poll = self.api.select::<VolumeOperation>("", format!("metadata.name={name}"));
            let Ok(polled) = timeout(POLL_TIMEOUT, poll).await else { continue };
            let text = match polled.map(|mut found| found.pop()) {
                Ok(None) => return Err(Error::Deleted),
                Ok(Some(operation)) if operation.is_finished() => return Ok(operation),
                Ok(Some(operation)) if operation.spec.dry_run => continue,
                Ok(Some(operation)) => {
                    if !message(&operation).is_empty() {
                        last_report = Instant::now();
                    }
                    activity(&operation)
                }
                // The operation survives a restart of the server.
                Err(error) => chain(&error),
            };
            if text != shown {
                observer.progress(volume, &text);
                shown = text;
            }
        }
        Err(Error::Stalled)
    }
}

/// Whether the operation did to `volume` what was asked. A restore leaves out the intact volumes that it does
/// not name, or only moves them along.
fn covers(VolumeOperation { spec, status, .. }: &VolumeOperation, volume: &str) -> bool {
    let member = status.volumes.iter().find(|member| member.name == volume);
    spec.volume == volume
        || spec.type_ == OperationType::Move
        || member.is_some_and(|member| status.phase == Phase::Failed || !status.moves(member))
}

impl dyn Connection + '_ {
    /// Lists the objects of a namespace, or of the cluster. A resource that is not defined yet has none.
    pub(super) async fn all<K: Object>(&self, namespace: &str) -> Result<Vec<K>, client::Error> {
        match self.select(namespace, String::new()).await {
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            result => result,
        }
    }

    async fn select<K: Object>(&self, namespace: &str, fields: String) -> Result<Vec<K>, client::Error> {
        let scope = Scope { resource: typed::resource_of::<K>(), namespace: namespace.to_owned() };
        self.list_json(scope, fields).await?.iter().map(|json| typed::decode(json)).collect()
    }
}

impl Connection for Client {
    fn list_json(&self, scope: Scope, field_selector: String) -> Response<'_, Vec<Bytes>> {
        Box::pin(async move {
            let options = ListOptions { field_selector, ..ListOptions::default() };
            match typed::list_all(&**self.objects(), &scope, &options).await {
                Ok((items, _)) => Ok(items),
                Err(status) => Err(client::Error::Api {
                    doing: "list",
                    what: scope.resource.resource,
                    source: status.into(),
                }),
            }
        })
    }

    fn create_operation(&self, operation: VolumeOperation) -> Response<'_, ()> {
        Box::pin(async move { self.create(&operation).await.map(drop) })
    }

    fn patch_operation(&self, name: String, patch: Value) -> Response<'_, ()> {
        Box::pin(async move { self.all::<VolumeOperation>().merge(&name, &patch).await.map(drop) })
    }
}
