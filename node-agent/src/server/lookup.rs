//! Resolves the names in a request path to runtime objects, with the kubelet's error messages.

use std::{path::PathBuf, sync::Arc};

use client::Informer;
use http::StatusCode;
use k8s_openapi::api::core::v1::Pod;

use crate::{
    cri, limits,
    manifest::{self, mirror},
    pod::{
        observed::{Observed, State},
        report,
    },
    shared::Shared,
    spec,
};

/// An HTTP error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// HTTP status code.
    pub code: StatusCode,
    /// A human-readable message.
    pub message: String,
}

impl Fault {
    /// Creates an error with the given status code.
    pub fn new(code: StatusCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Maps a runtime error to an HTTP error.
    pub fn of_runtime(error: cri::Error) -> Self {
        let code = match error.kind {
            cri::Kind::NotFound => StatusCode::NOT_FOUND,
            cri::Kind::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            cri::Kind::Timeout => StatusCode::GATEWAY_TIMEOUT,
            cri::Kind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            cri::Kind::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(code, error.message)
    }
}

/// A container's log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    /// The path of the log file.
    pub path: PathBuf,
    /// The ID of the container instance that writes the log.
    pub container_id: String,
}

/// Finds a pod on this node. An empty `uid` matches any UID. A mirror pod resolves to its static pod, with
/// the mirror's status.
pub async fn pod(
    shared: &Shared,
    pods: &Informer<Pod>,
    namespace: &str,
    name: &str,
    uid: &str,
) -> Result<Arc<Pod>, Fault> {
    // Just after a restart, a running pod is missing from the cache.
    if tokio::time::timeout(limits::POD_LOOKUP_TIMEOUT, pods.wait_synced()).await.is_err() {
        return Err(Fault::new(StatusCode::SERVICE_UNAVAILABLE, "the node has not listed its pods yet"));
    }
    let found = pods.find(namespace, name).and_then(|pod| resolve(pod, &shared.statics.read(), uid));
    found.ok_or_else(|| Fault::new(StatusCode::NOT_FOUND, format!("pod {name:?} does not exist")))
}

/// Returns the pod that the node runs for `listed`. A static pod matches its own UID and its mirror's.
fn resolve(listed: Arc<Pod>, statics: &manifest::Pods, uid: &str) -> Option<Arc<Pod>> {
    let has_uid = |pod: &Pod| uid.is_empty() || spec::uid(pod) == uid;
    if mirror::hash(&listed).is_none() {
        return has_uid(&listed).then_some(listed);
    }
    let of = mirror::static_pod(statics, &listed).filter(|of| has_uid(&listed) || has_uid(of))?;
    Some(Arc::new(Pod { status: listed.status.clone(), ..Pod::clone(of) }))
}

/// Lists the pods that the node runs. Static pods replace their mirrors, so that their UIDs are those in logs
/// and statistics.
pub fn all(listed: Vec<Arc<Pod>>, statics: &manifest::Pods, reporter: &report::Handle) -> Vec<Arc<Pod>> {
    let (mirrors, mut pods): (Vec<_>, Vec<_>) =
        listed.into_iter().partition(|pod| mirror::hash(pod).is_some());
    for of in statics.values() {
        let is_its =
            |pod: &&Arc<Pod>| mirror::static_pod(statics, pod).is_some_and(|its| Arc::ptr_eq(its, of));
        let mirrored = mirrors.iter().find(is_its);
        let status = reporter.latest(spec::uid(of)).or_else(|| mirrored.and_then(|pod| pod.status.clone()));
        pods.push(Arc::new(Pod { status, ..Pod::clone(of) }));
    }
    pods
}

async fn observe(shared: &Shared, pod: &Pod) -> Result<Observed, Fault> {
    Observed::of(&*shared.runtime, spec::uid(pod)).await.map_err(Fault::of_runtime)
}

/// Returns the ID of a container's running instance. As with a kubelet, only a missing pod results in 404.
pub async fn running(shared: &Shared, pod: &Pod, container: &str) -> Result<String, Fault> {
    let observed = observe(shared, pod).await?;
    let found = observed.newest(container).filter(|c| c.state == State::Running).map(|c| c.id.clone());
    found.ok_or_else(|| {
        Fault::new(StatusCode::INTERNAL_SERVER_ERROR, format!("container not found ({container:?})"))
    })
}

/// Returns the ID of a pod's ready sandbox.
pub async fn sandbox(shared: &Shared, pod: &Pod) -> Result<String, Fault> {
    let observed = observe(shared, pod).await?;
    let found = observed.sandboxes.first().filter(|s| s.ready).map(|s| s.id.clone());
    let name = spec::full_name(pod);
    found.ok_or_else(|| {
        Fault::new(StatusCode::INTERNAL_SERVER_ERROR, format!("sandbox of pod {name:?} not found"))
    })
}

/// Finds the log of a container's newest started instance, or of the previous instance.
pub async fn log(shared: &Shared, pod: &Pod, container: &str, previous: bool) -> Result<Log, Fault> {
    let name = spec::name(pod);
    let bad = |message: String| Fault::new(StatusCode::BAD_REQUEST, message);
    if spec::container(pod, container).is_none() {
        return Err(Fault::new(
            StatusCode::NOT_FOUND,
            format!("container {container:?} not found in pod {name:?}"),
        ));
    }
    let observed = observe(shared, pod).await?;
    let mut started =
        observed.containers.iter().filter(|c| c.name == container && !matches!(c.state, State::Created));
    let newest = started.next();
    let waits = waiting_reason(pod, container);
    let chosen = match (previous, newest) {
        // While a container waits to restart, its exited instance also counts as the previous one.
        (true, Some(ended)) if ended.state == State::Exited && waits.is_some() => Some(ended),
        (true, _) => started.next(),
        (false, newest) => newest,
    };
    let Some(chosen) = chosen else {
        return Err(bad(match (previous, waits) {
            (true, _) => format!("previous terminated container {container:?} in pod {name:?} not found"),
            (false, Some(reason)) => {
                format!("container {container:?} in pod {name:?} is waiting to start: {reason}")
            }
            (false, None) => format!("container {container:?} in pod {name:?} is not available"),
        }));
    };
    let status = shared.runtime.container_status(&chosen.id).await.map_err(Fault::of_runtime)?;
    Ok(Log { path: existing(status.log_path).await?, container_id: chosen.id.clone() })
}

/// Checks for a log file before the response starts, after which an error can only abort the connection.
async fn existing(path: String) -> Result<PathBuf, Fault> {
    let failed =
        |why| Fault::new(StatusCode::BAD_REQUEST, format!("failed to open log file {path:?}: {why}"));
    tokio::fs::metadata(&path).await.map_err(failed)?;
    Ok(PathBuf::from(path))
}

fn waiting_reason(pod: &Pod, container: &str) -> Option<String> {
    let status = spec::status(pod);
    let lists =
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    let mut rows = lists.into_iter().flatten().flatten();
    let state = rows.find(|s| s.name == container)?.state.as_ref()?;
    state.waiting.as_ref()?.reason.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_log_file_is_an_error_response() {
        let fault = existing("/nonexistent/0.log".to_owned()).await.unwrap_err();
        assert_eq!(fault.code, StatusCode::BAD_REQUEST);
    }

    #[test]
    fn a_static_pod_is_found_by_either_uid() {
        let [of, listed] = ["static", "mirror"].map(|uid| {
            let annotations = serde_json::json!({"kubernetes.io/config.mirror": "hash"});
            let pod = serde_json::json!({"metadata": {"name": "p", "uid": uid, "annotations": annotations}});
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        });
        let statics = manifest::Pods::from([("hash".to_owned(), of)]);
        let found = ["", "static", "mirror", "other"]
            .map(|uid| resolve(Arc::clone(&listed), &statics, uid).is_some());
        assert_eq!(found, [true, true, true, false]);
    }

    #[test]
    fn static_pods_are_listed_without_a_mirror() {
        let statics = manifest::Pods::from([("hash".to_owned(), Arc::default())]);
        let status = serde_json::from_value(serde_json::json!({"phase": "Running"})).unwrap();
        let reporter = report::Handle::default();
        reporter.report(&statics["hash"], &status);
        let listed = all(vec![Arc::default()], &statics, &reporter);
        assert_eq!(listed.len(), 2);
        assert_eq!(listed[1].status, Some(status));
    }
}
