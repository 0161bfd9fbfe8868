//! Performs the action that the plan has chosen. Each function returns the delay before the next pass.

use std::{sync::Arc, time::Duration};

use client::{clock, error::chain, events::EventType, refs};
use k8s_openapi::api::core::v1::Pod;

use super::{
    POLL, lineage,
    observed::{Action, CHECK_STALL, Conclusion, Observed, STALL},
    pods,
};
use crate::{
    Backup, Error,
    controller::Shared,
    location,
    resources::{OperationStatus, OperationType, Phase, Trigger, VolumeOperation},
    snapshots, tasks,
};

/// The poll interval while mounts are blocked. It adds to the downtime of a move.
const STOPPING_POLL: Duration = Duration::from_millis(250);

pub(super) async fn apply(
    shared: &Arc<Shared>,
    seen: &Observed,
    action: Action,
) -> Result<Duration, client::Error> {
    let pass = Pass { shared, seen };
    match Box::pin(pass.perform(action)).await {
        Ok(delay) => Ok(delay),
        // An API error can also be permanent, such as a webhook's denial of an eviction.
        Err(Error::Api(error)) => match seen.stall(&chain(&error), STALL) {
            Some(stall) if seen.status().phase != Phase::Switching || seen.can_return() => {
                pass.save(*seen.failed(&stall), None).await
            }
            _ => Err(error),
        },
        Err(error) => pass.save(*seen.failed(&error), None).await,
    }
}

struct Pass<'a> {
    shared: &'a Arc<Shared>,
    seen: &'a Observed,
}

impl Pass<'_> {
    async fn perform(&self, action: Action) -> Result<Duration, Error> {
        let Self { shared, seen } = *self;
        let next = match action {
            Action::Wait(activity) => return self.wait(&activity, STALL).await,
            Action::Save(status) => status,
            Action::Begin(status) => {
                for member in &status.volumes {
                    if (member.source.is_none() || status.moves(member))
                        && !location::begin_backup(shared, &seen.volumes[&member.name], &seen.operation)
                            .await?
                    {
                        return self.wait("waiting for the maintenance of the repository", CHECK_STALL).await;
                    }
                }
                status
            }
            Action::Suspect(repository, status) => {
                let is_checking = matches!(location::suspect(shared, &repository).await, Ok(false));
                if is_checking && status.failure.is_none() {
                    return self.wait("checking the backups after a failed download", CHECK_STALL).await;
                }
                status
            }
            Action::AskBudgets(all) => {
                for pod in &all {
                    if !pods::evict(shared, pod, true).await? {
                        let refusal = Error::DisruptionBudget(refs::name(pod).to_owned());
                        return self.wait(&refusal.to_string(), STALL).await;
                    }
                }
                seen.status_in(Phase::Stopping)
            }
            Action::Create(task) => {
                tasks::create(&shared.client, &task).await?;
                Box::new(seen.status().clone())
            }
            Action::Patch(name, patch) => {
                shared.client.merge_if_unchanged(&seen.volumes[&name], patch).await?;
                return Ok(Duration::ZERO);
            }
            Action::Record(name, backup) => return Box::pin(self.record(&name, backup)).await,
            Action::Stop(remaining) => return Box::pin(self.stop(&remaining)).await,
            Action::Conclude(conclusion) => return Box::pin(self.conclude(*conclusion)).await,
        };
        Ok(self.save(*next, None).await?)
    }

    async fn record(&self, name: &str, backup: Backup) -> Result<Duration, Error> {
        let Some(backup) = location::record(self.shared, name, backup).await? else {
            let limit = if self.seen.status().phase == Phase::Stopping { STALL } else { CHECK_STALL };
            return self.wait("checking the backup", limit).await;
        };
        if let Some(uid) = &self.seen.spec().snapshot_uid {
            snapshots::report(&self.shared.client, uid, Ok(&backup)).await?;
        }
        let mut status = self.seen.status().clone();
        if let Some(member) = status.volumes.iter_mut().find(|member| member.name == name) {
            member.snapshot = backup.snapshot;
        }
        Ok(self.save(status, None).await?)
    }

    /// A restore ignores disruption budgets, because the data of its pods is lost or unwanted.
    async fn stop(&self, remaining: &[Pod]) -> Result<Duration, Error> {
        let Self { shared, seen } = *self;
        for (index, pod) in remaining.iter().enumerate() {
            if seen.spec().type_ == OperationType::Restore {
                pods::delete(shared, pod, false).await?;
            } else if !pods::evict(shared, pod, false).await? {
                let refusal = Error::DisruptionBudget(refs::name(pod).to_owned());
                // If this operation has used up the budget itself, another attempt would do the same.
                if index > 0 || seen.status().pods.iter().flatten().count() > remaining.len() {
                    return Err(refusal);
                }
                return Ok(self.save(*seen.retry_or_fail(Phase::Copying, &refusal), None).await?);
            }
        }
        let grace = remaining.iter().filter_map(|pod| pod.metadata.deletion_grace_period_seconds).max();
        self.wait("stopping the pods", STALL + grace.unwrap_or(0).clamp(0, CHECK_STALL))
            .await
            .map(|_| STOPPING_POLL)
    }

    async fn conclude(&self, conclusion: Conclusion) -> Result<Duration, Error> {
        let Conclusion { switches, cleanups, patches, status, mut message } = conclusion;
        let (seen, client) = (self.seen, &self.shared.client);
        if seen.status().phase == Phase::Aborting {
            tasks::cancel(self.shared, &seen.operation).await?;
        }
        // The catalogs come first, so that a restored cluster finds every copy that pods have written to. But
        // an unreachable location must not keep the pods down.
        let published = match Box::pin(self.publish(&switches)).await {
            Err(error @ Error::Api(_)) if seen.idle() < STALL => return Err(error),
            result => result,
        };
        // The next backup also records the placement, but not which data a rollback has rejected.
        let is_rollback = switches.iter().any(|switch| switch.from.rollback);
        let is_waiting = published.is_err() && (is_rollback || seen.idle() < STALL) && !seen.is_canceled();
        for (name, patch) in &patches {
            client.merge_if_unchanged(&seen.volumes[name], patch.clone()).await?;
        }
        // A pass that only waits must not recreate the cleanups that have finished.
        if !is_waiting || !patches.is_empty() {
            for spec in cleanups {
                tasks::clean_up(client, spec).await?;
            }
        }
        if let Err(error) = published {
            let problem = format!("the backup location does not record the switch yet: {}", chain(&error));
            if is_waiting {
                return self.wait(&format!("the pods can start, but {problem}"), STALL).await;
            }
            message = format!("{message}; {problem}");
        }
        if let Some((uid, failure)) = seen.spec().snapshot_uid.as_ref().zip(status.failure.as_deref()) {
            snapshots::report(client, uid, Err(failure)).await?;
        }
        let phase = status.phase;
        self.save(status, Some(&message)).await?;
        if phase != Phase::Planning && !seen.spec().dry_run {
            self.record_event(phase == Phase::Succeeded, &message);
        }
        Ok(POLL)
    }

    async fn publish(&self, switches: &[lineage::Switch]) -> Result<(), Error> {
        for switch in switches {
            location::update(self.shared, &switch.from.name, |catalog| {
                lineage::record_switch(catalog, switch)
            })
            .await?;
        }
        Ok(())
    }

    fn record_event(&self, is_success: bool, message: &str) {
        let spec = self.seen.spec();
        let (kind, reason) = match spec.type_ {
            type_ if !is_success => (EventType::Warning, format!("Volume{type_:?}Failed")),
            OperationType::Backup if spec.trigger == Trigger::Schedule => return,
            OperationType::Backup => (EventType::Normal, "VolumeBackedUp".to_owned()),
            OperationType::Move => (EventType::Normal, "VolumeMoved".to_owned()),
            OperationType::Restore => (EventType::Normal, "VolumeRestored".to_owned()),
        };
        for volume in self.seen.volumes.values() {
            self.shared.event(volume, kind, &reason, message.to_owned());
        }
    }

    async fn wait(&self, activity: &str, limit: i64) -> Result<Duration, Error> {
        match self.seen.stall(activity, limit) {
            Some(stall) => Err(stall),
            None => Ok(self.write(self.seen.status().clone(), Some(activity)).await?),
        }
    }

    /// Records progress.
    async fn save(&self, status: OperationStatus, message: Option<&str>) -> Result<Duration, client::Error> {
        self.write(OperationStatus { progress_time: Some(clock::time()), ..status }, message).await
    }

    async fn write(
        &self,
        mut status: OperationStatus,
        message: Option<&str>,
    ) -> Result<Duration, client::Error> {
        if let Some(message) = message {
            let reason = format!("{:?}", status.phase);
            status.conditions.set(
                VolumeOperation::COMPLETE,
                status.phase == Phase::Succeeded,
                &reason,
                message,
            );
        }
        if status != *self.seen.status() {
            let operation = Box::new(VolumeOperation { status, ..self.seen.operation.clone() });
            self.shared.client.send_status(&*operation).await?;
        }
        Ok(POLL)
    }
}
