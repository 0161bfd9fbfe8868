//! The volume controller plugin, and the state that its reconcilers share.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use client::{
    Client, Context, Informer, Leadership, Permissions, Plugin, PluginError,
    events::{EventType, Recorder},
    refs,
    volume_tasks::VolumeTask,
    volumes,
};
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    policy::v1::PodDisruptionBudget,
    storage::v1::StorageClass,
};

use super::{
    Placement, Repositories,
    location::{self, Location},
    objects, operation,
    policy::Policy,
    resources::{self, BackupLocation, LocationSpec, VolumeBackup, VolumeOperation},
    schedule,
    snapshots::{self, Class, Content, Snapshot},
    users::Users,
};

/// The plugin that backs up, moves and restores local volumes.
pub struct Controller {
    repositories: Arc<dyn Repositories>,
    placement: Arc<dyn Placement>,
    default_interval: Duration,
}

/// Controller state shared for the duration of one leadership term.
pub(super) struct Shared {
    pub(super) context: Context,
    pub(super) client: Client,
    pub(super) recorder: Recorder,
    pub(super) location: Arc<Location>,
    pub(super) placement: Arc<dyn Placement>,
    pub(super) volumes: Informer<PersistentVolume>,
    pub(super) claims: Informer<PersistentVolumeClaim>,
    pub(super) classes: Informer<StorageClass>,
    pub(super) nodes: Informer<Node>,
    /// Indexed by `volume`.
    pub(super) contents: Informer<Content>,
    /// Indexed by `volume`, which includes all affected volumes.
    pub(super) operations: Informer<VolumeOperation>,
    /// Indexed by `volume`.
    pub(super) backups: Informer<VolumeBackup>,
    pub(super) locations: Informer<BackupLocation>,
    pub(super) tasks: Informer<VolumeTask>,
    users: Users,
    default_interval: Duration,
}

impl Controller {
    /// Creates the plugin. `default_interval` is zero if no backup location is configured. Then only the claims
    /// of classes that set an interval get scheduled backups.
    pub fn new(
        repositories: Arc<dyn Repositories>,
        placement: Arc<dyn Placement>,
        default_interval: Duration,
    ) -> Self {
        Self { repositories, placement, default_interval }
    }

    /// Installs the resources once there is a backup location or a local volume, so that other clusters neither
    /// serve nor watch them.
    async fn install_when_needed(&self, context: &Context) {
        if self.default_interval.is_zero() {
            let volumes = context.informers.get::<PersistentVolume>();
            let mut changes = volumes.changes();
            while !volumes.get(&changes.next().await).is_some_and(|volume| objects::is_local(&volume)) {}
        }
        resources::install(&context.client).await;
    }
}

#[async_trait]
impl Plugin for Controller {
    fn name(&self) -> &str {
        "volume-backups"
    }

    fn permissions(&self) -> Permissions {
        let (group, definitions) = ("apiextensions.k8s.io", &["customresourcedefinitions"]);
        self.placement
            .permissions()
            .read::<PersistentVolume>()
            .read::<PersistentVolumeClaim>()
            .read::<StorageClass>()
            .read::<Node>()
            .read::<Pod>()
            .read::<PodDisruptionBudget>()
            .read::<BackupLocation>()
            .write::<BackupLocation>()
            .status::<BackupLocation>()
            .read::<VolumeBackup>()
            .write::<VolumeBackup>()
            .read::<VolumeOperation>()
            .write::<VolumeOperation>()
            .status::<VolumeOperation>()
            .read::<VolumeTask>()
            .write::<VolumeTask>()
            .status::<VolumeTask>()
            .read::<Content>()
            .write::<Content>()
            .status::<Content>()
            .read::<Class>()
            .read::<Snapshot>()
            .status::<Snapshot>()
            .allow(&["patch"], "", &["persistentvolumes"])
            .in_namespace(
                "kube-system",
                Permissions::new().allow(&["list"], "coordination.k8s.io", &["leases"]),
            )
            .allow(&["list"], "batch", &["jobs"])
            .allow(&["delete"], "", &["pods"])
            .allow(&["create"], "", &["pods/eviction"])
            .allow(&["get", "create"], group, definitions)
            .allow_named(&["update"], group, definitions, &resources::DEFINITIONS)
    }

    /// Shares the Lease and the informers of the built-in controllers.
    fn leadership(&self) -> Leadership {
        Leadership::Group("kube-controller-manager".to_owned())
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let installed = context.shutdown.run_until_cancelled(self.install_when_needed(&context)).await;
        let Some(()) = installed else { return Ok(()) };
        let informers = &context.informers;
        let shared = Arc::new(Shared {
            client: context.client.clone(),
            recorder: context.recorder(self.name()),
            location: Arc::new(Location::new(self.repositories.clone())),
            placement: self.placement.clone(),
            volumes: informers.get(),
            claims: informers.get(),
            classes: informers.get(),
            nodes: informers.get(),
            users: Users::new(informers),
            contents: informers.separate().get::<Content>().usually_absent(),
            operations: informers.get(),
            backups: informers.get(),
            locations: informers.get(),
            tasks: informers.get(),
            default_interval: self.default_interval,
            context,
        });
        shared.contents.add_index("volume", |content| Vec::from_iter(content.volume().map(str::to_owned)));
        shared.backups.add_index("volume", |backup| vec![backup.spec.volume.clone()]);
        shared.operations.add_index("volume", |operation| operation.volumes().map(str::to_owned).collect());
        let client = shared.client.clone();
        shared.context.every(location::CHECK_PERIOD, move || resources::reinstall(client.clone()));
        location::start(&shared);
        operation::start(&shared);
        schedule::start(&shared);
        snapshots::start(&shared);
        Ok(())
    }
}

impl Shared {
    /// Returns the administrator's limits, or the defaults while the BackupLocation does not exist.
    pub(super) fn limits(&self) -> LocationSpec {
        self.locations.by_name(BackupLocation::NAME).map(|location| location.spec.clone()).unwrap_or_default()
    }

    pub(super) fn policy(&self, volume: &PersistentVolume) -> Policy {
        let class = self.classes.by_name(volumes::class_of_volume(volume));
        Policy::new(self.claim(volume).as_deref(), class.as_deref(), &self.limits(), self.default_interval)
    }

    /// Returns the claim that is bound to the volume.
    pub(super) fn claim(&self, volume: &PersistentVolume) -> Option<Arc<PersistentVolumeClaim>> {
        let (namespace, name) = objects::claim_key(volume);
        self.claims.find(namespace, name).filter(|claim| volumes::is_bound_to(volume, claim))
    }

    /// Returns the cached pods that use the volume.
    pub(super) fn users(&self, volume: &PersistentVolume) -> Vec<Arc<Pod>> {
        self.claim(volume).map(|claim| self.users.of(&claim)).unwrap_or_default()
    }

    /// Records an event on the volume's claim, or on the volume itself if there is no claim.
    pub(super) fn event(&self, volume: &PersistentVolume, kind: EventType, reason: &str, message: String) {
        let claim = self.claim(volume);
        let about = claim.as_deref().map_or_else(|| refs::object_reference(volume), refs::object_reference);
        self.recorder.event(&about, kind, reason, message);
    }
}
