//! Connects the log archive and its forwarders to a node agent.

use std::{
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::{
    log_search::{Search, SearchResponse},
    quantity::Quantity,
};
use futures::{
    TryFutureExt,
    future::{BoxFuture, join_all},
};
use k8s_openapi::api::core::v1::Pod;
use pod_logs::{Archive, Budget, Destination, Forwarder, Identity, Owner, Protocol};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{Error, Options};

/// Default disk space for retained logs. They are compressed, so this holds about ten gigabytes of text.
const SIZE_DEFAULT: &str = "1Gi";
/// Default log retention: longer than a holiday weekend.
const AGE_DEFAULT: &str = "7d";

/// A node's log archive and forwarders.
#[derive(Clone)]
pub(crate) struct LogPipeline {
    archive: Arc<Archive>,
    forwarders: Vec<Arc<Forwarder>>,
}

impl LogPipeline {
    /// Opens the log archive. If retention is disabled, returns `None` and deletes any existing archive,
    /// because its hard links would keep deleted log files on disk.
    pub(crate) fn open(options: &Options, agent: &node_agent::Options) -> Result<Option<Self>, Error> {
        let (budget, destinations) = settings(options)?;
        let root = directory(agent);
        if budget.bytes == 0 {
            if root.exists()
                && let Err(error) = std::fs::remove_dir_all(&root)
            {
                warn!(path = %root.display(), %error, "cannot remove retained logs");
            }
            return Ok(None);
        }
        let archive = Arc::new(Archive::open(agent.log_root(), root, budget));
        let forwarder = |to: Destination| Forwarder::new(archive.clone(), &options.name, to).map(Arc::new);
        let forwarders: Result<Vec<_>, _> = destinations.into_iter().map(forwarder).collect();
        Ok(Some(Self { archive, forwarders: forwarders.map_err(Error::options)? }))
    }

    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let mut parts = vec![self.archive.run(shutdown.clone())];
        for forwarder in self.forwarders {
            parts.push(forwarder.run(shutdown.clone()));
        }
        join_all(parts).await;
    }

    pub(crate) fn attach(&self, agent: node_agent::Agent) -> node_agent::Agent {
        let Self { archive, forwarders } = self.clone();
        let metrics: node_agent::WriteMetrics = Arc::new(move |text| {
            archive.write_metrics(text);
            Forwarder::write_metrics(&forwarders, text);
        });
        agent.with_log_archive(Arc::new(self.clone())).with_metrics(metrics)
    }
}

impl node_agent::LogArchive for LogPipeline {
    fn describe(&self, dir: &Path, pod: &Pod) {
        let meta = &pod.metadata;
        let controller = meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let identity = Identity::new(
            meta.namespace.as_deref().unwrap_or_default(),
            meta.name.as_deref().unwrap_or_default(),
            meta.uid.as_deref().unwrap_or_default(),
            &meta.labels.clone().unwrap_or_default(),
            controller.map(|owner| Owner { kind: owner.kind.clone(), name: owner.name.clone() }),
        );
        if let Some(name) = dir.file_name() {
            self.archive.describe(&name.to_string_lossy(), &identity);
        }
    }

    fn keep(&self, dir: &Path) {
        if let Some(name) = dir.file_name() {
            self.archive.keep(&name.to_string_lossy());
        }
    }

    fn shrink(&self, largest_pod_bytes: u64) -> bool {
        self.archive.shrink(largest_pod_bytes)
    }

    fn search(&self, search: Search) -> BoxFuture<'static, io::Result<SearchResponse>> {
        Box::pin(self.archive.clone().search(search).map_err(io::Error::other))
    }
}

/// Returns the log archive directory.
///
/// The archive is normally outside the agent's log directory, because pods can mount that directory as
/// `/var/log` on a node that shares its machine. A pod could otherwise plant a symlink in the archive and
/// make root read and write arbitrary paths. The archive is inside the log directory only if the logs are on
/// a separate file system, because the archive's hard links cannot cross file systems.
fn directory(agent: &node_agent::Options) -> PathBuf {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    let logs = agent.logs_dir();
    let has_own_disk = device(&logs).is_some_and(|disk| Some(disk) != device(&agent.root_dir));
    if has_own_disk { logs.join("kept") } else { agent.root_dir.join("kept-logs") }
}

/// Parses and validates the log retention and forwarding options.
pub(crate) fn settings(options: &Options) -> Result<(Budget, Vec<Destination>), Error> {
    let is_disabled = options.disable.contains(&operations::settings::Component::RetainedLogs);
    let size = if is_disabled { "0" } else { options.retained_logs_size.as_deref().unwrap_or(SIZE_DEFAULT) };
    let size = size.parse::<Quantity>().ok();
    let bytes = size.and_then(|size| u64::try_from(size.units()).ok());
    let bytes =
        bytes.ok_or_else(|| Error::options("the size of retained logs must be a quantity, such as 2Gi"))?;
    let age = go_duration::parse_with_days(options.retained_logs_age.as_deref().unwrap_or(AGE_DEFAULT));
    let age = age
        .ok()
        .filter(|age| !age.is_zero())
        .ok_or_else(|| Error::options("the age of retained logs must be a duration, such as 36h or 7d"))?;
    let mut destinations = Vec::new();
    for (protocol, url, headers) in [
        (Protocol::Otlp, &options.logs_otlp_url, &options.logs_otlp_headers),
        (Protocol::Elasticsearch, &options.logs_elasticsearch_url, &options.logs_elasticsearch_headers),
    ] {
        if let Some(url) = url.clone() {
            let destination =
                Destination { protocol, url, headers: headers.clone(), ca: options.logs_ca.clone() };
            destination.uri().map_err(Error::options)?;
            destinations.push(destination);
        }
    }
    if bytes == 0 && !destinations.is_empty() {
        return Err(Error::Options(
            "log forwarding reads from retained logs, whose size must not be 0".to_owned(),
        ));
    }
    Ok((Budget { bytes, age }, destinations))
}
