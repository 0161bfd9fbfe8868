//! The agent's operations on its machine, other than runtime calls: pod files and connections to pods.
//!
//! Pod workers access files, sockets and threads only through [`Host`]. The decision logic lives outside this
//! trait, so simulated nodes share it with real ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod, Probe, Volume};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    Options,
    cri::v1,
    csi,
    gc::{self, log_links::Link},
    manifest::ManifestDirectory,
    pod::{ConfigError, allocation::Record, hook, observed, start::Start, termination_log, users},
    probe::{
        ProbeKind,
        check::{self, ProbeResult, Subject},
    },
    shared::Shared,
    spec,
    sys::{Facts, tree},
    volume::{self, Failure, Work, mounts::Images, persistent},
};

/// The pending setup work for a pod's PVCs, by volume name, and the names of the volumes that are already set
/// up.
pub type Claims = (BTreeMap<String, Result<Work, Failure>>, BTreeSet<String>);

/// The log directories of each pod, by UID. The list is empty for a pod that has no logs.
pub type LogDirs = BTreeMap<String, Vec<PathBuf>>;

/// The machine that a node runs on.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// Reads the machine's current capacity and system information.
    async fn facts(&self, options: &Options) -> Facts;
    /// Returns the static pod manifest directory, if the host supports static pods.
    fn manifests(&self, options: &Options) -> Option<ManifestDirectory>;
    /// Lists the pods that have a pod directory or logs.
    async fn pods_with_files(&self, options: &Options) -> LogDirs;
    /// Loads a pod's resource allocation checkpoint, if any.
    fn load_record(&self, options: &Options, uid: &str) -> Option<Record>;
    /// Saves a pod's resource allocation checkpoint.
    fn save_record(&self, options: &Options, uid: &str, record: &Record) -> io::Result<()>;

    /// Resolves a pod's claims to volumes and has storage drivers publish them. `is_refresh` is set if
    /// all of its volumes have been set up before.
    async fn claims(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        is_refresh: bool,
        cancel: &CancellationToken,
    ) -> Claims;
    /// Sets up or refreshes volumes. Called again when the pod's labels or annotations change.
    async fn set_up_volumes(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        works: Vec<(Volume, Work)>,
    ) -> Result<(), Failure>;
    /// Returns the pod's volumes that exceed the node's attachment limit.
    async fn volumes_over_limit(&self, shared: &Shared, uid: &str) -> Vec<String>;
    /// Tears down all volumes of a terminated pod.
    async fn tear_down_volumes(&self, shared: &Arc<Shared>, uid: &str) -> Result<(), volume::Error>;
    /// Returns the volumes that must stay attached, or `None` if that cannot be determined now.
    async fn volumes_in_use(&self, shared: &Shared) -> Option<Vec<String>>;
    /// Returns the local persistent volume directory, if the host has one.
    fn local_volumes(&self, options: &Options) -> Option<volume::local::Directory>;

    /// Returns the pod's user namespace, if it requests one.
    fn user_namespace(&self, options: &Options, pod: &Pod) -> io::Result<Option<v1::UserNamespace>>;
    /// Returns the supplemental groups that the pod's volumes grant.
    fn volume_groups(&self, options: &Options, pod: &Pod) -> io::Result<Vec<i64>>;
    /// Creates a sandbox's directories and returns the host's resolver configuration.
    async fn prepare_sandbox(&self, options: &Options, pod: &Pod) -> io::Result<String>;
    /// Creates a container's files and returns its mounts and devices.
    fn prepare_container(
        &self,
        start: &Start,
        container: &Container,
        variables: &[(String, String)],
        images: &Images,
    ) -> Result<(Vec<v1::Mount>, Vec<v1::Device>), ConfigError>;
    /// Creates the symlink that log collectors use to find a container's log.
    fn link_log(&self, options: &Options, link: &Link);
    /// The termination message of a container, from its file or its log.
    fn termination_message(&self, container: &observed::Container, file: &Path, log: &Path) -> String;
    /// Removes the termination message and the logs of a container.
    async fn remove_container_files(&self, file: PathBuf, log: PathBuf);
    /// Removes directories. Failures are logged and retried by the next cleanup.
    async fn remove_dirs(&self, dirs: Vec<PathBuf>);

    /// Runs a probe once.
    async fn probe(&self, subject: &Subject, probe_kind: ProbeKind, probe: &Probe) -> ProbeResult;
    /// Runs a lifecycle hook to completion. Cancel-safe.
    async fn hook(&self, target: &hook::Target<'_>, hook: &LifecycleHandler) -> Result<(), hook::Error>;
}

/// The machine on which this process runs.
#[derive(Debug)]
pub struct Local;

#[async_trait]
impl Host for Local {
    async fn facts(&self, options: &Options) -> Facts {
        let root = options.root_dir.clone();
        tokio::task::spawn_blocking(move || Facts::read(&root)).await.unwrap_or_default()
    }

    fn manifests(&self, options: &Options) -> Option<ManifestDirectory> {
        Some(ManifestDirectory::new(options))
    }

    async fn pods_with_files(&self, options: &Options) -> LogDirs {
        let (pods_dir, log_root) = (options.pods_dir(), options.log_root());
        let list = move || {
            let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
            let name = |entry: &std::fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
            let mut pods: LogDirs = entries(&pods_dir).map(|entry| (name(&entry), Vec::new())).collect();
            // A pod that mounts `/var/log` can create any entry here, such as a symlink or `a_b_..`.
            for entry in entries(&log_root).filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
            {
                if let [_namespace, _name, uid] = name(&entry).split('_').collect::<Vec<_>>()[..]
                    && !matches!(uid, "" | "." | "..")
                {
                    pods.entry(uid.to_owned()).or_default().push(entry.path());
                }
            }
            pods
        };
        tokio::task::spawn_blocking(list).await.unwrap_or_default()
    }

    fn load_record(&self, options: &Options, uid: &str) -> Option<Record> {
        Record::load(&options.pod_dir(uid))
    }

    fn save_record(&self, options: &Options, uid: &str, record: &Record) -> io::Result<()> {
        record.save(&options.pod_dir(uid))
    }

    async fn claims(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        is_refresh: bool,
        cancel: &CancellationToken,
    ) -> Claims {
        persistent::resolve_claims(shared, pod, &shared.options.pod_dir(spec::uid(pod)), is_refresh, cancel)
            .await
    }

    async fn set_up_volumes(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        works: Vec<(Volume, Work)>,
    ) -> Result<(), Failure> {
        let (pod_dir, now) = (shared.options.pod_dir(spec::uid(pod)), shared.clock.now());
        // Continue with the other volumes after a failure.
        let mut outcome = Ok(());
        for work in works {
            let plugin = volume::plugin_name(&work.0);
            let (name, is_slow) = (work.0.name.clone(), work.1.may_change_ownership(pod));
            let one =
                volume::set_up(Arc::clone(&shared.kernel), Arc::clone(pod), pod_dir.clone(), vec![work], now);
            let one = shared.measurements.storage_operation("volume_mount", plugin, one);
            let warn = || {
                let text = format!(
                    "Setting volume ownership for {name} is taking longer than expected, consider using \
                     fsGroupChangePolicy OnRootMismatch"
                );
                shared.events(pod).warning("VolumePermissionChangeInProgress", text);
            };
            let one = Box::pin(one);
            outcome = outcome.and(if is_slow { volume::with_warnings(one, warn).await } else { one.await });
        }
        outcome
    }

    async fn volumes_over_limit(&self, shared: &Shared, uid: &str) -> Vec<String> {
        csi::attachment::over_limit(shared, uid).await
    }

    async fn tear_down_volumes(&self, shared: &Arc<Shared>, uid: &str) -> Result<(), volume::Error> {
        // All volumes are torn down together, so the metric has no plugin name.
        let all = Box::pin(volume::tear_down_all(shared, uid));
        shared.measurements.storage_operation("volume_unmount", "", all).await
    }

    async fn volumes_in_use(&self, shared: &Shared) -> Option<Vec<String>> {
        shared.csi.in_use().await
    }

    fn local_volumes(&self, options: &Options) -> Option<volume::local::Directory> {
        Some(volume::local::Directory::new(&options.root_dir))
    }

    fn user_namespace(&self, options: &Options, pod: &Pod) -> io::Result<Option<v1::UserNamespace>> {
        users::of(pod, options)
    }

    fn volume_groups(&self, options: &Options, pod: &Pod) -> io::Result<Vec<i64>> {
        persistent::groups(pod, &options.pod_dir(spec::uid(pod)))
    }

    async fn prepare_sandbox(&self, options: &Options, pod: &Pod) -> io::Result<String> {
        tokio::fs::create_dir_all(options.log_dir_of(pod)).await?;
        let path = options.resolv_conf.clone();
        tokio::task::spawn_blocking(move || read_system_file(&path)).await?
    }

    fn prepare_container(
        &self,
        start: &Start,
        container: &Container,
        variables: &[(String, String)],
        images: &Images,
    ) -> Result<(Vec<v1::Mount>, Vec<v1::Device>), ConfigError> {
        let prepare = || -> Result<_, ConfigError> {
            let mounts = start.mounts(container, variables, images)?;
            let pod_dir = start.shared.options.pod_dir(spec::uid(&start.pod));
            Ok((mounts, volume::mounts::devices(&start.pod, container, &pod_dir)?))
        };
        // A lookup in a volume hangs while its file server does, and many mounts or deep paths take seconds.
        // Neither must stall other tasks.
        let has_workers =
            tokio::runtime::Handle::current().runtime_flavor() == tokio::runtime::RuntimeFlavor::MultiThread;
        if has_workers { tokio::task::block_in_place(prepare) } else { prepare() }
    }

    fn link_log(&self, options: &Options, link: &Link) {
        // Ignore a failure. The next periodic check of container logs retries creating the link and reports
        // any error.
        drop(link.create(&options.log_links_dir()));
    }

    fn termination_message(&self, container: &observed::Container, file: &Path, log: &Path) -> String {
        termination_log::of(container, file, log)
    }

    async fn remove_container_files(&self, file: PathBuf, log: PathBuf) {
        let older = gc::logs::rotated_files(&log).unwrap_or_default();
        for path in older.into_iter().chain([log, file]) {
            if let Err(e) = volume::ignore_missing(tokio::fs::remove_file(&path).await) {
                warn!(path = %path.display(), error = %e, "a file of a removed container could not be deleted");
            }
        }
    }

    async fn remove_dirs(&self, dirs: Vec<PathBuf>) {
        let remove = move || {
            for dir in dirs {
                if let Err(error) = tree::remove(&dir) {
                    warn!(path = %dir.display(), %error, "a directory of an orphaned pod could not be removed");
                }
            }
        };
        if tokio::task::spawn_blocking(remove).await.is_err() {
            warn!("removing the directories of an orphaned pod was interrupted");
        }
    }

    async fn probe(&self, subject: &Subject, _: ProbeKind, probe: &Probe) -> ProbeResult {
        check::run(subject, probe).await
    }

    async fn hook(&self, target: &hook::Target<'_>, handler: &LifecycleHandler) -> Result<(), hook::Error> {
        hook::run(target, handler).await
    }
}

/// Reads a file such as `/etc/hosts`, whose comments can be in any encoding. A missing file counts as empty,
/// as it does for the C library. Other errors must fail the start, or the pod would keep incomplete settings.
pub(crate) fn read_system_file(path: &Path) -> io::Result<String> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(e) => Err(io::Error::new(e.kind(), format!("reading {}: {e}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::read_system_file;

    #[test]
    fn a_system_file_may_be_missing_or_in_another_encoding_but_not_unreadable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        assert_eq!(read_system_file(&path).unwrap(), "");
        std::fs::write(&path, b"# caf\xe9\n::1 localhost").unwrap();
        assert!(read_system_file(&path).unwrap().ends_with("\n::1 localhost"));
        read_system_file(dir.path()).unwrap_err();
    }
}
