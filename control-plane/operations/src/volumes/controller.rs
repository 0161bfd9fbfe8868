//! The volume controller plugin: permissions, watches and per-volume reconciliation.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Context, Informer, Leadership, ObjectKey, Permissions, Plugin, PluginError, clock,
    driver::{After, Reconcile},
    error::chain,
    events::{EventType, Recorder},
    local_volumes, refs,
    volume_backups::{INTERVAL, REQUEST, RESTORED, RETENTION, STATE, State, Step, Verb},
    volume_tasks::VolumeTask,
    volumes,
};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use parking_lot::Mutex;
use serde_json::json;
use tracing::debug;

use super::{
    Error, Repositories,
    plan::{self, View},
    snapshots::{Binder, Class, Content, Snapshot},
    tasks,
};

/// Poll interval for idle volumes. The check reads only from caches.
pub(super) const IDLE_POLL: Duration = Duration::from_secs(10);
/// Poll interval for running operations. A completed task advances its operation immediately.
const BUSY_POLL: Duration = Duration::from_secs(2);
/// How often the controller checks whether a volume's pods have terminated. This interval adds to the
/// downtime when a volume is moved.
const DRAIN_POLL: Duration = Duration::from_millis(250);
const SWEEP_PERIOD: Duration = Duration::from_secs(30);
/// Seconds after a volume switches nodes during which a scheduler with a stale cache may still bind pods to
/// the old node.
const SETTLE_SECONDS: i64 = 60;

/// The plugin that backs up, moves and restores local volumes.
pub struct Controller {
    repositories: Arc<dyn Repositories>,
    default_interval: Duration,
}

/// Controller state shared for the duration of one leadership term.
pub(super) struct Shared {
    pub(super) context: Context,
    pub(super) client: Client,
    pub(super) recorder: Recorder,
    pub(super) repositories: Arc<dyn Repositories>,
    pub(super) volumes: Informer<PersistentVolume>,
    pub(super) claims: Informer<PersistentVolumeClaim>,
    pub(super) contents: Informer<Content>,
    /// The volume whose repository is being pruned.
    pub(super) pruning: Arc<Mutex<Option<String>>>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
    default_interval: Duration,
}

impl Controller {
    /// Creates the plugin. With a zero `default_interval`, only claims and classes that set an interval get
    /// scheduled backups.
    pub fn new(repositories: Arc<dyn Repositories>, default_interval: Duration) -> Self {
        Self { repositories, default_interval }
    }
}

#[async_trait]
impl Plugin for Controller {
    fn name(&self) -> &str {
        "volume-backups"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new()
            .read::<PersistentVolume>()
            .read::<PersistentVolumeClaim>()
            .read::<StorageClass>()
            .read::<Node>()
            .read::<VolumeTask>()
            .write::<VolumeTask>()
            .status::<VolumeTask>()
            .read::<Class>()
            .read::<Snapshot>()
            .status::<Snapshot>()
            .read::<Content>()
            .write::<Content>()
            .status::<Content>()
            .allow(&["patch"], "", &["persistentvolumes"])
            .allow(&["list", "delete"], "", &["pods"])
            .allow(&["get", "create"], "apiextensions.k8s.io", &["customresourcedefinitions"])
    }

    /// Shares the Lease and the informers of the built-in controllers.
    fn leadership(&self) -> Leadership {
        Leadership::Group("kube-controller-manager".to_owned())
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let volumes = context.informers.get::<PersistentVolume>();
        // Wait for the first local volume, so that clusters without any do not poll for the optional
        // resources below.
        let mut changes = volumes.changes();
        loop {
            let Some(key) = context.shutdown.run_until_cancelled(changes.next()).await else { return Ok(()) };
            if volumes.get(&key).is_some_and(|volume| plan::is_local(&volume)) {
                break;
            }
        }
        let shared = Shared {
            client: context.client.clone(),
            recorder: context.recorder(self.name()),
            repositories: self.repositories.clone(),
            volumes,
            claims: context.informers.get(),
            contents: context.informers.separate().get::<Content>().usually_absent(),
            pruning: Arc::default(),
            classes: context.informers.get(),
            nodes: context.informers.get(),
            default_interval: self.default_interval,
            context,
        };
        start(&Arc::new(shared));
        Ok(())
    }
}

fn start(shared: &Arc<Shared>) {
    let (context, volumes) = (&shared.context, shared.volumes.clone());
    let tasks = context.informers.separate().get::<VolumeTask>().usually_absent();
    let snapshots = context.informers.separate().get::<Snapshot>().usually_absent();
    shared.contents.add_index("pending", |content| {
        content.pending().and(content.volume()).map(str::to_owned).into_iter().collect()
    });
    context
        .controller("volume-backups")
        .watches(&shared.volumes, |change| vec![change.key()])
        .watches(&tasks, |change| {
            let finished = change.new.iter().filter(|task| task.is_finished());
            finished.map(|task| ObjectKey::new("", &task.spec.volume)).collect()
        })
        .watches(&shared.contents, |change| {
            change.object().volume().map(|name| ObjectKey::new("", name)).into_iter().collect()
        })
        .watches(&shared.nodes, move |change| {
            let node: &Node = change.object();
            if !plan::is_out_of_service(node) && local_volumes::missing(node).next().is_none() {
                return Vec::new();
            }
            let held =
                volumes.list().into_iter().filter(|volume| plan::affinity(volume) == Some(refs::name(node)));
            held.map(|volume| ObjectKey::of(&volume.metadata)).collect()
        })
        .run(Operator(shared.clone()));
    context
        .controller("volume-snapshots")
        .watches(&snapshots, |change| vec![change.key()])
        .watches(&shared.contents, |change| {
            change.object().volume().map(|_| change.object().snapshot_key()).into_iter().collect()
        })
        .run(Binder(shared.clone()));
    let client = shared.client.clone();
    context.every(SWEEP_PERIOD, move || {
        let (client, all) = (client.clone(), tasks.list());
        async move {
            for task in all {
                if let Err(error) = tasks::sweep(&client, &task).await {
                    debug!(error = chain(&error), "cannot clean up a volume task");
                }
            }
        }
    });
}

/// The reconciler that starts and advances each volume's operations.
struct Operator(Arc<Shared>);

#[async_trait]
impl Reconcile for Operator {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, client::Error> {
        let shared = &*self.0;
        let Some(cached) = shared.volumes.get(key).filter(|volume| plan::is_local(volume)) else {
            return Ok(After::Change);
        };
        let mut view = shared.view(cached)?;
        let is_settling = view.epoch() > 0 && view.age(view.state.switched) < SETTLE_SECONDS;
        if is_settling || view.state.operation.is_some() || view.annotation(RESTORED).is_some() {
            // Bypass the cache, because deleting pods and backups must be based on current state.
            let Some(current) = shared.client.find::<PersistentVolume>("", &key.name).await? else {
                return Ok(After::Change);
            };
            view = shared.view(Arc::new(current))?;
        }
        if is_settling && view.annotation(RESTORED).is_none() {
            Box::pin(shared.delete_misplaced_pods(&view)).await?;
        }
        match Box::pin(shared.act(&view)).await {
            Ok(()) => {}
            Err(Error::Api(error)) => return Err(error),
            Err(error) => Box::pin(shared.fail(&view, &error)).await?,
        }
        Ok(After::Delay(match &view.state.operation {
            Some(operation) if operation.step == Step::Drain => DRAIN_POLL,
            None if !is_settling => IDLE_POLL,
            _ => BUSY_POLL,
        }))
    }
}

impl Shared {
    fn view(&self, volume: Arc<PersistentVolume>) -> Result<View, client::Error> {
        let (namespace, claim) = plan::claim_key(&volume);
        let pending = self.contents.by_index("pending", refs::name(&*volume));
        let state = State::of(&volume).map_err(|why| client::Error::internal("decode", STATE, why))?;
        // Without a running operation, only the volume's own node is needed.
        let nodes = if state.operation.is_some() {
            self.nodes.list()
        } else {
            plan::affinity(&volume).and_then(|name| self.nodes.find("", name)).into_iter().collect()
        };
        Ok(View {
            state,
            claim: self.claims.find(namespace, claim).filter(|claim| volumes::is_bound_to(&volume, claim)),
            class: self.classes.find("", volumes::class_of_volume(&volume)),
            nodes,
            snapshot: pending.first().and_then(|content| content.pending()).map(str::to_owned),
            default_interval: self.default_interval,
            now: clock::now().as_second(),
            volume,
        })
    }

    async fn act(&self, view: &View) -> Result<(), Error> {
        if view.annotation(RESTORED).is_some() {
            return Box::pin(self.adopt_catalog(view)).await;
        }
        let operation = view.state.operation.as_ref();
        let can_cancel = operation.is_some_and(|operation| operation.step < Step::Activate);
        if view.annotation(REQUEST).is_some()
            && view.request().is_none_or(|request| request.verb == Verb::Cancel && !can_cancel)
        {
            self.warn(
                view,
                "VolumeRequestIgnored",
                "The request is invalid, or there is nothing to cancel".to_owned(),
            );
            self.client
                .merge_if_unchanged(&*view.volume, json!({"metadata": {"annotations": {REQUEST: null}}}))
                .await?;
            return Ok(());
        }
        for key in [INTERVAL, RETENTION] {
            if view.setting(key).is_some_and(|text| go_duration::parse(text).is_err()) {
                self.warn(
                    view,
                    "InvalidBackupSetting",
                    format!("{key} must be a duration such as 15m or 168h"),
                );
            }
        }
        match (plan::start(view), operation) {
            (Some(new), _) => Box::pin(self.begin(view, new)).await,
            (None, Some(running)) => Box::pin(self.advance(view, running.clone())).await,
            (None, None) => Ok(()),
        }
    }

    pub(super) fn is_node_ready(&self, name: &str) -> bool {
        self.nodes.find("", name).is_some_and(|node| plan::is_ready(&node))
    }

    pub(super) fn warn(&self, view: &View, reason: &str, message: String) {
        self.event(view, EventType::Warning, reason, message);
    }

    /// Records an event on the volume's claim, or on the volume itself if there is no claim.
    pub(super) fn event(&self, view: &View, kind: EventType, reason: &str, message: String) {
        let about = view
            .claim
            .as_deref()
            .map_or_else(|| refs::object_reference(&*view.volume), refs::object_reference);
        self.recorder.event(&about, kind, reason, message);
    }
}
