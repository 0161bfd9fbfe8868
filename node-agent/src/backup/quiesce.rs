//! Quiesces the pods that use a volume by running their backup hooks and freezing them.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use client::volumes::annotation;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::{sync::OwnedSemaphorePermit, time::timeout};
use tracing::info;

use super::Error;
use crate::{
    cri::{self, labels, v1},
    limits, resources,
    shared::Shared,
    spec,
    sys::{cgroup, freezer::Freeze},
};

/// Pod annotation: the maximum time a backup may freeze the pod. `0s` disables freezing.
pub(super) const FREEZE_TIMEOUT: &str = "volumes.kontiki.io/freeze-timeout";
/// Pod annotation: a command to run before the freeze, as a JSON array.
const PRE_HOOK: &str = "volumes.kontiki.io/pre-backup";
/// Pod annotation: a command to run after the freeze, as a JSON array.
const POST_HOOK: &str = "volumes.kontiki.io/post-backup";
/// Pod annotation: the container in which both hooks run. Defaults to the first container.
const HOOK_CONTAINER: &str = "volumes.kontiki.io/hook-container";

/// The pods that use a volume.
#[derive(Default)]
pub(super) struct Writers {
    pub(super) pods: Vec<Writer>,
    /// How long the pods were frozen.
    pub(super) frozen: Mutex<Duration>,
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    pod: Arc<Pod>,
    freeze_timeout: Duration,
    container: String,
    pre_hook: Vec<String>,
    post_hook: Vec<String>,
    needs_post_hook: AtomicBool,
    _lock: OwnedSemaphorePermit,
}

impl Writers {
    /// Whether a pod has opted out of the freeze, so that writes during the backup are expected.
    pub(super) fn may_write(&self) -> bool {
        self.pods.iter().any(|writer| writer.freeze_timeout.is_zero())
    }

    /// The longest freeze that all pods allow, or `None` if no pod is frozen.
    pub(super) fn freeze_timeout(&self) -> Option<Duration> {
        self.pods.iter().map(|writer| writer.freeze_timeout).filter(|limit| !limit.is_zero()).min()
    }

    /// Runs `work` with the pods frozen, between the pre- and post-backup hooks. Dropping the future thaws
    /// the pods, but the caller must then run the post-backup hooks.
    pub(super) async fn quiesce<T>(&self, work: BoxFuture<'_, Result<T, Error>>) -> Result<T, Error> {
        for writer in &self.pods {
            writer.needs_post_hook.store(true, Ordering::Relaxed);
            writer.run_hook(PRE_HOOK, &writer.pre_hook).await?;
        }
        let outcome = self.freeze(work).await;
        self.run_post_hooks().await?;
        outcome
    }

    /// Runs the post-backup hooks that are due.
    pub(super) async fn run_post_hooks(&self) -> Result<(), Error> {
        let mut outcome = Ok(());
        for writer in &self.pods {
            if writer.needs_post_hook.load(Ordering::Relaxed) {
                outcome = outcome.and(writer.run_hook(POST_HOOK, &writer.post_hook).await);
                writer.needs_post_hook.store(false, Ordering::Relaxed);
            }
        }
        outcome
    }

    async fn freeze<T>(&self, work: BoxFuture<'_, Result<T, Error>>) -> Result<T, Error> {
        let Some(limit) = self.freeze_timeout() else { return work.await };
        let (mut groups, mut pauses) = (Vec::new(), Vec::new());
        for Writer { shared, pod, .. } in self.pods.iter().filter(|writer| !writer.freeze_timeout.is_zero()) {
            groups.push(resources::cgroup_parent(&shared.options.cgroup_root, pod));
            pauses.push(shared.probe_pauses.pause(spec::uid(pod)));
        }
        let started = tokio::time::Instant::now();
        let frozen = async {
            let freeze = Freeze::begin(Path::new(cgroup::MOUNT), &groups, limit).await;
            let _freeze = freeze.map_err(Error::io("freeze the pods"))?;
            work.await
        };
        let outcome = timeout(limit, frozen).await;
        *self.frozen.lock() = started.elapsed();
        info!(cgroups = ?groups, frozen_for = ?started.elapsed(), "thawed pods after a volume backup");
        outcome.map_err(|_| Error::FreezeTimeout { limit })?
    }
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, pod: Arc<Pod>, lock: OwnedSemaphorePermit) -> Result<Self, Error> {
        let invalid = |key, expected| Error::Annotation { pod: spec::full_name(&pod), key, expected };
        let hook = |key: &'static str| {
            api::json::from_str::<Vec<String>>(annotation(&pod.metadata, key).unwrap_or("[]"))
                .map_err(|_| invalid(key, "a JSON array of strings"))
        };
        let (pre_hook, post_hook) = (hook(PRE_HOOK)?, hook(POST_HOOK)?);
        let freeze_timeout = annotation(&pod.metadata, FREEZE_TIMEOUT)
            .map_or(Some(limits::FREEZE_TIMEOUT), |text| go_duration::parse(text).ok())
            .filter(|limit| *limit <= limits::FREEZE_TIMEOUT_MAX)
            .ok_or_else(|| invalid(FREEZE_TIMEOUT, "a duration of at most 10m"))?;
        let container = match annotation(&pod.metadata, HOOK_CONTAINER) {
            Some(name) => spec::container(&pod, name).map(|_| name.to_owned()),
            None => spec::regular(&pod).first().map(|container| container.name.clone()),
        };
        let container = container.ok_or_else(|| invalid(HOOK_CONTAINER, "the name of a container"))?;
        let needs_post_hook = AtomicBool::new(false);
        Ok(Self { shared, pod, freeze_timeout, container, pre_hook, post_hook, needs_post_hook, _lock: lock })
    }

    /// Runs a backup hook. Does nothing if the container is not running.
    async fn run_hook(&self, key: &'static str, command: &[String]) -> Result<(), Error> {
        if command.is_empty() {
            return Ok(());
        }
        let selector = cri::Selector::from([
            (labels::POD_UID.to_owned(), spec::uid(&self.pod).to_owned()),
            (labels::CONTAINER_NAME.to_owned(), self.container.clone()),
        ]);
        let mut containers = self.shared.runtime.list_containers(selector).await?;
        containers.retain(|container| container.state() == v1::ContainerState::ContainerRunning);
        let Some(container) = containers.first() else { return Ok(()) };
        let done = self
            .shared
            .runtime
            .exec_sync(&container.id, command.to_vec(), limits::BACKUP_HOOK_TIMEOUT_S)
            .await?;
        if done.exit_code == 0 {
            return Ok(());
        }
        let output = cri::exec_output(&done).chars().take(limits::BACKUP_OUTPUT_CHARS_MAX).collect();
        Err(Error::Hook { pod: spec::full_name(&self.pod), key, code: done.exit_code, output })
    }
}
