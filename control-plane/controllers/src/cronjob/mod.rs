//! The CronJob controller. Creates a Job at each scheduled time.
//!
//! Owns the CronJob's Jobs and status. A Job's name is derived from its scheduled time, so a crash between
//! creating and recording it cannot cause a duplicate.

mod apply;
mod plan;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, Written, clock,
    driver::{After, Reconcile},
    events::Recorder,
};
use k8s_openapi::api::batch::v1::{CronJob, Job};

use crate::{Options, catalog::READ, claim, limits};

struct Controller {
    client: Client,
    recorder: Recorder,
    crons: Informer<CronJob>,
    jobs: Informer<Job>,
    /// Status updates and Job creations that the caches must reflect before the next reconcile.
    written: Written,
    created: Written,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "batch", &["cronjobs", "jobs"])
        .allow(&["create", "delete"], "batch", &["jobs"])
        .allow(&["update"], "batch", &["cronjobs/status", "cronjobs/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("cronjob-controller"),
        crons: context.informers.get(),
        jobs: context.informers.get(),
        written: Written::default(),
        created: Written::default(),
    };
    let queue = Queue::default();
    controller.crons.on_change({
        let queue = queue.clone();
        move |change| {
            // A new schedule takes effect at its next time, instead of making up for one in the past.
            let delay = change.old.as_deref().zip(change.new.as_deref()).and_then(|(old, new)| {
                let is_same =
                    old.spec.schedule == new.spec.schedule && old.spec.time_zone == new.spec.time_zone;
                if is_same { None } else { plan::plan(new, &[], clock::now()).recheck }
            });
            queue.add_after(change.key(), delay.unwrap_or_default());
        }
    });
    context
        .controller_with_queue("cronjob", queue)
        .watches(&controller.jobs, |change| change.owners::<CronJob>())
        .run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(cron) = self.crons.get(key) else {
            self.written.forget(key);
            self.created.forget(key);
            return Ok(After::Change);
        };
        let seen = self.written.is_seen(key, self.crons.revision())
            && self.created.is_seen(key, self.jobs.revision());
        if !seen {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        let jobs = claim::owned(&self.jobs, &*cron);
        let plan = plan::plan(&cron, &jobs, clock::now());
        self.apply(&cron, plan).await
    }
}
