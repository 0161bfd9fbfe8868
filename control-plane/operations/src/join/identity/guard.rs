//! Prevents a node from acting on the state of a different cluster, or of a cluster in which another machine
//! has taken over its Node object, and detects that the cluster was restored.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
};

use api::{
    Reason, Status,
    discovery::Discovery,
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchOptions, WatchStream, Write, WriteOptions,
    },
};
use async_recursion::async_recursion as boxed;
use async_trait::async_trait;
use bytes::Bytes;
use client::{Client, error::chain};
use k8s_openapi::api::core::v1::{Namespace, Node};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    Mismatch,
    machine::{Record, generation},
};
use crate::{
    files::{read_optional, read_or_empty, write_private},
    join::Error,
    lineage,
};

pub(super) const FILE: &str = "cluster-id";
/// Maximum number of cluster restores that a node remembers. Each is identified by its restore generation.
const GENERATIONS_MAX: usize = 16;

/// Checks that `api` is the cluster recorded in `data_dir`, and that the Node has not moved to another
/// machine.
///
/// Returns the new contents of `cluster-id`: the cluster ID and the restore generations that the node has
/// accepted, newest first.
#[boxed]
pub async fn verify(api: &Client, data_dir: &Path, name: &str) -> Result<String, Error> {
    let (namespace, node) =
        tokio::join!(api.all::<Namespace>().get("kube-system"), api.all::<Node>().get_opt(name));
    let file = data_dir.join(FILE);
    let record = follow(&read_or_empty(&file)?, &namespace?, &file)?;
    // A higher machine generation on the Node means that another machine took it over. A lower one is
    // allowed, because it indicates a restored or recreated Node.
    if node?.as_ref().map_or(0, generation) > Record::read(data_dir)?.generation {
        return Err(Mismatch::Superseded(name.to_owned()).into());
    }
    Ok(record)
}

/// Returns the new contents of the node's `cluster-id` file, given its current contents (`record`) and the
/// cluster's `kube-system` namespace.
///
/// Each restore stamps `kube-system` with a generation derived from a clock, so an unknown generation
/// indicates a new restore even if its value is lower. A cluster is rejected as outdated only if the
/// namespace's revision is below the last generation that the node accepted. A restore raises that revision
/// above its generation, so editing or removing the generation annotation cannot lock out a node.
fn follow(record: &str, namespace: &Namespace, file: &Path) -> Result<String, Mismatch> {
    let (metadata, mut words) = (&namespace.metadata, record.split_whitespace());
    let id = metadata.uid.clone().unwrap_or_default();
    if words.next().is_some_and(|own| own != id) {
        return Err(Mismatch::OtherCluster(file.to_owned()));
    }
    let mut followed: Vec<i64> = words.filter_map(|word| word.parse().ok()).collect();
    let revision = metadata.resource_version.as_ref().and_then(|text| text.parse().ok()).unwrap_or(i64::MAX);
    let current =
        metadata.annotations.as_ref().and_then(|all| all.get(lineage::GENERATION)?.parse::<i64>().ok());
    if let Some(new) = current.filter(|current| *current <= revision && !followed.contains(current)) {
        followed.insert(0, new);
    } else if followed.first().is_some_and(|newest| revision < *newest) {
        return Err(Mismatch::ReplacedCluster(file.to_owned()));
    }
    Ok(followed.iter().take(GENERATIONS_MAX).fold(id, |text, one| format!("{text} {one}")))
}

/// Returns the current restore generation from the result of [`verify`], or 0 if there was no restore.
pub(crate) fn restore_generation(record: &str) -> i64 {
    record.split_whitespace().nth(1).and_then(|word| word.parse().ok()).unwrap_or(0)
}

/// Wraps a node's API connection. While [`verify`] fails, the wrapper reports the API as unavailable. The
/// node keeps its pods running in that state (invariant N1).
///
/// Verification runs for each new list and watch. This covers a switch to another server, which terminates
/// all watches. It also runs for each `NotFound` response, because that response may trigger a cleanup. The
/// first cluster that responds is trusted on first use.
///
/// A guard serves a single restore generation. Once it sees another, it refuses all requests, so that nothing
/// that the agent derived from the old cluster is applied to the restored one. See [`Self::restored`].
pub struct Guard {
    api: Client,
    data_dir: PathBuf,
    name: String,
    /// Whether a verification has succeeded with no mismatch detected since.
    is_trusted: AtomicBool,
    /// Whether the servers were unavailable since the last verification, as they are during every restore.
    had_outage: AtomicBool,
    /// The restore generation of the first verification.
    generation: OnceLock<i64>,
    restored: CancellationToken,
    /// How many verifications have started.
    started: AtomicU64,
    /// Sequence number and result of the last completed verification.
    last: Mutex<(u64, Result<(), Status>)>,
}

impl Guard {
    /// Wraps a node's API connection. `data_dir` and `name` identify the node.
    pub fn new(objects: Arc<dyn Objects>, data_dir: &Path, name: &str) -> Self {
        Self {
            api: Client::new(objects),
            data_dir: data_dir.to_owned(),
            name: name.to_owned(),
            is_trusted: AtomicBool::new(false),
            had_outage: AtomicBool::new(false),
            generation: OnceLock::new(),
            restored: CancellationToken::new(),
            started: AtomicU64::new(0),
            last: Mutex::new((0, Ok(()))),
        }
    }

    /// Waits until the cluster has been restored. The agent must then start again, with a new guard.
    pub fn restored(&self) -> impl Future<Output = ()> + Send + use<> {
        self.restored.clone().cancelled_owned()
    }

    /// Like [`Self::verified`], for writes without a resource version. A retry of such a write can reach a
    /// restored cluster before any watch does.
    async fn verified_since_outage(&self) -> Result<&dyn Objects, Status> {
        if self.had_outage.load(SeqCst) {
            self.verify().await?;
        }
        self.verified().await
    }

    fn note_failure(&self, status: &Status) {
        self.had_outage.fetch_or(status.code >= 500, SeqCst);
    }

    async fn verified(&self) -> Result<&dyn Objects, Status> {
        if !self.is_trusted.load(SeqCst) {
            self.verify().await?;
        }
        Ok(&**self.api.objects())
    }

    /// Verifies the identity of the cluster and the Node. Concurrent callers share one verification, which
    /// starts after all of them have arrived.
    async fn verify(&self) -> Result<(), Status> {
        let arrived = self.started.load(SeqCst);
        let mut last = self.last.lock().await;
        if last.0 <= arrived {
            let number = self.started.fetch_add(1, SeqCst) + 1;
            let outcome =
                verify(&self.api, &self.data_dir, &self.name).await.and_then(|record| self.trust(&record));
            if matches!(outcome, Err(Error::Identity(_) | Error::Restored)) {
                self.is_trusted.store(false, SeqCst);
            }
            self.had_outage.store(outcome.is_err(), SeqCst);
            *last = (number, outcome.map_err(|why| Status::unavailable(chain(&why))));
        }
        last.1.clone()
    }

    fn trust(&self, record: &str) -> Result<(), Error> {
        let file = self.data_dir.join(FILE);
        if read_optional(&file).ok().flatten().as_deref() != Some(record)
            && let Err(why) = write_private(&file, record.as_bytes())
        {
            warn!(error = chain(&why), "cannot record the ID of the node's cluster");
        }
        let generation = restore_generation(record);
        if *self.generation.get_or_init(|| generation) != generation {
            self.restored.cancel();
            return Err(Error::Restored);
        }
        self.is_trusted.store(true, SeqCst);
        Ok(())
    }
}

#[async_trait]
impl Objects for Guard {
    async fn discover(&self) -> Result<Arc<Discovery>, Status> {
        self.verified().await?.discover().await
    }

    async fn get(&self, target: &Target) -> Result<Bytes, Status> {
        let response = self.verified().await?.get(target).await;
        if response.as_ref().is_err_and(|status| status.is(Reason::NotFound)) {
            self.verify().await?;
        }
        response
    }

    async fn read(&self, path: &str) -> Result<Bytes, Status> {
        self.verified().await?.read(path).await
    }

    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status> {
        let list =
            self.verified().await?.list(scope, options).await.inspect_err(|why| self.note_failure(why))?;
        self.verify().await.map(|()| list)
    }

    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        let stream =
            self.verified().await?.watch(scope, options).await.inspect_err(|why| self.note_failure(why))?;
        self.verify().await.map(|()| stream)
    }

    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.verified().await?.create(target, body, options).await
    }

    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.verified().await?.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status> {
        // A heartbeat is harmless, and must not wait for a verification on a server that hangs.
        let is_heartbeat = target.scope.resource.resource == "leases";
        let api = if is_heartbeat { self.verified().await } else { self.verified_since_outage().await };
        api?.patch(target, kind, body, options).await
    }

    async fn delete(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.verified_since_outage().await?.delete(target, body, options).await
    }

    async fn delete_collection(
        &self,
        scope: &Scope,
        selectors: &ListOptions,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        self.verified_since_outage().await?.delete_collection(scope, selectors, body, options).await
    }

    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status> {
        self.verified_since_outage().await?.batch(writes, options).await
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::FutureExt as _;
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn named<K: client::Object>(name: &str) -> K {
        serde_json::from_value(json!({"metadata": {"name": name}})).unwrap()
    }

    /// A cluster with the Node `n1`.
    pub(crate) async fn cluster() -> Client {
        let api = Client::new(Arc::new(client::fake::Objects::new()));
        api.create::<Namespace>(&named("kube-system")).await.unwrap();
        api.create::<Node>(&named("n1")).await.unwrap();
        api
    }

    #[tokio::test]
    async fn a_node_never_sees_the_empty_list_of_another_cluster() {
        let (api, dir) = (cluster().await, tempfile::tempdir().unwrap());
        let start = || Client::new(Arc::new(Guard::new(api.objects().clone(), dir.path(), "n1")));
        let running = start();
        running.all::<Pod>().list().await.unwrap();

        api.all::<Namespace>().delete("kube-system").await.unwrap();
        let mut terminating: Namespace = api.all().get("kube-system").await.unwrap();
        terminating.spec.as_mut().unwrap().finalizers = None;
        api.replace(&terminating, "finalize").await.unwrap();
        running.namespaced::<Pod>("default").get_opt("db").await.unwrap_err();
        api.create::<Namespace>(&named("kube-system")).await.unwrap();
        for node in [&running, &start()] {
            assert!(chain(&node.all::<Pod>().list().await.unwrap_err()).contains("a different cluster"));
            node.create::<Node>(&named("n2")).await.unwrap_err();
        }

        std::fs::remove_file(dir.path().join(FILE)).unwrap();
        running.all::<Pod>().list().await.unwrap();
    }

    #[tokio::test]
    async fn each_restore_ends_a_guard_before_its_next_write() {
        let (api, dir) = (cluster().await, tempfile::tempdir().unwrap());
        let restore = async || {
            let namespaces = api.all::<Namespace>();
            let revision = namespaces.get("kube-system").await.unwrap().metadata.resource_version;
            let stamp = json!({"metadata": {"annotations": {(lineage::GENERATION): revision}}});
            namespaces.merge("kube-system", &stamp).await.unwrap();
        };
        for case in ["first restore", "second restore", "after a restore while the node was off"] {
            if case.ends_with("off") {
                restore().await;
            }
            let guard = Arc::new(Guard::new(api.objects().clone(), dir.path(), "n1"));
            let node = Client::new(guard.clone());
            node.all::<Pod>().list().await.unwrap();
            guard.note_failure(&Status::unavailable("an outage without a restore"));
            node.all::<Node>().merge("n1", &json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
            assert!(guard.restored().now_or_never().is_none(), "{case}");

            guard.note_failure(&Status::unavailable("the servers are lost"));
            restore().await;
            node.all::<Node>().delete("n1").await.unwrap_err();
            assert!(guard.restored().now_or_never().is_some(), "{case}");
            node.all::<Node>().get("n1").await.unwrap_err();
        }
    }

    #[test]
    fn a_node_does_not_return_to_a_cluster_that_a_restore_replaced() {
        for (case, record, generation, revision, expected) in [
            ("first contact", "", "", "5", Some("a")),
            ("restored", "a", "100", "101", Some("a 100")),
            ("unchanged", "a 100", "100", "101", Some("a 100")),
            ("the original", "a 100", "", "5", None),
            ("an earlier restore", "a 200 100", "100", "101", None),
            ("restored with a slower clock", "a 200", "100", "101", Some("a 100 200")),
            ("annotation removed", "a 100", "", "102", Some("a 100")),
            ("annotation forged", "a", "900", "6", Some("a")),
        ] {
            let namespace = json!({"metadata": {"uid": "a", "resourceVersion": revision,
                "annotations": {(lineage::GENERATION): generation}}});
            let followed = follow(record, &serde_json::from_value(namespace).unwrap(), Path::new(FILE));
            assert_eq!(followed.ok().as_deref(), expected, "{case}");
        }
    }
}
