//! Executes a pod worker's actions, except container starts and stops. The `plan` module decides which
//! actions to run.

use std::{collections::BTreeMap, io, sync::Arc};

use client::{DeleteParams, error::chain};
use k8s_openapi::api::{
    core::v1::{Pod, Volume},
    node::v1::RuntimeClass,
};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    cgroup, dns, error::TearDownError, hosts, plan::Outcome, sandbox as sandbox_config, security, start,
};
use crate::{
    budget::Budget,
    cri::{self, v1},
    device, dra, env, limits, log_archive,
    references::PodReferences,
    shared::Shared,
    spec,
    volume::{self, Credentials, Failure, Work, payload},
};

/// The setup or refresh of a pod's volumes.
pub(super) struct Volumes {
    pub(super) shared: Arc<Shared>,
    pub(super) pod: Arc<Pod>,
    pub(super) hold: Arc<PodReferences>,
    pub(super) credentials: Arc<Mutex<Credentials>>,
    pub(super) pod_ips: Vec<String>,
    /// Canceled when the pod is stopping.
    pub(super) cancel: CancellationToken,
}

impl Volumes {
    /// Sets up all volumes that the pod needs. `is_refresh` is set if they have been set up before.
    pub(super) async fn mount(self, is_refresh: bool) -> Outcome {
        let Self { shared, pod, cancel, .. } = &self;
        // The files come first, because the other volumes may wait for a driver or a file server.
        let written = self.write_files().await;
        let (claims, settled) = shared.host.claims(shared, pod, is_refresh, cancel).await;
        let is_due = |volume: &Volume| {
            // A host path may be removed while the pod runs, and must not be created again.
            let is_checked = is_refresh && volume.host_path.is_some();
            !(volume::is_generated(volume) || is_checked || settled.contains(&volume.name))
        };
        let mounted = self.set_up(is_due, claims, &Credentials::default()).await;
        let outcome = mounted.and(written);
        if outcome.is_err() && !cancel.is_cancelled() {
            let volumes = shared.host.volumes_over_limit(shared, spec::uid(pod)).await;
            if !volumes.is_empty() {
                return Outcome::OverAttachmentLimit(volumes);
            }
        }
        Outcome::Volumes(outcome.map_err(|failure| failure.in_pod(pod)))
    }

    /// Refreshes only the volumes that are generated from API objects.
    pub(super) async fn refresh_files(self) -> Outcome {
        Outcome::Refreshed(self.write_files().await.map(drop))
    }

    /// Writes the generated volumes, and returns when their credentials must be refreshed.
    async fn write_files(&self) -> Result<Option<jiff::Timestamp>, Failure> {
        let Self { shared, pod, cancel, .. } = self;
        let now = shared.clock.now();
        self.hold.wait_synced().await;
        // Continue after a failure, so that tokens in other volumes are refreshed before they expire.
        let mut failed = None;
        // The lock also keeps two actions from writing the same files.
        let mut credentials = self.credentials.lock().await;
        for volume in spec::needed_volumes(pod) {
            let token_specs = payload::tokens(volume);
            let tokens = credentials.tokens.refresh(&shared.client, pod, &token_specs, now).await;
            let certificates =
                cancel.run_until_cancelled(credentials.certificates.refresh(shared, pod, volume)).await;
            let certificates = certificates.unwrap_or(Ok(())).map_err(volume::Error::Certificate);
            if let Err(error) = tokens.map_err(volume::Error::Token).and(certificates) {
                failed.get_or_insert(Failure::new(&volume.name, error));
            }
        }
        let due = credentials.tokens.due().into_iter().chain(credentials.certificates.due(now)).min();
        let written = self.set_up(volume::is_generated, BTreeMap::new(), &credentials).await;
        failed.map_or(written.map(|()| due), Err)
    }

    /// Sets up the selected volumes, and continues after a failure. `claims` has the work for resolved claims.
    async fn set_up(
        &self,
        is_selected: impl Fn(&Volume) -> bool,
        mut claims: BTreeMap<String, Result<Work, Failure>>,
        credentials: &Credentials,
    ) -> Result<(), Failure> {
        let Self { shared, pod, hold, pod_ips, .. } = self;
        let (mut works, mut failed) = (Vec::new(), None);
        {
            let (host_ips, allocatable) = (shared.host_ips(), shared.allocatable());
            let (texts, certificates) = (credentials.tokens.texts(), credentials.certificates.issued());
            let inputs = payload::Inputs {
                facts: env::Facts { pod, pod_ips, host_ips: &host_ips, allocatable: &allocatable },
                sources: &**hold,
                tokens: &texts,
                certificates: &certificates,
                trust_bundles: &|source| hold.trust_bundles(source),
                budget: Budget::new("the files of the pod's volumes", limits::POD_FILES_BYTES_MAX),
            };
            for volume in spec::needed_volumes(pod).into_iter().filter(|volume| is_selected(volume)) {
                match claims.remove(&volume.name).unwrap_or_else(|| volume::plan_setup(&inputs, volume)) {
                    Ok(work) => works.push((volume.clone(), work)),
                    Err(failure) => drop(failed.get_or_insert(failure)),
                }
            }
        }
        shared.host.set_up_volumes(shared, pod, works).await?;
        failed.map_or(Ok(()), Err)
    }
}

/// Creates the sandbox, with the directories it needs, once the pod's ResourceClaims are prepared.
pub(super) async fn sandbox(shared: Arc<Shared>, pod: Arc<Pod>, attempt: u32) -> Outcome {
    if let Err(why) = Box::pin(dra::prepare::prepare(&shared, &pod)).await {
        return Outcome::Unprepared(why);
    }
    let outcome = create_sandbox(&shared, &pod, attempt).await;
    // Ask only after a failure, which saves each pod a call.
    if outcome.is_err()
        && !spec::host_network(&pod)
        && let Ok(status) = shared.runtime.status().await
        && let Some(network) = status.conditions.iter().find(|c| c.r#type == "NetworkReady" && !c.status)
    {
        return Outcome::NetworkNotReady(format!("{}: {}", network.reason, network.message));
    }
    Outcome::Sandbox(outcome)
}

async fn create_sandbox(shared: &Shared, pod: &Pod, attempt: u32) -> cri::Result<()> {
    let failed = |e: io::Error| cri::Error::new(cri::Kind::Failed, e.to_string());
    if let Some(name) = hosts::oversized_fqdn(pod, &shared.options.cluster_domain) {
        let why = format!(
            "FQDN {name} is too long (64 characters is the max, {} characters requested)",
            name.len()
        );
        return Err(cri::Error::new(cri::Kind::Failed, why));
    }
    let handler = handler(shared, pod).await?;
    let allocated = Box::pin(device::allocate::allocate_all(shared, pod)).await;
    allocated.map_err(|why| cri::Error::new(cri::Kind::Failed, chain(&why)))?;
    let users = shared.host.user_namespace(&shared.options, pod).map_err(failed)?;
    if users.is_some() && !supports_users(&shared.runtime.handlers().await?, &handler) {
        // Fail instead of running the pod with less isolation than it requested.
        let why = if handler.is_empty() {
            "can't set `spec.hostUsers: false`, runtime does not support user namespaces".to_owned()
        } else {
            format!(
                "can't set `spec.hostUsers: false`, RuntimeClass handler {handler:?} does not support user namespaces"
            )
        };
        return Err(cri::Error::new(cri::Kind::Failed, why));
    }
    let resolv_conf = shared.host.prepare_sandbox(&shared.options, pod).await.map_err(failed)?;
    if shared.log_archive.is_some() {
        let described = Arc::new(Pod { metadata: pod.metadata.clone(), ..Pod::default() });
        log_archive::describe(shared, vec![described]).await;
    }
    let (dns, warnings) = dns::of(pod, &shared.options, &resolv_conf);
    for (reason, message) in warnings {
        shared.events(pod).warning(reason, message);
    }
    let mut config = sandbox_config::config(pod, &shared.options, attempt, dns, users);
    let linux = config.linux.get_or_insert_default();
    let granted = shared.host.volume_groups(&shared.options, pod).map_err(failed)?;
    security::add_groups(&mut linux.security_context.get_or_insert_default().supplemental_groups, granted);
    // A runtime that sizes a VM must not give the guest the hypervisor's share.
    let (own, overhead) = crate::resources::split_overhead(pod);
    (linux.resources, linux.overhead) = (Some(cgroup::of_pod(shared, &own)), overhead);
    shared.runtime.run_sandbox(config, &handler).await?;
    Ok(())
}

/// Returns the runtime handler of the pod's RuntimeClass, or an empty string for the default handler.
async fn handler(shared: &Shared, pod: &Pod) -> cri::Result<String> {
    let Some(name) = spec::of(pod).runtime_class_name.as_deref().filter(|name| !name.is_empty()) else {
        return Ok(String::new());
    };
    if let Some(class) = shared.runtime_classes.as_ref().and_then(|classes| classes.by_name(name)) {
        return Ok(class.handler.clone());
    }
    // The cache may not have a new class yet.
    let class = shared.client.all::<RuntimeClass>().get(name).await;
    let failed = |e| cri::Error::new(cri::Kind::Failed, format!("failed to lookup RuntimeClass {name}: {e}"));
    class.map(|class| class.handler).map_err(failed)
}

fn supports_users(handlers: &[v1::RuntimeHandler], name: &str) -> bool {
    let handler = handlers.iter().find(|handler| handler.name == name);
    handler.and_then(|handler| handler.features.as_ref()).is_some_and(|features| features.user_namespaces)
}

/// Stops a sandbox.
pub(super) async fn stop_sandbox(shared: Arc<Shared>, id: String) -> Outcome {
    Outcome::StoppedSandbox(shared.runtime.stop_sandbox(&id).await)
}

/// Removes a sandbox.
pub(super) async fn remove_sandbox(shared: Arc<Shared>, id: String) -> Outcome {
    Outcome::Removed(shared.runtime.remove_sandbox(&id).await)
}

/// Removes a dead container, its logs and its termination message.
pub(super) async fn remove_container(
    shared: Arc<Shared>,
    pod: Arc<Pod>,
    id: String,
    name: String,
    restarts: u32,
) -> Outcome {
    let outcome = shared.runtime.remove_container(&id).await;
    if outcome.is_ok() {
        let options = &shared.options;
        let logs = options.log_dir_of(&pod);
        let message_file = start::termination_file(&options.pod_dir(spec::uid(&pod)), &name, restarts);
        let log = logs.join(start::log_path(&name, restarts));
        log_archive::keep(&shared, &logs).await;
        shared.host.remove_container_files(message_file, log).await;
    }
    Outcome::Removed(outcome)
}

/// Deletes a terminated pod's files. Needs neither the API server nor free space. Logs are removed last,
/// because eviction waits for them to disappear.
pub(super) async fn discard(shared: Arc<Shared>, pod: Arc<Pod>, containers: Vec<String>) -> Outcome {
    let (options, uid) = (&shared.options, spec::uid(&pod));
    let pod_dir = options.pod_dir(uid);
    let scratch = volume::scratch(&pod).map(|volume| volume::path(&pod_dir, volume));
    // Also remove the termination message files and the hosts file, because containers can write to them too.
    let written = scratch.chain(super::start::WRITABLE_ENTRIES.map(|name| pod_dir.join(name))).collect();
    shared.host.remove_dirs(written).await;
    for id in containers {
        if let Err(error) = shared.runtime.remove_container(&id).await {
            warn!(pod = spec::full_name(&pod), %error, "a container could not be removed to free the disk");
        }
    }
    let logs = options.log_dir_of(&pod);
    log_archive::keep(&shared, &logs).await;
    shared.host.remove_dirs(vec![logs]).await;
    Outcome::Discarded
}

/// Releases the pod's resources outside the runtime.
pub(super) async fn tear_down(shared: Arc<Shared>, pod: Arc<Pod>) -> Outcome {
    Outcome::TornDown(release_resources(&shared, spec::uid(&pod)).await)
}

/// Tears down a pod's volumes and unprepares its ResourceClaims concurrently, so that a slow driver in one
/// step does not delay the other.
pub(super) async fn release_resources(shared: &Arc<Shared>, uid: &str) -> Result<(), TearDownError> {
    Box::pin(cgroup::remove_pod(shared, uid)).await;
    let claims = Box::pin(dra::prepare::unprepare(&shared.dra, uid));
    let (volumes, claims) = tokio::join!(shared.host.tear_down_volumes(shared, uid), claims);
    volumes?;
    Ok(claims?)
}

/// Deletes the pod from the API after its final status has been written.
pub(super) async fn delete(shared: Arc<Shared>, pod: Arc<Pod>) -> Outcome {
    shared.reporter.flushed(spec::uid(&pod)).await;
    let deletion = DeleteParams::of_uid(spec::uid(&pod)).grace_period(0);
    let outcome =
        shared.client.namespaced::<Pod>(spec::namespace(&pod)).delete_with(spec::name(&pod), &deletion).await;
    Outcome::Deleted(match outcome {
        // The pod was already deleted or replaced.
        Err(e) if e.is_not_found() || e.is_conflict() => Ok(()),
        other => other,
    })
}
