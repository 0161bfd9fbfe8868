//! Performs the steps of volume operations. A step ends with a conditional update of the PersistentVolume. If
//! that update fails, the step is repeated, so everything before it may run twice.

use client::{
    error::chain,
    events::EventType,
    local_volumes::{self, CREATED_ON},
    refs,
    typed::Deletion,
    volume_backups::{
        Backup, Catalog, Operation, Outcome, REQUEST, RESTORED, SOURCE, STATE, State, Step, Trigger, Verb,
    },
    volume_tasks::{Action, EPOCH, HOLD, Phase, VolumeTask},
    volumes,
};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::{Value, json};

use super::{
    Error,
    controller::Shared,
    plan::{self, DAY, HOSTNAME, RETRY, View},
    snapshots, tasks,
};

/// VolumeSnapshots are refused once a catalog has this many backups.
const BACKUPS_MAX: usize = 1000;
/// Maximum length of a failure message. The limit is needed because the messages come from nodes.
const MESSAGE_CHARS_MAX: usize = 1000;

impl Shared {
    pub(super) async fn begin(&self, view: &View, operation: Operation) -> Result<(), Error> {
        if let Trigger::Snapshot(uid) = &operation.trigger
            && snapshots::find_content(&self.client, uid)
                .await?
                .is_none_or(|content| content.pending().is_none())
        {
            return Ok(());
        }
        if let Some(replaced) = &view.state.operation {
            self.retire(view, &replaced.from, replaced.id, true).await?;
        }
        let state = State { last_id: operation.id, operation: Some(operation), ..view.state.clone() };
        Ok(self.save(view, &state, json!({"metadata": {"annotations": {REQUEST: null}}})).await?)
    }

    pub(super) async fn advance(&self, view: &View, mut operation: Operation) -> Result<(), Error> {
        if operation.step >= Step::Activate && !view.has_backed_off(RETRY) {
            return Ok(());
        }
        plan::check(view, &operation)?;
        let outcome = Box::pin(self.perform(view, &mut operation)).await;
        let next = match outcome {
            Ok(false) => return Ok(()),
            Ok(true) => plan::next_step(view, &operation),
            Err(error @ Error::Task { .. }) if plan::is_delta(operation.step) => {
                let message = format!("Continuing with a full pass: {}", chain(&error));
                self.warn(view, "VolumeDeltaFailed", message.chars().take(MESSAGE_CHARS_MAX).collect());
                Some(Step::FinalBackup)
            }
            Err(error) => return Err(error),
        };
        let (mut state, mut patch) = (view.state.clone(), json!({}));
        if operation.step == Step::Record {
            (state.last_backup, state.is_unconfirmed) = (Some(operation.backup.clone()), false);
        }
        let Some(step) = next else {
            return self.succeed(view, state, &operation).await;
        };
        if step == Step::Activate {
            let directory = local_volumes::directory(view.available(&operation.to)?).unwrap_or_default();
            patch = switch(
                operation.id,
                &operation.to,
                &format!("{}/{}", directory.trim_end_matches('/'), view.name()),
            );
        }
        if step >= Step::Activate {
            (state.switched, state.is_unconfirmed, state.failure) = (view.now, false, None);
        }
        state.operation = Some(Operation { step, since: view.now, ..operation });
        Ok(self.save(view, &state, patch).await?)
    }

    /// Returns whether the step is complete.
    async fn perform(&self, view: &View, operation: &mut Operation) -> Result<bool, Error> {
        match operation.step {
            Step::Prepare if operation.request.verb != Verb::Restore && self.is_pruning(view) => {
                return Ok(false);
            }
            Step::Prepare => self.prepare(view, operation).await?,
            // An in-place recovery does not need to stop the pods, which are already waiting for the missing
            // data.
            Step::Stop if operation.trigger == Trigger::Recovery && operation.from == operation.to => {}
            Step::Stop => {
                let bound = self.pods(view).await?.into_iter().filter(|pod| plan::node_of(pod).is_some());
                operation.pods = bound.map(|pod| refs::uid(&pod).to_owned()).collect();
            }
            Step::Drain => {
                let mut pods = self.pods(view).await?;
                pods.retain(|pod| operation.pods.iter().any(|uid| uid == refs::uid(pod)));
                for pod in &pods {
                    let is_dead =
                        operation.request.verb == Verb::Restore && !self.is_node_ready(&operation.from);
                    self.delete_pod(pod, is_dead).await?;
                }
                return Ok(pods.is_empty());
            }
            Step::Record => self.record(view, operation).await?,
            Step::Publish => {
                self.repositories.set_catalog(view.name(), &self.catalog(view).await?).await?;
                self.retire(view, &operation.from, operation.id, operation.request.verb != Verb::Move)
                    .await?;
            }
            Step::Backup
            | Step::Stage
            | Step::SendDelta
            | Step::ApplyDelta
            | Step::FinalBackup
            | Step::FinalStage
            | Step::Activate => {
                return self.run_task(view, operation).await;
            }
        }
        Ok(true)
    }

    async fn prepare(&self, view: &View, operation: &mut Operation) -> Result<(), Error> {
        if operation.request.verb != Verb::Backup && operation.trigger != Trigger::Source {
            if view.is_ephemeral() {
                return Err(Error::Ephemeral);
            }
            let pods = self.pods(view).await?;
            operation.to = plan::target(view, operation, &pods)?;
        }
        if operation.request.verb == Verb::Restore {
            return self.choose_backup(view, operation).await;
        }
        let catalog = self.catalog(view).await?;
        // Expire old backups first, so that a full backup location can recover (invariant D4).
        if self.expire(view, catalog).await? >= BACKUPS_MAX
            && matches!(operation.trigger, Trigger::Snapshot(_))
        {
            return Err(Error::TooManyBackups);
        }
        Ok(())
    }

    async fn choose_backup(&self, view: &View, operation: &mut Operation) -> Result<(), Error> {
        let mut prefix = operation.request.snapshot.clone().unwrap_or_default();
        if let Some(name) = view.annotation(SOURCE) {
            let source = snapshots::resolve(&self.client, plan::claim_key(&view.volume).0, name).await?;
            (operation.repository, prefix) =
                source.ok_or_else(|| Error::SnapshotNotReady(name.to_owned()))?;
        }
        let mut backups = self.repositories.catalog(&operation.repository).await?.unwrap_or_default().backups;
        backups.retain(|backup| backup.snapshot.starts_with(&prefix));
        operation.backup =
            backups.pop().filter(|_| prefix.is_empty() || backups.is_empty()).ok_or(Error::NoBackup)?;
        let capacity = u64::try_from(volumes::capacity(&view.volume).units()).unwrap_or(0);
        if operation.trigger == Trigger::Source && operation.backup.bytes > capacity {
            return Err(Error::ClaimTooSmall(operation.backup.bytes));
        }
        Ok(())
    }

    async fn run_task(&self, view: &View, operation: &mut Operation) -> Result<bool, Error> {
        let (name, spec) = (
            operation.task_name(view.name()),
            plan::task(view, operation).expect("a node performs this step"),
        );
        let Some(VolumeTask { status, .. }) = self.client.find::<VolumeTask>("", &name).await? else {
            if operation.step != Step::Backup || !self.is_pruning(view) {
                tasks::create(&self.client, name, spec).await?;
            }
            return Ok(false);
        };
        match status.phase {
            Phase::Pending | Phase::Running => return Ok(false),
            Phase::Failed => return Err(Error::Task { node: spec.node_name, message: status.message }),
            Phase::Succeeded => {}
        }
        if matches!(spec.action, Action::Backup { .. } | Action::SendDelta { .. }) {
            // Older versions of restic report only a prefix of the ID.
            let mut found = self.repositories.snapshots(view.name()).await?;
            found.retain(|id| !status.snapshot.is_empty() && id.starts_with(&status.snapshot));
            let snapshot = found.pop().filter(|_| found.is_empty()).ok_or(Error::NoBackup)?;
            operation.backup = Backup { snapshot, time: operation.since, bytes: status.bytes_total };
        }
        Ok(true)
    }

    async fn record(&self, view: &View, operation: &Operation) -> Result<(), Error> {
        let mut catalog = self.catalog(view).await?;
        if !catalog.backups.contains(&operation.backup) {
            catalog.backups.push(operation.backup.clone());
            self.repositories.set_catalog(view.name(), &catalog).await?;
        }
        if let Trigger::Snapshot(uid) = &operation.trigger {
            snapshots::report(&self.client, uid, Ok(&operation.backup)).await?;
        }
        Ok(())
    }

    /// Deletes expired backups and the inconsistent snapshots of earlier passes, and starts the daily prune.
    /// No other function deletes backups. Returns the number of remaining backups.
    async fn expire(&self, view: &View, mut catalog: Catalog) -> Result<usize, Error> {
        let (volume, repositories) = (view.name().to_owned(), self.repositories.clone());
        let existing = repositories.snapshots(&volume).await?;
        let pinned = snapshots::pinned(&self.client, &volume).await?;
        plan::expire(&mut catalog.backups, &pinned, view.retention());
        // Verify that the volume's state is unchanged, because the backup location has no fencing. Otherwise
        // a former leader that resumes after a pause could delete backups that its successor created.
        let current = self.client.get::<PersistentVolume>("", &volume).await?;
        if volumes::annotation(&current.metadata, STATE) != view.annotation(STATE) {
            return Err(Error::Canceled);
        }
        let is_prune_due =
            view.age(catalog.pruned) >= DAY && !existing.is_empty() && self.pruning.lock().is_none();
        if is_prune_due {
            catalog.pruned = view.now;
        }
        repositories.set_catalog(&volume, &catalog).await?;
        repositories.unlock(&volume).await?;
        for id in existing {
            if !pinned.contains(&id) && catalog.backups.iter().all(|backup| backup.snapshot != id) {
                repositories.forget(&volume, &id).await?;
            }
        }
        if is_prune_due && *self.pruning.lock().get_or_insert_with(|| volume.clone()) == volume {
            let (pruning, recorder, about) =
                (self.pruning.clone(), self.recorder.clone(), view.volume.clone());
            self.context.spawn(async move {
                if let Err(error) = repositories.prune(&volume).await {
                    recorder.warning(&*about, "VolumePruneFailed", chain(&error));
                }
                *pruning.lock() = None;
            });
        }
        Ok(catalog.backups.len())
    }

    fn is_pruning(&self, view: &View) -> bool {
        self.pruning.lock().as_deref() == Some(view.name())
    }

    /// Reads the catalog, and updates the returned value with the volume's claim and placement.
    async fn catalog(&self, view: &View) -> Result<Catalog, Error> {
        let stored = self.repositories.catalog(view.name()).await?;
        let stored = stored.unwrap_or_else(|| Catalog { pruned: view.now, ..Catalog::default() });
        if stored.epoch > view.epoch() {
            return Err(Error::Superseded(stored.node));
        }
        let (namespace, claim) = plan::claim_key(&view.volume);
        let local = view.volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
        Ok(Catalog {
            claim: format!("{namespace}/{claim}"),
            epoch: view.epoch(),
            node: view.holder().to_owned(),
            path: local.map(|local| local.path.clone()).unwrap_or_default(),
            ..stored
        })
    }

    /// Updates a volume from its catalog after a cluster restore. Drops an operation that had not yet
    /// switched to the new copy, because it may have been aborted after the cluster backup was taken.
    pub(super) async fn adopt_catalog(&self, view: &View) -> Result<(), Error> {
        let catalog = self.repositories.catalog(view.name()).await?.unwrap_or_default();
        let (mut state, mut patch) = (view.state.clone(), json!({}));
        let has_moved = catalog.epoch > view.epoch();
        if let Some(dropped) =
            state.operation.take_if(|operation| has_moved || operation.step < Step::Activate)
        {
            self.abandon(view, &dropped).await?;
        }
        if has_moved {
            self.retire(view, view.holder(), catalog.epoch, true).await?;
            // Force the last path component to be the volume name, so that even an authentic catalog cannot
            // make pods mount an arbitrary host directory.
            let directory = catalog.path.rsplit_once('/').unwrap_or_default().0;
            patch = switch(catalog.epoch, &catalog.node, &format!("{directory}/{}", view.name()));
        }
        state.last_backup = catalog.backups.last().cloned();
        (state.switched, state.is_unconfirmed, state.failure) = (view.now, state.last_backup.is_some(), None);
        patch["metadata"]["annotations"][RESTORED] = Value::Null;
        Ok(self.save(view, &state, patch).await?)
    }

    async fn succeed(&self, view: &View, mut state: State, operation: &Operation) -> Result<(), Error> {
        let Operation { request, from, to, backup, trigger, .. } = operation;
        let id = &backup.snapshot;
        let (reason, message) = match request.verb {
            Verb::Backup | Verb::Cancel => ("VolumeBackedUp", format!("Created backup {id:.8}")),
            Verb::Move => ("VolumeMoved", format!("Moved from node {from} to node {to}")),
            Verb::Restore if *trigger == Trigger::Source => {
                ("VolumeRestored", format!("Restored backup {id:.8} on node {to}"))
            }
            Verb::Restore => {
                let minutes = view.now.abs_diff(backup.time).div_ceil(60);
                (
                    "VolumeRestored",
                    format!("Restored backup {id:.8} on node {to}; up to {minutes} min of writes were lost"),
                )
            }
        };
        (state.operation, state.failure) = (None, None);
        if !request.id.is_empty() {
            state.outcome = Some(Outcome {
                id: request.id.clone(),
                is_success: true,
                message: message.clone(),
                time: view.now,
            });
        }
        self.save(view, &state, json!({})).await?;
        if *trigger != Trigger::Schedule || view.state.failure.is_some() {
            self.event(view, EventType::Normal, reason, message);
        }
        Ok(())
    }

    /// Handles a failed operation. The operation is aborted if the volume has not yet switched to the new
    /// copy, and retried later otherwise.
    pub(super) async fn fail(&self, view: &View, error: &Error) -> Result<(), client::Error> {
        let message: String = chain(error).chars().take(MESSAGE_CHARS_MAX).collect();
        let Some(operation) = view.state.operation.as_ref().filter(|_| view.annotation(RESTORED).is_none())
        else {
            let remedy = format!("kubectl annotate pv {} {RESTORED}- {HOLD}- {STATE}-", view.name());
            self.warn(
                view,
                "VolumeUnconfirmed",
                format!("{message}. If the volume has not moved since the cluster backup: {remedy}"),
            );
            return Ok(());
        };
        let outcome = Outcome {
            id: operation.request.id.clone(),
            is_success: false,
            message: message.clone(),
            time: view.now,
        };
        let (mut state, mut patch) = (view.state.clone(), json!({}));
        if operation.step < Step::Activate {
            state.operation = None;
            if !outcome.id.is_empty() {
                state.outcome = Some(outcome.clone());
            }
            if view.request().is_some_and(|request| request.verb == Verb::Cancel) {
                patch["metadata"]["annotations"][REQUEST] = Value::Null;
            }
        }
        state.failure = Some(outcome);
        self.save(view, &state, patch).await?;
        self.warn(view, &format!("Volume{:?}Failed", operation.request.verb), message.clone());
        if let Trigger::Snapshot(uid) = &operation.trigger {
            snapshots::report(&self.client, uid, Err(message.as_str())).await?;
        }
        // Discard the copy staged on the target node only after the PersistentVolume records the failure.
        // Until then, the operation could still switch the volume to that copy.
        if state.operation.is_none() {
            self.abandon(view, operation).await?;
        }
        Ok(())
    }

    /// Patches the volume with `state` and `patch`, and updates the annotation that blocks mounts to match
    /// `state`. Then deletes the previous state's task.
    async fn save(&self, view: &View, state: &State, mut patch: Value) -> Result<(), client::Error> {
        let annotations = &mut patch["metadata"]["annotations"];
        let is_unfilled = view.annotation(SOURCE).is_some() && annotations.get(SOURCE).is_none();
        // Once the new copy is in place, an unreachable backup location must not block pods.
        let is_held = state.operation.as_ref().is_some_and(|operation| {
            plan::holds(operation) && (operation.step != Step::Publish || state.failure.is_none())
        });
        annotations[HOLD] = json!((is_held || is_unfilled).then_some("it is being moved or restored"));
        annotations[STATE] = json!(state).to_string().into();
        self.client.merge_if_unchanged(&*view.volume, patch).await?;
        match view.state.operation.as_ref().filter(|previous| plan::task(view, previous).is_some()) {
            Some(previous) => tasks::delete(&self.client, &previous.task_name(view.name())).await,
            None => Ok(()),
        }
    }

    async fn retire(&self, view: &View, node: &str, epoch: u64, keep: bool) -> Result<(), client::Error> {
        tasks::clean_up(&self.client, view.name(), node, epoch, Action::Retire { keep }).await
    }

    async fn abandon(&self, view: &View, operation: &Operation) -> Result<(), client::Error> {
        if operation.request.verb == Verb::Backup || operation.step < Step::Stage {
            return Ok(());
        }
        tasks::clean_up(&self.client, view.name(), &operation.to, operation.id, Action::Abandon).await
    }

    /// Deletes the volume's pods that are bound to a node that does not hold its current data, so that their
    /// controllers replace them.
    pub(super) async fn delete_misplaced_pods(&self, view: &View) -> Result<(), client::Error> {
        for pod in self.pods(view).await? {
            if let Some(node) = plan::node_of(&pod).filter(|node| *node != view.holder()) {
                self.delete_pod(&pod, plan::phase(&pod) == "Pending" || !self.is_node_ready(node)).await?;
            }
        }
        Ok(())
    }

    async fn delete_pod(&self, pod: &Pod, force: bool) -> Result<(), client::Error> {
        if refs::is_terminating(pod) && !force {
            return Ok(());
        }
        let deletion = Deletion { grace_seconds: force.then_some(0), ..Deletion::of_uid(refs::uid(pod)) };
        tasks::ignore_missing(
            self.client.delete::<Pod>(refs::namespace(pod), refs::name(pod), &deletion).await,
        )
    }

    /// The pods that use the volume, read from the API server.
    async fn pods(&self, view: &View) -> Result<Vec<Pod>, client::Error> {
        let Some(claim) = view.claim.as_deref() else { return Ok(Vec::new()) };
        let mut pods = self.client.list::<Pod>(refs::namespace(claim), "").await?;
        pods.retain(|pod| plan::uses(pod, refs::name(claim)));
        Ok(pods)
    }
}

/// Builds the patch that switches a PersistentVolume to the copy at `path` on `node`.
pub(super) fn switch(epoch: u64, node: &str, path: &str) -> Value {
    let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]});
    json!({
        "metadata": {"annotations": {EPOCH: epoch.to_string(), CREATED_ON: node, SOURCE: null}},
        "spec": {"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
    })
}
