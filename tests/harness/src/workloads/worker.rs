//! API requests of a workload: single attempts that may fail, and retry loops that run until they take
//! effect.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use api::{
    Reason, Status,
    objects::{ListOptions, Objects, PatchType, Target, WriteOptions},
};
use bytes::Bytes;
use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use crate::workloads::{Monitor, Options, manifests::Kind, object::Object};

/// State shared by all workers of a run.
pub(crate) struct Cluster {
    pub servers: Vec<Arc<dyn Objects>>,
    pub options: Options,
    pub monitor: Monitor,
    pub is_stopping: AtomicBool,
}

pub(crate) struct Worker {
    name: &'static str,
    pub cluster: Arc<Cluster>,
    rng: Mutex<StdRng>,
}

pub(crate) fn encode(value: &Value) -> Bytes {
    value.to_string().into()
}

impl Worker {
    pub fn new(name: &'static str, cluster: &Arc<Cluster>, seed: u64) -> Self {
        Self { name, cluster: Arc::clone(cluster), rng: Mutex::new(StdRng::seed_from_u64(seed)) }
    }

    pub fn monitor(&self) -> &Monitor {
        &self.cluster.monitor
    }

    pub fn options(&self) -> &Options {
        &self.cluster.options
    }

    /// Returns a random number in `0..end`.
    pub fn below(&self, end: usize) -> usize {
        self.rng.lock().random_range(0..end)
    }

    pub fn servers(&self) -> usize {
        self.cluster.servers.len()
    }

    pub fn any_server(&self) -> usize {
        self.below(self.servers())
    }

    pub fn server(&self, index: usize) -> &dyn Objects {
        &*self.cluster.servers[index % self.servers()]
    }

    pub async fn pause(&self) {
        let factor = self.rng.lock().random_range(0.5..1.5);
        tokio::time::sleep(self.options().pause.mul_f64(factor)).await;
    }

    /// Pauses, then returns whether to start another round.
    pub async fn should_continue(&self) -> bool {
        self.pause().await;
        !self.cluster.is_stopping.load(Ordering::Relaxed)
    }

    pub async fn call<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let response = tokio::time::timeout(self.options().call_timeout, call).await;
        let response = response.unwrap_or_else(|_| Err(Status::timeout("request timed out")));
        let has_failed = response.as_ref().is_err_and(|status| status.code >= 500);
        self.monitor().count(if has_failed { "calls failed" } else { "calls answered" });
        response
    }

    pub async fn get(&self, server: usize, target: &Target) -> Result<Object, Status> {
        Object::decode(&self.call(self.server(server).get(target)).await?)
    }

    /// Lists the target's collection. Returns the revision and the objects.
    pub async fn list(
        &self,
        server: usize,
        target: &Target,
        options: &ListOptions,
    ) -> Result<(u64, Vec<Object>), Status> {
        let list = self.call(self.server(server).list(&target.scope, options)).await?;
        let items = list.items.iter().map(|item| Object::decode(item)).collect::<Result<_, _>>()?;
        Ok((list.resource_version.parse().map_err(Status::internal)?, items))
    }

    /// A consistent list from any server.
    pub async fn select(&self, kind: Kind, namespace: &str, labels: &str) -> Result<Vec<Object>, Status> {
        let options = ListOptions { label_selector: labels.to_owned(), ..ListOptions::default() };
        Ok(self.list(self.any_server(), &kind.target(namespace, ""), &options).await?.1)
    }

    pub async fn create(
        &self,
        server: usize,
        kind: Kind,
        namespace: &str,
        manifest: &Value,
    ) -> Result<Object, Status> {
        let (target, options) = (kind.target(namespace, ""), WriteOptions::default());
        Object::decode(&self.call(self.server(server).create(&target, encode(manifest), &options)).await?)
    }

    pub async fn patch(
        &self,
        server: usize,
        target: &Target,
        patch: &Value,
        options: &WriteOptions,
    ) -> Result<Object, Status> {
        Object::decode(
            &self.call(self.server(server).patch(target, PatchType::Merge, encode(patch), options)).await?,
        )
    }

    /// Deletes an object with a UID precondition.
    pub async fn delete(&self, kind: Kind, object: &Object, propagation: &str) -> Result<(), Status> {
        let (target, options) =
            (kind.target(&object.metadata.namespace, &object.metadata.name), WriteOptions::default());
        let body = json!({"preconditions": {"uid": object.metadata.uid}, "propagationPolicy": propagation});
        self.call(self.server(self.any_server()).delete(&target, encode(&body), &options)).await.map(drop)
    }

    /// Retries `attempt` until it succeeds. Reports a finding if that exceeds the timeout, counting only
    /// fault-free time.
    pub async fn until<T, F>(&self, what: &str, attempt: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, Status>>,
    {
        let calm = || {
            let state = self.monitor().state();
            state.calm.elapsed(state.now)
        };
        let mut deadline = Some(calm() + self.options().wait_timeout);
        loop {
            let waiting = match attempt().await {
                Ok(value) => {
                    self.monitor().state().waiting.remove(self.name);
                    return value;
                }
                Err(why) => format!("{} waits until {what}: {why}", self.name),
            };
            if deadline.take_if(|deadline| *deadline < calm()).is_some() {
                self.monitor().report("progress", waiting.clone());
            }
            self.monitor().state().waiting.insert(self.name, waiting);
            tokio::time::sleep(self.options().pause / 2).await;
        }
    }

    pub async fn ensure(&self, kind: Kind, namespace: &str, name: &str, fields: Value) -> Object {
        let (manifest, target) = (&kind.manifest(name, fields), &kind.target(namespace, name));
        self.until(&format!("{} {name} is created", kind.plural), || async move {
            match self.create(self.any_server(), kind, namespace, manifest).await {
                Err(status) if status.is(Reason::AlreadyExists) => self.get(self.any_server(), target).await,
                response => response,
            }
        })
        .await
    }

    pub async fn ensure_patched(&self, target: &Target, patch: &Value) -> Object {
        let options = &WriteOptions::default();
        let what = format!("{} is patched", target.name);
        self.until(&what, || self.patch(self.any_server(), target, patch, options)).await
    }

    pub async fn ensure_deleted(&self, kind: Kind, object: &Object, propagation: &str) {
        self.until(&format!("{object} is deleted"), || async move {
            match self.delete(kind, object, propagation).await {
                Err(status) if status.is(Reason::NotFound) || status.is(Reason::Conflict) => {
                    let found = self.find(kind, object).await?;
                    if found.is_none_or(|found| found.is_terminating()) { Ok(()) } else { Err(status) }
                }
                response => response,
            }
        })
        .await;
    }

    /// Returns the object's current state, or `None` if it was deleted. Compares UIDs, because a create with
    /// an unknown outcome may have reused the name.
    pub async fn find(&self, kind: Kind, object: &Object) -> Result<Option<Object>, Status> {
        match self
            .get(self.any_server(), &kind.target(&object.metadata.namespace, &object.metadata.name))
            .await
        {
            Ok(found) => Ok(Some(found).filter(|found| found.metadata.uid == object.metadata.uid)),
            Err(status) if status.is(Reason::NotFound) => Ok(None),
            Err(status) => Err(status),
        }
    }

    pub async fn exists(&self, kind: Kind, object: &Object) -> bool {
        self.until(&format!("{object} is read"), || self.find(kind, object)).await.is_some()
    }

    pub async fn wait_gone(&self, kind: Kind, object: &Object) {
        self.until(&format!("{} {object} is gone", kind.plural), || async move {
            self.find(kind, object).await?.map_or(Ok(()), |found| Err(not_yet(&found)))
        })
        .await;
    }

    pub async fn wait(&self, target: &Target, what: &str, holds: fn(&Object) -> bool) -> Object {
        self.until(&format!("{} is {what}", target.name), || async move {
            let object = self.get(self.any_server(), target).await?;
            if holds(&object) { Ok(object) } else { Err(not_yet(&object)) }
        })
        .await
    }
}

/// Returns a retryable error that describes the observed state.
pub(crate) fn not_yet(seen: &dyn std::fmt::Debug) -> Status {
    Status::unavailable(format!("{seen:?}"))
}
