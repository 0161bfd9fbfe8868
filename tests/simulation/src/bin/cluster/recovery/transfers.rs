//! Requests backups, moves, restores and snapshots of volumes.

use anyhow::Result;
use api::meta;
use rand::Rng;
use serde_json::{Value, json};
use volume_backups::resources::{OperationSpec, OperationType, Phase, VolumeOperation};

use super::Recovery;
use super::limits::{NOTICE_MS, OPERATION_MS, POLL_MS, RETRY_MS};
use super::objects::{CLAIMS, NAMESPACE, PODS, SETS, VOLUMES, claim_spec, collection, items, pod_spec};

pub const OPERATIONS: &str = "/apis/kontiki.io/v1alpha1/volumeoperations";
/// The name prefix of the operator's operations.
pub const REQUEST: &str = "request-";
/// Tells the operator that a failed operation takes effect nevertheless.
const DEFERRED: &str = "activates the new copy when it can";
const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
/// The phases that faults are aimed at, in their usual order.
const PHASES: [Phase; 6] =
    [Phase::Planning, Phase::Copying, Phase::Stopping, Phase::Switching, Phase::Finishing, Phase::Succeeded];

impl Recovery {
    /// Picks a volume that has been written to and still has a PersistentVolume.
    pub(super) fn any_volume(&mut self) -> Option<String> {
        let mut names = self.objects.names(VOLUMES);
        names.retain(|name| self.volumes.contains_key(name));
        if self.options.pairs { names.into_iter().next() } else { self.pick(names) }
    }

    /// Runs an operation with default options, or with a random target.
    pub(super) fn transfer(&mut self, type_: OperationType, volume: String) -> Result<()> {
        let has_target = type_ != OperationType::Backup && self.cluster.chance.random();
        let node =
            self.pick(0..self.nodes).filter(|_| has_target).map(|node| self.cluster.nodes[node].name.clone());
        self.accompany(OperationSpec { type_, volume, node, ..OperationSpec::default() })
    }

    /// Returns a volume to one of its backups.
    pub(super) fn roll_back_volume(&mut self, volume: &str) -> Option<Result<()>> {
        let model = self.model.clone();
        let (backup, write) = self
            .pick(model.lock().location.repositories.get(volume)?.existing().filter(|(_, one)| one.is_backup))
            .map(|(id, snapshot)| (Some(id.clone()), snapshot.content[0]))?;
        let (type_, name) = (OperationType::Restore, self.next_name());
        model.lock().volumes.get_mut(volume)?.request_rollback(name, write);
        let spec = OperationSpec {
            type_,
            volume: volume.to_owned(),
            backup,
            overwrite: true,
            ..OperationSpec::default()
        };
        Some(self.accompany(spec))
    }

    /// Adds a machine, and moves a volume to it.
    pub(super) fn add_node(&mut self, volume: String) -> Result<()> {
        let node = Some(self.cluster.nodes[self.nodes].name.clone());
        self.start_node(self.nodes);
        self.nodes += 1;
        self.cluster.pass(2 * RETRY_MS)?;
        self.accompany(OperationSpec { type_: OperationType::Move, volume, node, ..OperationSpec::default() })
    }

    /// Backs up or moves all volumes of a healthy StatefulSet at once, which may disrupt only one replica at a
    /// time.
    pub(super) fn transfer_set(&mut self) -> Option<Result<()>> {
        let (set, model) = (self.pick(SETS)?, self.model.clone());
        let mut replicas = self.objects.names(PODS);
        replicas.retain(|pod| pod.starts_with(set));
        let writer = |volume: &str| Some(model.lock().writer(volume)?.1.name.clone());
        let wanted = self.volumes.iter().filter(|(_, volume)| volume.claim_uid.is_some());
        let mut volumes: Vec<_> =
            wanted.filter_map(|(name, _)| Some((name.clone(), writer(name)?))).collect();
        volumes.retain(|(_, pod)| replicas.contains(pod));
        let is_calm = self.is_calm() && self.unfinished.is_empty();
        if !is_calm
            || replicas.len() < 2
            || volumes.len() < replicas.len() * super::objects::mounts(set).len()
        {
            return None;
        }
        model.lock().replicas = replicas;
        let outcome = volumes.into_iter().try_for_each(|(volume, _)| {
            let type_ = if self.cluster.chance.random_ratio(1, 3) {
                OperationType::Move
            } else {
                OperationType::Backup
            };
            self.submit(OperationSpec { type_, volume, ..OperationSpec::default() }).map(drop)
        });
        let outcome = outcome.and_then(|()| self.await_operations());
        model.lock().replicas.clear();
        Some(outcome)
    }

    /// Whether the cluster has had time to notice the end of all faults of machines.
    pub(super) fn is_calm(&self) -> bool {
        let now_ms = self.cluster.now_ms();
        self.cluster.is_repaired() && self.model.lock().reachable_ms.iter().all(|ms| ms + NOTICE_MS <= now_ms)
    }

    pub(super) fn install_snapshots(&mut self) -> Result<()> {
        for (kind, scope) in [("VolumeSnapshot", "Namespaced"), ("VolumeSnapshotContent", "Cluster")] {
            let plural = format!("{}s", kind.to_lowercase());
            let definition = json!({
                "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
                "metadata": {"name": format!("{plural}.{SNAPSHOT_GROUP}"),
                             "annotations": {"api-approved.kubernetes.io": "unapproved"}},
                "spec": {"group": SNAPSHOT_GROUP, "scope": scope, "names": {"kind": kind, "plural": plural},
                    "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]},
            });
            self.apply("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition)?;
        }
        Ok(())
    }

    /// Creates a VolumeSnapshot, a claim that restores it, and a pod that uses the claim.
    pub(super) fn clone_volume(&mut self, volume: String) -> Option<Result<()>> {
        let claim =
            self.objects.live(CLAIMS).into_iter().find(|claim| claim["spec"]["volumeName"] == volume)?;
        let (name, head) = (format!("clone-{}", self.done.len()), self.model.lock().volumes[&volume].head);
        self.model.lock().writer(&volume)?;
        self.model.lock().snapshots.insert(name.clone(), (volume, head));
        let snapshot = json!({"source": {"persistentVolumeClaimName": meta::name(claim)}});
        let (mut claim, mut pod, version) = (claim_spec(), pod_spec(&name), format!("{SNAPSHOT_GROUP}/v1"));
        claim["dataSource"] = json!({"apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": name});
        pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
        let objects = [
            (
                format!("/apis/{version}/namespaces/{NAMESPACE}/volumesnapshots"),
                &*version,
                "VolumeSnapshot",
                snapshot,
            ),
            (collection(CLAIMS), "v1", "PersistentVolumeClaim", claim),
            (collection(PODS), "v1", "Pod", pod),
        ];
        Some(objects.iter().try_for_each(|(path, version, kind, spec)| {
            self.apply(
                path,
                &json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}),
            )?;
            self.settle()
        }))
    }

    /// Creates an operation, and returns its name.
    pub(super) fn submit(&mut self, spec: OperationSpec) -> Result<String> {
        if spec.type_ == OperationType::Restore {
            self.allow_recovery();
        }
        let (name, mut spec) = (self.next_name(), serde_json::to_value(spec)?);
        spec.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
        self.cluster.note(format_args!("{name}: {spec}"));
        let operation = json!({"apiVersion": "kontiki.io/v1alpha1", "kind": "VolumeOperation", "metadata": {"name": name}, "spec": spec});
        self.apply(OPERATIONS, &operation)?;
        Ok(name)
    }

    pub(super) fn allow_recovery(&self) {
        self.model.lock().volumes.values_mut().for_each(|history| history.may_recover = true);
    }

    /// Reads the operations, and tells the model about their results.
    pub(super) fn read_operations(&mut self) -> Result<()> {
        let mut all: Vec<VolumeOperation> = serde_json::from_value(items(self.get(OPERATIONS)?).into())?;
        all.sort_by_key(|operation| kontiki::client::refs::revision(&operation.metadata));
        self.unfinished.clear();
        for operation in all {
            let (VolumeOperation { spec, status, .. }, name) =
                (&operation, kontiki::client::refs::name(&operation));
            let message = status.conditions.get(VolumeOperation::COMPLETE).map(|complete| &complete.message);
            let state = format!("{name} of {} is {:?}: {message:?}", spec.volume, status.phase);
            if !operation.is_finished() {
                self.unfinished.push(state);
            } else if self.finished.insert(name.to_owned()) {
                self.cluster.remark(format_args!("{state}"));
                self.cluster
                    .coverage
                    .add(format!("volume: {:?} by {:?} {:?}", spec.type_, spec.trigger, status.phase), 1);
                let mut model = self.model.lock();
                let Some(history) = model.volumes.get_mut(&spec.volume) else { continue };
                if status.phase == Phase::Succeeded {
                    history.complete_rollback(name);
                } else if let Some(rollback) = history.rollbacks.get_mut(name) {
                    rollback.is_over |= !state.contains(DEFERRED);
                }
            }
        }
        Ok(())
    }

    /// Gives the operations time to finish. Slower ones continue in the background.
    pub(super) fn await_operations(&mut self) -> Result<()> {
        let deadline = self.cluster.now_ms() + OPERATION_MS;
        while self.await_write(deadline, 2 * RETRY_MS)? {
            self.read_operations()?;
            if self.unfinished.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Runs an operation, and often interrupts it in a random phase. Only the second of a pair interrupts the first.
    fn accompany(&mut self, spec: OperationSpec) -> Result<()> {
        let (type_, name) = (spec.type_, self.submit(spec)?);
        let phases = if type_ == OperationType::Backup { &PHASES[..2] } else { &PHASES[..] };
        if self.second.is_some() {
            let running = phases.iter().copied().filter(|phase| *phase != Phase::Succeeded);
            let aim = self.pick(running).expect("there are choices");
            self.await_phase(&name, aim)?;
            self.read_operations()?;
            return self.run_second();
        }
        let Some(&aim) = self.pick(phases).filter(|_| !self.options.pairs && self.cluster.chance.random())
        else {
            return self.await_operations();
        };
        self.await_phase(&name, aim)?.map_or(Ok(()), |operation| self.interrupt(&operation))
    }

    /// Waits until an operation is in a phase or past it, unless it fails or takes too long.
    pub(super) fn await_phase(&mut self, name: &str, aim: Phase) -> Result<Option<VolumeOperation>> {
        let (deadline, path) = (self.cluster.now_ms() + OPERATION_MS, format!("{OPERATIONS}/{name}"));
        while self.await_write(deadline, POLL_MS)? {
            let server = self.any_member();
            let (200, body) = self.request(server, "GET", &path, &Value::Null)? else { break };
            let operation: VolumeOperation = serde_json::from_value(body)?;
            if PHASES
                .into_iter()
                .skip_while(|phase| *phase != aim)
                .any(|phase| phase == operation.status.phase)
            {
                self.cluster.coverage.add(format!("interruption in {:?}", operation.status.phase), 1);
                // Most phases have several steps.
                for _ in 0..self.pick([0, 0, 0, 1, 2, 4]).unwrap_or(0) {
                    self.await_write(self.cluster.now_ms() + RETRY_MS, POLL_MS)?;
                }
                return Ok(Some(operation));
            }
            if operation.is_finished() {
                break;
            }
        }
        Ok(None)
    }

    /// Waits until the store has changed since the last call. Returns false at the deadline.
    fn await_write(&mut self, deadline_ms: u64, poll_ms: u64) -> Result<bool> {
        while self.cluster.now_ms() < deadline_ms {
            self.cluster.pass(poll_ms)?;
            let revision = self.cluster.revision();
            if std::mem::replace(&mut self.awaited_revision, revision) != revision {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn next_name(&self) -> String {
        format!("{REQUEST}{}", self.cluster.now_ms())
    }
}
