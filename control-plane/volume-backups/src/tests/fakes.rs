//! The surroundings of the controller: the API, the scheduler, the backup location and the disks of the nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::unix::process::ExitStatusExt as _,
    process::ExitStatus,
    sync::Arc,
};

use api::{
    Status,
    discovery::Discovery,
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchOptions, WatchStream, Write, WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use client::{
    Informers, Permissions, fake,
    volume_tasks::{self as task, Action, NodeCopy, Phase, Spec},
};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::{Catalog, Error, Files, Placement, Probe, Repositories};

/// The size of every volume.
pub(super) const VOLUME_BYTES: u64 = 100 << 20;
/// The ID of a snapshot that makes `restic check` panic.
pub(super) const CRASHING: &str = "crashing";

pub(super) struct Fakes {
    pub(super) objects: fake::Objects,
    pub(super) world: Mutex<World>,
}

/// A node, a volume and an epoch.
pub(super) type CopyKey = (String, String, u64);

#[derive(Default)]
pub(super) struct World {
    /// The data of the copies in place and in the trash.
    pub(super) copies: BTreeMap<CopyKey, String>,
    pub(super) staged: BTreeMap<CopyKey, String>,
    pub(super) apparent_bytes: u64,
    pub(super) free_bytes: BTreeMap<String, u64>,
    /// The tasks that the nodes have run, except inspections.
    pub(super) log: Vec<Spec>,
    pub(super) catalogs: BTreeMap<String, Catalog>,
    /// The volume and the data of each snapshot, which has one pack with the same name.
    pub(super) snapshots: BTreeMap<String, (String, String)>,
    pub(super) corrupt: BTreeSet<String>,
    pub(super) lost: BTreeSet<String>,
    pub(super) is_location_down: bool,
    /// Whether the location is an empty mount point.
    pub(super) has_no_id: bool,
    pub(super) is_local: bool,
    pub(super) is_shared: bool,
    pub(super) write_error: Option<String>,
    pub(super) is_restic_failing: bool,
    pub(super) unreadable: &'static str,
    pub(super) prunes: usize,
    pub(super) has_false_copies: bool,
    pub(super) unfit_node: &'static str,
    /// Whether a disruption budget refuses dry runs, and real evictions.
    pub(super) refuses_evictions: (bool, bool),
    /// An object that cannot be patched.
    pub(super) unpatchable: &'static str,
}

impl World {
    /// Runs a task as a node would. Returns `None` if it fails.
    pub(super) fn execute(&mut self, spec: &Spec) -> Option<task::Status> {
        let key = |epoch| (spec.node_name.clone(), spec.volume.clone(), epoch);
        let mut status = task::Status { phase: Phase::Succeeded, ..task::Status::default() };
        match &spec.action {
            Action::Inspect => {
                let own = self.copies.range(key(0)..=key(u64::MAX));
                status.copies = own.map(|(key, _)| NodeCopy { epoch: key.2, bytes: VOLUME_BYTES }).collect();
                status.bytes_available = *self.free_bytes.get(&spec.node_name).unwrap_or(&(1 << 40));
            }
            Action::Backup { .. } | Action::SendDelta { .. } => {
                let data = self.copies.get(&key(spec.epoch))?.clone();
                (status.snapshot, status.frozen_milliseconds) = (format!("{data}{}", self.log.len()), 7);
                status.bytes_total = self.apparent_bytes;
                status.copies = vec![NodeCopy { epoch: spec.epoch, bytes: VOLUME_BYTES }];
                self.snapshots.insert(status.snapshot.clone(), (spec.volume.clone(), data));
            }
            Action::Restore { snapshot, .. } | Action::ApplyDelta { snapshot } => {
                let (_, data) = self.snapshots.get(snapshot).filter(|_| !self.corrupt.contains(snapshot))?;
                self.staged.insert(key(spec.epoch), data.clone());
            }
            Action::Activate | Action::Reactivate { .. } if self.copies.contains_key(&key(spec.epoch)) => {}
            Action::Activate => {
                _ = self.copies.insert(key(spec.epoch), self.staged.remove(&key(spec.epoch))?)
            }
            Action::Reactivate { from } => {
                let data = self.copies.remove(&key(*from))?;
                self.copies.insert(key(spec.epoch), data);
            }
            Action::Retire { .. } => {}
            Action::Abandon => _ = self.staged.remove(&key(spec.epoch)),
        }
        Some(status)
    }
}

#[async_trait]
impl Placement for Fakes {
    fn permissions(&self) -> Permissions {
        Permissions::new()
    }

    async fn rank(
        &self,
        _: &Informers,
        _: &[Pod],
        _: &[(String, Vec<Pod>)],
        nodes: &[String],
    ) -> Vec<(String, Option<String>)> {
        let unfit = self.world.lock().unfit_node;
        nodes
            .iter()
            .map(|node| (node.clone(), (node == unfit).then(|| "Insufficient cpu".to_owned())))
            .collect()
    }
}

#[async_trait]
impl Repositories for Fakes {
    fn url(&self) -> &str {
        "s3://bucket"
    }

    async fn id(&self) -> Result<Option<String>, Error> {
        if self.world.lock().is_location_down {
            return Err(Error::Location(Box::new(io::Error::from(io::ErrorKind::TimedOut))));
        }
        Ok((!self.world.lock().has_no_id).then(|| "id".to_owned()))
    }

    async fn create_id(&self) -> Result<String, Error> {
        self.world.lock().has_no_id = false;
        Ok("id".to_owned())
    }

    async fn probe(&self) -> Result<Probe, Error> {
        let world = self.world.lock();
        Ok(Probe {
            is_remote: !world.is_local,
            is_shared: world.is_shared,
            available_bytes: None,
            write_error: world.write_error.clone(),
        })
    }

    async fn volumes(&self) -> Result<Vec<String>, Error> {
        Ok(self.world.lock().catalogs.keys().cloned().collect())
    }

    async fn catalog(&self, volume: &str) -> Result<Option<Catalog>, Error> {
        let world = self.world.lock();
        if world.corrupt.contains(Catalog::FILE) && !world.lost.contains(Catalog::FILE) {
            return Ok(serde_json::from_str("")?);
        }
        Ok(world.catalogs.get(volume).cloned())
    }

    async fn set_catalog(&self, volume: &str, catalog: &Catalog) -> Result<(), Error> {
        self.world.lock().catalogs.insert(volume.to_owned(), catalog.clone());
        Ok(())
    }

    async fn files(&self, volume: &str) -> Result<Files, Error> {
        let (world, mut files) = (self.world.lock(), Vec::new());
        for (id, _) in world.snapshots.iter().filter(|(_, (owner, _))| owner == volume) {
            files.extend(["config".to_owned(), "keys/key".to_owned(), format!("snapshots/{id}")]);
            files.extend((!world.lost.contains(id)).then(|| format!("data/{id}")));
        }
        Ok(files.into_iter().map(|name| (name, 1)).collect())
    }

    async fn is_corrupt(&self, _: &str, file: &str) -> Result<bool, Error> {
        if file == self.world.lock().unreadable {
            return Err(Error::Unresponsive);
        }
        Ok(file.strip_prefix("data/").is_some_and(|id| self.world.lock().corrupt.contains(id)))
    }

    async fn quarantine(&self, _: &str, file: &str) -> Result<(), Error> {
        self.world.lock().lost.insert(file.replace("data/", ""));
        Ok(())
    }

    async fn forget(&self, _: &str, snapshot: &str) -> Result<(), Error> {
        self.world.lock().snapshots.remove(snapshot);
        Ok(())
    }

    async fn unlock(&self, _: &str) -> Result<(), Error> {
        Ok(())
    }

    async fn check(&self, _: &str) -> Result<bool, Error> {
        let world = self.world.lock();
        if world.snapshots.contains_key(CRASHING) {
            return Err(Error::ResticFailed(ExitStatus::from_raw(2 << 8), "panic".into()));
        }
        Ok(!world.is_restic_failing && world.snapshots.keys().all(|id| !world.lost.contains(id)))
    }

    async fn repair_index(&self, _: &str) -> Result<(), Error> {
        if self.world.lock().is_restic_failing { Err(Error::Unresponsive) } else { Ok(()) }
    }

    async fn is_indexed(&self, _: &str, snapshot: &str) -> Result<bool, Error> {
        Ok(!self.world.lock().lost.contains(snapshot))
    }

    async fn prune(&self, _: &str) -> Result<(), Error> {
        let mut world = self.world.lock();
        world.prunes += 1;
        if world.has_false_copies {
            return Err(Error::UnverifiedDuplicates(Error::Incomplete.into()));
        }
        Ok(())
    }
}

#[async_trait]
impl Objects for Fakes {
    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        let (dry, real) = self.world.lock().refuses_evictions;
        if target.subresource == "eviction" && if options.dry_run { dry } else { real } {
            return Err(Status::too_many_requests("the budget is used up", 10));
        }
        if options.dry_run { Ok(body) } else { self.objects.create(target, body, options).await }
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status> {
        if target.name == self.world.lock().unpatchable {
            return Err(Status::internal("the server has crashed"));
        }
        // The fake API gives every resource a status subresource, which VolumeBackups do not have.
        if target.scope.resource == client::typed::resource_of::<crate::resources::VolumeBackup>() {
            let status = Target { subresource: "status".into(), ..target.clone() };
            self.objects.patch(&status, kind, body.clone(), options).await?;
        }
        let epoch = |json: &[u8]| {
            let object: serde_json::Value = serde_json::from_slice(json).ok()?;
            object["metadata"]["annotations"][task::EPOCH].as_str()?.parse::<u64>().ok()
        };
        if epoch(&body).is_some() && epoch(&body) < epoch(&self.objects.get(target).await?) {
            return Err(Status::bad_request("the epoch may not decrease"));
        }
        self.objects.patch(target, kind, body, options).await
    }

    async fn discover(&self) -> Result<Arc<Discovery>, Status> {
        self.objects.discover().await
    }

    async fn get(&self, target: &Target) -> Result<Bytes, Status> {
        self.objects.get(target).await
    }

    async fn read(&self, path: &str) -> Result<Bytes, Status> {
        self.objects.read(path).await
    }

    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status> {
        self.objects.list(scope, options).await
    }

    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        self.objects.watch(scope, options).await
    }

    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.objects.update(target, body, options).await
    }

    async fn delete(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.objects.delete(target, body, options).await
    }

    async fn delete_collection(
        &self,
        _: &Scope,
        _: &ListOptions,
        _: Bytes,
        _: &WriteOptions,
    ) -> Result<(), Status> {
        unreachable!("the controller deletes single objects")
    }

    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status> {
        self.objects.batch(writes, options).await
    }
}
