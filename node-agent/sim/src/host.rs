//! Simulated file and network operations of an in-memory machine.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod, Probe, Volume};
use node_agent::{
    Options,
    cri::v1,
    gc::log_links::Link,
    host::{Claims, Host, Local, LogDirs},
    manifest::ManifestDirectory,
    pod::{ConfigError, allocation::Record, hook, observed, start::Start},
    probe::{
        ProbeKind,
        check::{ProbeResult, Subject},
    },
    shared::Shared,
    spec::{self, Role},
    sys::{Facts, clock},
    volume::{self, Failure, Work, mounts::Images},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Machine,
    annotations::{self, Behavior},
    limits, runtime,
    state::State,
};

#[async_trait]
impl Host for Machine {
    async fn facts(&self, _: &Options) -> Facts {
        Facts {
            cpus: self.0.options.cpus,
            memory_bytes: self.0.options.memory_bytes,
            disk_bytes: limits::DISK_BYTES,
            boot_id: self.boot_id(),
            kernel: "simulated".into(),
            os_image: "Simulated".into(),
            architecture: "amd64".into(),
            apparmor: true,
            ..Facts::default()
        }
    }

    fn manifests(&self, _: &Options) -> Option<ManifestDirectory> {
        None
    }

    async fn pods_with_files(&self, options: &Options) -> LogDirs {
        if self.has_disk() {
            return Local.pods_with_files(options).await;
        }
        self.with(|state, _| state.files.keys().map(|uid| (uid.clone(), Vec::new())).collect())
    }

    fn load_record(&self, _: &Options, uid: &str) -> Option<Record> {
        self.with(|state, _| state.files.get(uid)?.record.as_deref().cloned())
    }

    fn save_record(&self, _: &Options, uid: &str, record: &Record) -> io::Result<()> {
        if record.pod_limits_due || !record.applied.is_empty() || !record.again.is_empty() {
            self.with(|state, _| {
                state.files.entry(uid.to_owned()).or_default().record = Some(Box::new(record.clone()))
            });
        }
        Ok(())
    }

    async fn claims(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        is_refresh: bool,
        cancel: &CancellationToken,
    ) -> Claims {
        if self.has_disk() {
            return Local.claims(shared, pod, is_refresh, cancel).await;
        }
        let volumes = spec::of(pod).volumes.iter().flatten();
        let claims =
            volumes.filter(|volume| volume.csi.is_some() || client::volumes::claim_of(pod, volume).is_some());
        (BTreeMap::new(), claims.map(|volume| volume.name.clone()).collect())
    }

    async fn set_up_volumes(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        works: Vec<(Volume, Work)>,
    ) -> Result<(), Failure> {
        // An invalid annotation is reported when the container starts.
        let ready_after = annotations::ready_after(pod).unwrap_or(None);
        self.with(|state, _| {
            state.files.entry(spec::uid(pod).to_owned()).or_default().ready_after = ready_after
        });
        if self.has_disk() { Local.set_up_volumes(shared, pod, works).await } else { Ok(()) }
    }

    async fn volumes_over_limit(&self, _: &Shared, _: &str) -> Vec<String> {
        Vec::new()
    }

    async fn tear_down_volumes(&self, shared: &Arc<Shared>, uid: &str) -> Result<(), volume::Error> {
        if self.has_disk() { Local.tear_down_volumes(shared, uid).await } else { Ok(()) }
    }

    async fn volumes_in_use(&self, _: &Shared) -> Option<Vec<String>> {
        Some(Vec::new())
    }

    fn local_volumes(&self, options: &Options) -> Option<volume::local::Directory> {
        Local.local_volumes(options).filter(|_| self.has_disk())
    }

    fn user_namespace(&self, _: &Options, _: &Pod) -> io::Result<Option<v1::UserNamespace>> {
        Ok(None)
    }

    fn volume_groups(&self, _: &Options, _: &Pod) -> io::Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn prepare_sandbox(&self, _: &Options, _: &Pod) -> io::Result<String> {
        Ok(String::new())
    }

    fn prepare_container(
        &self,
        start: &Start,
        container: &Container,
        _: &[(String, String)],
        _: &Images,
    ) -> Result<(Vec<v1::Mount>, Vec<v1::Device>), ConfigError> {
        let role = spec::container(&start.pod, &container.name).map_or(Role::Regular, |(role, _)| role);
        let behavior = Behavior::of(&start.pod, role)?;
        self.with(|state, _| {
            let behaviors = &mut state.files.entry(spec::uid(&start.pod).to_owned()).or_default().behaviors;
            behaviors.retain(|(name, _)| *name != container.name);
            behaviors.push((container.name.clone(), behavior));
            behaviors.shrink_to_fit();
        });
        Ok((Vec::new(), Vec::new()))
    }

    fn link_log(&self, _: &Options, _: &Link) {}

    fn termination_message(&self, _: &observed::Container, _: &Path, _: &Path) -> String {
        String::new()
    }

    async fn remove_container_files(&self, _: PathBuf, _: PathBuf) {}

    async fn remove_dirs(&self, dirs: Vec<PathBuf>) {
        // The directory of a pod is named by its UID.
        for name in dirs.iter().filter_map(|dir| dir.file_name()?.to_str()) {
            self.with(|state, _| state.files.remove(name));
        }
        if self.has_disk() {
            Local.remove_dirs(dirs).await;
        }
    }

    async fn probe(&self, subject: &Subject, probe_kind: ProbeKind, _: &Probe) -> ProbeResult {
        let is_ready = |state: &mut State, now: Timestamp| {
            let container = state.containers.get(&runtime::number(&subject.container_id))?;
            let delay = state.files.get(&state.sandboxes.get(&container.sandbox)?.pod.uid)?.ready_after?;
            Some(clock::remaining(container.started_at?, now) >= delay)
        };
        if probe_kind != ProbeKind::Readiness || self.with(is_ready) == Some(true) {
            return ProbeResult::Success;
        }
        ProbeResult::Failure(format!(
            "the simulated container is not ready; see the annotation {}",
            annotations::READY_AFTER
        ))
    }

    async fn hook(&self, target: &hook::Target<'_>, handler: &LifecycleHandler) -> Result<(), hook::Error> {
        if handler.http_get.is_some() { Ok(()) } else { hook::run(target, handler).await }
    }
}
