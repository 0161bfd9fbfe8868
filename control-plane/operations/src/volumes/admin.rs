//! Plans, submits and monitors volume operations on behalf of an administrator.
//!
//! A request includes the node and backup chosen by its [`Plan`], so the controller performs exactly the
//! operation that a dry run reports (invariant D3).

use std::{fmt, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
pub use client::volume_backups::{Request, Verb};
use client::{
    Client, clock,
    error::chain,
    refs,
    volume_backups::{Backup, Catalog, Operation, REQUEST, State, Step},
    volume_tasks::{self, VolumeTask},
    volumes::{annotation, is_bound_to},
};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    plan::{self, View},
    summary::{self, Summary},
};
use crate::{ClusterAdmin, join};

const POLL: Duration = Duration::from_millis(200);
/// How long the admin client waits for a volume operation that makes no progress. This exceeds the volume
/// controller's timeout for stopping pods.
const STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum number of resubmissions after a conflict with the controller.
const CONFLICTS_MAX: usize = 5;

/// Receives progress reports.
pub type Reporter = fn(&str, &str);

/// Why a request was refused or did not succeed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Connect(#[from] Box<join::Error>),
    #[error(transparent)]
    Http(#[from] crate::http::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    Impossible(#[from] super::Error),
    #[error("{0} is neither a local PersistentVolume nor the NAMESPACE/NAME of a claim that is bound to one")]
    NotFound(String),
    #[error("node {0} is ready and has newer data; move the volume, or add --overwrite to replace its data")]
    HasNewerData(String),
    #[error("another operation is in progress; see `kontiki volume list`")]
    Busy,
    #[error("no operation is running, or the volume has already switched to its new copy")]
    NothingToCancel,
    #[error("{0}")]
    Failed(String),
    #[error("the volume has switched to its new copy, and the cluster keeps retrying the last steps: {0}")]
    Unfinished(String),
    #[error("the request was canceled or superseded; see the claim's events")]
    Superseded,
    #[error("there is no progress; the request stays active until `kontiki volume cancel`")]
    Stalled,
}

/// A connection to a server on this machine.
pub struct Volumes {
    server: join::Admin,
    client: Client,
}

/// A validated request for one volume. Its `Display` implementation produces the dry-run output.
#[derive(Debug)]
pub struct Plan {
    volume: String,
    epoch: u64,
    request: Request,
    description: String,
}

impl Volumes {
    /// Connects as the cluster's administrator.
    #[boxed]
    pub async fn connect(cluster: &ClusterAdmin) -> Result<Self, Error> {
        let server = cluster.connect().map_err(Box::new)?;
        let client = server.objects().await?;
        Ok(Self { server, client })
    }

    /// Finds volumes by their names or by `NAMESPACE/CLAIM`. Without names, returns all.
    #[boxed]
    pub async fn find(&self, names: &[String]) -> Result<Vec<Summary>, Error> {
        let mut all = summary::list(&self.client).await?;
        if let Some(unknown) = names.iter().find(|name| !all.iter().any(|volume| volume.is_named(name))) {
            return Err(Error::NotFound(unknown.clone()));
        }
        all.retain(|volume| names.is_empty() || names.iter().any(|name| volume.is_named(name)));
        Ok(all)
    }

    /// Reads the list of a volume's backups from the backup location, oldest first.
    #[boxed]
    pub async fn backups(&self, volume: &str) -> Result<Vec<Backup>, Error> {
        let path = format!("{}catalog", volume_tasks::repository_path(volume));
        Ok(self.server.request_json::<Catalog>(http::Method::GET, &path).await?.backups)
    }

    /// Validates a request and selects the target node and the backup. A restore requires `overwrite` if the
    /// volume's data is still available.
    #[boxed]
    pub async fn plan(&self, volume: &str, request: Request, overwrite: bool) -> Result<Plan, Error> {
        // A move lists the backups to verify that the backup location is reachable.
        let needs_location = matches!(request.verb, Verb::Move | Verb::Restore);
        let backups = if needs_location { self.backups(volume).await? } else { Vec::new() };
        Plan::new(&self.client, volume, request, backups, overwrite).await
    }

    /// Submits a plan, waits for the operation and returns its result message. `progress` is called with the
    /// volume name whenever the current activity changes. The operation continues if the future is dropped.
    #[boxed]
    pub async fn run(&self, plan: &Plan, progress: Reporter) -> Result<String, Error> {
        plan.submit(&self.client).await?;
        if plan.request.verb == Verb::Cancel {
            return Ok("Requested the cancellation".to_owned());
        }
        plan.wait(&self.client, progress).await
    }
}

impl Plan {
    #[boxed]
    pub(super) async fn new(
        client: &Client,
        name: &str,
        request: Request,
        backups: Vec<Backup>,
        overwrite: bool,
    ) -> Result<Self, Error> {
        let volume = Arc::new(client.get::<PersistentVolume>("", name).await?);
        check_state(&volume, request.verb)?;
        let mut result = Self {
            volume: name.to_owned(),
            epoch: volume_tasks::epoch(&volume),
            description: format!("Would request {:?}", request.verb),
            request: Request { id: format!("{:016x}", rand::random::<u64>()), ..request },
        };
        if matches!(result.request.verb, Verb::Move | Verb::Restore) {
            let (view, pods) = Box::pin(read_view(client, volume)).await?;
            result.choose(&view, &pods, backups, overwrite)?;
        }
        Ok(result)
    }

    fn choose(
        &mut self,
        view: &View,
        pods: &[Pod],
        mut backups: Vec<Backup>,
        overwrite: bool,
    ) -> Result<(), Error> {
        let from = view.holder();
        let operation =
            Operation { request: self.request.clone(), from: from.to_owned(), ..Operation::default() };
        let to = plan::target(view, &operation, pods)?;
        self.description = if self.request.verb == Verb::Move {
            view.available(from)?;
            format!("Would move from node {from} to node {to}")
        } else {
            if !overwrite && view.node(from).is_some_and(plan::is_ready) && !view.is_missing() {
                return Err(Error::HasNewerData(from.to_owned()));
            }
            let prefix = self.request.snapshot.take().unwrap_or_default();
            backups.retain(|backup| backup.snapshot.starts_with(&prefix));
            let found = backups.pop().filter(|_| prefix.is_empty() || backups.is_empty());
            let Backup { snapshot, time, .. } = found.ok_or(super::Error::NoBackup)?;
            let minutes = view.now.abs_diff(time).div_ceil(60);
            self.request.snapshot = Some(snapshot.clone());
            format!("Would restore backup {snapshot:.8} on node {to}, losing up to {minutes} min of writes")
        };
        let bound: Vec<&str> =
            pods.iter().filter(|pod| plan::node_of(pod).is_some()).map(refs::name).collect();
        if !bound.is_empty() {
            self.description += &format!("; pods to delete: {}", bound.join(", "));
        }
        self.request.node = Some(to);
        Ok(())
    }

    #[boxed]
    pub(super) async fn submit(&self, client: &Client) -> Result<(), Error> {
        let patch = json!({"metadata": {"annotations": {REQUEST: json!(self.request).to_string()}}});
        for _ in 0..=CONFLICTS_MAX {
            let volume = Box::new(client.get::<PersistentVolume>("", &self.volume).await?);
            check_state(&volume, self.request.verb)?;
            if volume_tasks::epoch(&volume) != self.epoch {
                break;
            }
            match client.merge_if_unchanged(&*volume, patch.clone()).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Busy)
    }

    #[boxed]
    pub(super) async fn wait(&self, client: &Client, progress: Reporter) -> Result<String, Error> {
        let (mut shown, mut deadline) = (String::new(), Instant::now() + STALL_TIMEOUT);
        while Instant::now() < deadline {
            let Ok(polled) = timeout_at(deadline, Box::pin(self.poll(client))).await else { break };
            let activity = match polled {
                Ok(Progress::Done(message)) => return Ok(message),
                Ok(Progress::Running(activity)) => activity,
                // Keep polling after an API error, because the volume operation survives a restart of the
                // server.
                Err(Error::Api(error)) if !error.is_not_found() => chain(&error),
                Err(error) => return Err(error),
            };
            if activity != shown {
                progress(&self.volume, &activity);
                (shown, deadline) = (activity, Instant::now() + STALL_TIMEOUT);
            }
            sleep(POLL).await;
        }
        Err(Error::Stalled)
    }

    async fn poll(&self, client: &Client) -> Result<Progress, Error> {
        let volume = Box::new(client.get::<PersistentVolume>("", &self.volume).await?);
        let (state, id) = (State::of(&volume).unwrap_or_default(), self.request.id.as_str());
        match state.outcome.filter(|outcome| outcome.id == id) {
            Some(outcome) if outcome.is_success => return Ok(Progress::Done(outcome.message)),
            Some(outcome) => return Err(Error::Failed(outcome.message)),
            None => {}
        }
        let is_queued = annotation(&volume.metadata, REQUEST).is_some_and(|request| request.contains(id));
        let operation = match state.operation {
            Some(operation) if is_queued || operation.request.id == id => operation,
            None if is_queued => return Ok(Progress::Running("waiting to start".to_owned())),
            _ => return Err(Error::Superseded),
        };
        if let Some(failure) = state.failure.filter(|failure| failure.id == id) {
            return Err(Error::Unfinished(failure.message));
        }
        let mut activity = summary::activity(&operation);
        let task = client.find::<VolumeTask>("", &operation.task_name(&self.volume)).await?;
        if let Some(status) = task.map(|task| task.status).filter(|status| status.bytes_total > 0) {
            let [done, total] = [status.bytes_done, status.bytes_total].map(|bytes| bytes.div_ceil(1 << 20));
            activity += &format!(", {done} of {total} MiB");
        }
        Ok(Progress::Running(activity))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.description)
    }
}

enum Progress {
    Running(String),
    Done(String),
}

/// Checks that the volume's state permits a request with this verb. A request may be queued only behind a
/// backup. A restore queued behind another restore would discard the data written between the two.
fn check_state(volume: &PersistentVolume, verb: Verb) -> Result<(), Error> {
    let State { operation, failure, .. } = State::of(volume).unwrap_or_default();
    let has_request = annotation(&volume.metadata, REQUEST).is_some();
    if verb == Verb::Cancel {
        let can_cancel = has_request || operation.is_some_and(|running| running.step < Step::Activate);
        return if can_cancel { Ok(()) } else { Err(Error::NothingToCancel) };
    }
    let is_free = operation.is_none_or(|running| {
        let is_stuck = running.step >= Step::Activate && failure.is_some();
        running.request.verb == Verb::Backup || is_stuck && verb == Verb::Restore
    });
    if is_free && !has_request { Ok(()) } else { Err(Error::Busy) }
}

/// Reads the objects that determine the target node, and the pods that use the volume.
async fn read_view(
    client: &Client,
    volume: Arc<PersistentVolume>,
) -> Result<(View, Vec<Pod>), client::Error> {
    let (namespace, name) = plan::claim_key(&volume);
    let (mut claim, mut pods) = (None, Vec::new());
    if !name.is_empty() {
        let found = client.find::<PersistentVolumeClaim>(namespace, name).await?;
        claim = found.filter(|claim| is_bound_to(&volume, claim)).map(Arc::new);
    }
    if claim.is_some() {
        pods = client.list::<Pod>(namespace, "").await?;
        pods.retain(|pod| plan::uses(pod, name));
    }
    let nodes = client.list::<Node>("", "").await?.into_iter().map(Arc::new).collect();
    let (state, now) = (State::of(&volume).unwrap_or_default(), clock::now().as_second());
    Ok((
        View {
            volume,
            state,
            claim,
            class: None,
            nodes,
            snapshot: None,
            default_interval: Duration::ZERO,
            now,
        },
        pods,
    ))
}
