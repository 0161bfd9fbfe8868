//! What the agent does to its machine besides calling the runtime: the files of pods, and connections to them.
//!
//! Decisions are made before these calls, so a simulated node shares them all. Whatever a pod's worker needs of a file, a socket
//! or a thread goes through [`Host`].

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
    pod::{ConfigError, allocation::Record, hook, last_words, observed, start::Start, users},
    probe::{
        Purpose,
        check::{self, Finding, Subject},
    },
    shared::Shared,
    spec,
    sys::{Facts, tree},
    volume::{self, Failure, Work, mounts::Images, persistent},
};

/// What is to be done for the claims of a pod, by volume, and the volumes that need nothing more.
pub type Claims = (BTreeMap<String, Result<Work, Failure>>, BTreeSet<String>);

/// The machine of a node.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// What the machine has now.
    async fn facts(&self, options: &Options) -> Facts;
    /// The manifests of static pods, if the machine can have any.
    fn manifests(&self, options: &Options) -> Option<ManifestDirectory>;
    /// The UIDs of the pods that have files.
    async fn pods_with_files(&self, options: &Options) -> Vec<String>;
    /// What a pod was given of the node, if an agent wrote that down.
    fn load_record(&self, options: &Options, uid: &str) -> Option<Record>;
    /// Writes it down.
    fn save_record(&self, options: &Options, uid: &str, record: &Record) -> io::Result<()>;

    /// Finds what is behind the claims of a pod, and has storage drivers provide it.
    async fn claims(&self, shared: &Shared, pod: &Arc<Pod>, cancel: &CancellationToken) -> Claims;
    /// Sets volumes up, or brings them up to date. It is called again when the pod's labels or annotations change.
    async fn set_up_volumes(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        works: Vec<(Volume, Work)>,
    ) -> Result<(), Failure>;
    /// The volumes of a pod that the node has no room to attach.
    async fn volumes_over_limit(&self, shared: &Shared, uid: &str) -> Vec<String>;
    /// Takes all volumes away from a pod that runs no more.
    async fn take_volumes_away(&self, shared: &Arc<Shared>, uid: &str) -> Result<(), volume::Error>;
    /// The volumes that must stay attached; `None` if that cannot be told now.
    async fn volumes_in_use(&self, shared: &Shared) -> Option<Vec<String>>;
    /// The files of local persistent volumes, if the machine has any.
    fn local_volumes(&self, options: &Options) -> Option<volume::local::Directory>;

    /// The user namespace of a pod that asks for one.
    fn user_namespace(&self, options: &Options, pod: &Pod) -> io::Result<Option<v1::UserNamespace>>;
    /// Makes the directories of a sandbox, and answers the machine's resolver configuration.
    async fn prepare_sandbox(&self, options: &Options, pod: &Pod) -> io::Result<String>;
    /// Makes the files of a container, and answers what it is given of the machine.
    fn prepare_container(
        &self,
        start: &Start,
        container: &Container,
        variables: &[(String, String)],
        images: &Images,
    ) -> Result<(Vec<v1::Mount>, Vec<v1::Device>), ConfigError>;
    /// Makes the link by which log collectors find a container.
    fn link_log(&self, options: &Options, link: &Link);
    /// The termination message of a container, from its file or its log.
    fn termination_message(&self, container: &observed::Container, file: &Path, log: &Path) -> String;
    /// Removes the termination message and the logs of a container.
    async fn remove_container_files(&self, file: PathBuf, log: PathBuf);
    /// Removes directories; what stays is reported and found again by the next clean-up.
    async fn remove_dirs(&self, dirs: Vec<PathBuf>);

    /// Runs a probe once.
    async fn probe(&self, subject: &Subject, purpose: Purpose, probe: &Probe) -> Finding;
    /// Runs a lifecycle hook to its end. Cancel-safe.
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
        Some(ManifestDirectory::new(options.manifests_dir(), &options.node_name))
    }

    async fn pods_with_files(&self, options: &Options) -> Vec<String> {
        let mut uids = Vec::new();
        let Ok(mut dirs) = tokio::fs::read_dir(options.pods_dir()).await else { return uids };
        while let Ok(Some(entry)) = dirs.next_entry().await {
            uids.push(entry.file_name().to_string_lossy().into_owned());
        }
        uids
    }

    fn load_record(&self, options: &Options, uid: &str) -> Option<Record> {
        Record::load(&options.pod_dir(uid))
    }

    fn save_record(&self, options: &Options, uid: &str, record: &Record) -> io::Result<()> {
        record.save(&options.pod_dir(uid))
    }

    async fn claims(&self, shared: &Shared, pod: &Arc<Pod>, cancel: &CancellationToken) -> Claims {
        persistent::works(shared, pod, &shared.options.pod_dir(spec::uid(pod)), cancel).await
    }

    async fn set_up_volumes(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        works: Vec<(Volume, Work)>,
    ) -> Result<(), Failure> {
        let (pod_dir, now) = (shared.options.pod_dir(spec::uid(pod)), shared.clock.now());
        // One that cannot be set up keeps no other from it.
        let mut outcome = Ok(());
        for work in works {
            let plugin = volume::plugin_name(&work.0);
            let one =
                volume::set_up(Arc::clone(&shared.kernel), Arc::clone(pod), pod_dir.clone(), vec![work], now);
            let one = shared.measurements.storage_operation("volume_mount", plugin, one).await;
            outcome = outcome.and(one);
        }
        outcome
    }

    async fn volumes_over_limit(&self, shared: &Shared, uid: &str) -> Vec<String> {
        csi::attachment::over_limit(shared, uid).await
    }

    async fn take_volumes_away(&self, shared: &Arc<Shared>, uid: &str) -> Result<(), volume::Error> {
        // All volumes of a pod go at once, whatever their plugins.
        let all = Box::pin(volume::take_away(shared, uid));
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

    async fn prepare_sandbox(&self, options: &Options, pod: &Pod) -> io::Result<String> {
        tokio::fs::create_dir_all(options.log_dir_of(pod)).await?;
        // A host without a resolver configuration has none to pass on.
        Ok(tokio::fs::read_to_string(&options.resolv_conf).await.unwrap_or_default())
    }

    fn prepare_container(
        &self,
        start: &Start,
        container: &Container,
        variables: &[(String, String)],
        images: &Images,
    ) -> Result<(Vec<v1::Mount>, Vec<v1::Device>), ConfigError> {
        let mounts = start.mounts(container, variables, images)?;
        let pod_dir = start.shared.options.pod_dir(spec::uid(&start.pod));
        Ok((mounts, volume::mounts::devices(&start.pod, container, &pod_dir)?))
    }

    fn link_log(&self, options: &Options, link: &Link) {
        // The next look at the logs tries again, and reports a failure.
        drop(link.create(&options.log_links_dir()));
    }

    fn termination_message(&self, container: &observed::Container, file: &Path, log: &Path) -> String {
        last_words::of(container, file, log)
    }

    async fn remove_container_files(&self, file: PathBuf, log: PathBuf) {
        let older = gc::logs::rotated(&log).unwrap_or_default();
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

    async fn probe(&self, subject: &Subject, _: Purpose, probe: &Probe) -> Finding {
        check::run(subject, probe).await
    }

    async fn hook(&self, target: &hook::Target<'_>, handler: &LifecycleHandler) -> Result<(), hook::Error> {
        hook::run(target, handler).await
    }
}
