//! Applies a CronJob plan: Jobs, status and events.

use client::{Error, ObjectKey, driver::After, refs, typed::DeleteParams};
use k8s_openapi::api::batch::v1::{CronJob, Job};

use super::{Controller, plan::Plan};
use crate::{podcontrol::error_message, writes::if_found};

impl Controller {
    pub(super) async fn apply(&self, cron: &CronJob, mut plan: Plan) -> Result<After, Error> {
        let key = ObjectKey::of(&cron.metadata);
        for (kind, reason, message) in &plan.events {
            self.recorder.event(&refs::object_reference(cron), *kind, reason, message);
        }
        // Old Jobs that cannot be deleted must not stop the schedule.
        let mut trimmed = Ok(());
        for job in &plan.delete {
            trimmed = trimmed.and(self.delete(cron, job).await);
        }
        for job in &plan.replace {
            self.delete(cron, job).await?;
        }
        let created = match &plan.create {
            Some(job) => self.create(cron, job).await,
            None => Ok(None),
        };
        match &created {
            Ok(Some(job)) => {
                self.created.note(&key, refs::revision(&job.metadata));
                plan.status.active.get_or_insert_default().push(refs::object_reference(job));
            }
            Ok(None) => {}
            // The run stays due.
            Err(_) => {
                plan.status.last_schedule_time = cron.status.clone().unwrap_or_default().last_schedule_time
            }
        }
        // Write the status after creating the Job. The Job's deterministic name makes a retry harmless,
        // whereas writing the status first could lose a run.
        if cron.status.as_ref() != Some(&plan.status) {
            let changed = CronJob { status: Some(plan.status.clone()), ..cron.clone() };
            let written = self.client.update_status(&changed).await?;
            self.written.note(&key, refs::revision(&written.metadata));
        }
        created?;
        // The next scheduled time retries the deletions. An error's backoff could delay that run.
        plan.recheck.map_or(trimmed.map(|()| After::Change), |delay| Ok(After::Delay(delay)))
    }

    /// Creates the Job. Returns `None` if a Job of another owner has its name.
    async fn create(&self, cron: &CronJob, job: &Job) -> Result<Option<Job>, Error> {
        match self.client.create(job).await {
            Ok(created) => {
                self.recorder.normal(
                    cron,
                    "SuccessfulCreate",
                    format!("Created job {}", refs::name(&created)),
                );
                Ok(Some(created))
            }
            Err(error) if error.is_already_exists() => {
                // The cache may lack a Job from an earlier attempt, which the concurrency policy must cover.
                let found = self.client.namespaced::<Job>(refs::namespace(job)).get(refs::name(job)).await?;
                Ok(refs::is_controlled_by(&found.metadata, refs::uid(cron)).then_some(found))
            }
            Err(error) => {
                if !error.is_namespace_terminating() {
                    self.recorder.warning(
                        cron,
                        "FailedCreate",
                        format!("Error creating job: {}", error_message(&error)),
                    );
                }
                Err(error)
            }
        }
    }

    async fn delete(&self, cron: &CronJob, job: &Job) -> Result<(), Error> {
        let deleted = if_found(self.client.delete_seen_with(job, DeleteParams::background()).await);
        if let Err(error) = &deleted {
            self.recorder.warning(
                cron,
                "FailedDelete",
                format!("Error deleting job: {}", error_message(error)),
            );
        }
        if deleted?.is_some() {
            self.recorder.normal(cron, "SuccessfulDelete", format!("Deleted job {}", refs::name(job)));
        }
        Ok(())
    }
}
