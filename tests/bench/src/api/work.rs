//! The benchmark requests, which are identical for every server.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use anyhow::Context;
use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use http::Method;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use crate::{
    load::{self, Load, Until},
    process, real_pods,
    samples::Samples,
    servers::Server,
    watch::Watch,
    wire::Connection,
};

pub(super) const JSON: &str = "application/json";
pub(super) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
pub(super) const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
pub(super) const METADATA: &str =
    "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

/// Pods per application: the most common size in ClusterLoader2's load test.
const REPLICAS: u64 = 5;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub(super) const DATABASES: &str = "/apis/postgresql.cnpg.io/v1/namespaces/default/clusters";
/// The Cluster CRD of CloudNativePG 1.30.0 (Apache-2.0) without its descriptions. It has a large schema with
/// defaults and CEL rules.
const DATABASE_CRD: &str = include_str!("database_crd.json");

/// Number of connections, which the clients share.
const CONNECTIONS: usize = 10;
/// Number of watches per connection. Stays below kube-apiserver's limit on concurrent HTTP/2 streams.
const WATCHES_PER_CONNECTION: usize = 50;

/// The kind of object that the benchmark stores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Pod,
    /// A custom resource whose `spec` is that of a stored benchmark pod.
    Custom,
}

impl Kind {
    pub(super) fn collection(self) -> &'static str {
        match self {
            Self::Pod => "/api/v1/namespaces/default/pods",
            Self::Custom => "/apis/bench.example.com/v1/namespaces/default/widgets",
        }
    }
}

/// The clients of one server.
pub(super) struct Clients {
    count: usize,
    pids: Vec<u32>,
    connections: Vec<Connection>,
}

/// The server CPU time and response size of identical LIST requests.
pub(super) struct Lists {
    pub(super) first_ms: f64,
    /// The mean of the later requests.
    pub(super) repeated_ms: f64,
    pub(super) bytes: usize,
}

fn name(number: u64) -> String {
    format!("bench-{number:06}")
}

/// Builds a pod that names a nonexistent scheduler, so that it is never scheduled.
fn pod(application: u64) -> Value {
    let mut pod = real_pods::template(application as usize, &format!("app-{application}"));
    pod["apiVersion"] = "v1".into();
    pod["kind"] = "Pod".into();
    pod["metadata"]["name"] = "template".into();
    pod["spec"]["schedulerName"] = "nobody".into();
    pod["spec"]["serviceAccountName"] = "bench".into();
    pod
}

impl Clients {
    pub(super) async fn connect(server: &Server, count: usize) -> anyhow::Result<Self> {
        let connections = try_join_all((0..CONNECTIONS).map(|_| Connection::open(&server.target))).await?;
        Ok(Self { count, pids: server.pids(), connections })
    }

    fn of(&self, client: usize) -> &Connection {
        &self.connections[client % CONNECTIONS]
    }

    async fn send(&self, client: usize, method: Method, path: &str, body: &Value) -> anyhow::Result<Value> {
        Ok(serde_json::from_slice(&self.of(client).json(method, path, body.to_string().into()).await?)?)
    }

    /// Creates the CRD. Does not wait until it is served.
    pub(super) async fn define(&self) -> anyhow::Result<()> {
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "widgets.bench.example.com"},
            "spec": {"group": "bench.example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
        self.send(0, Method::POST, DEFINITIONS, &definition).await.map(drop)
    }

    /// Creates one object for each index in `numbers`.
    pub(super) async fn create(&self, kind: Kind, numbers: std::ops::Range<u64>) -> anyhow::Result<Load> {
        let (mut bodies, mut object) = (Vec::new(), Value::Null);
        for number in numbers {
            if object.is_null() || number.is_multiple_of(REPLICAS) {
                object = self.template(kind, number / REPLICAS).await?;
            }
            object["metadata"]["name"] = name(number).into();
            bodies.push(Bytes::from(object.to_string()));
        }
        let bodies = &bodies;
        let create = |client: usize, number: u64| async move {
            self.of(client)
                .json(Method::POST, kind.collection(), bodies[number as usize].clone())
                .await
                .map(drop)
        };
        load::run(&self.pids, self.count, Until::Count(bodies.len() as u64), create).await
    }

    async fn template(&self, kind: Kind, application: u64) -> anyhow::Result<Value> {
        let pod = pod(application);
        if kind == Kind::Pod {
            return Ok(pod);
        }
        let stored =
            self.send(0, Method::POST, &format!("{}?dryRun=All", Kind::Pod.collection()), &pod).await?;
        Ok(
            json!({"apiVersion": "bench.example.com/v1", "kind": "Widget", "metadata": pod["metadata"], "spec": stored["spec"]}),
        )
    }

    /// Adds a condition to each pod with a strategic merge patch, as the kubelet does.
    pub(super) async fn patch_status(&self, pods: u64) -> anyhow::Result<Load> {
        const PATCH: &str =
            r#"{"status":{"conditions":[{"type":"Ready","status":"False","reason":"Starting"}]}}"#;
        let patch = |client: usize, number: u64| async move {
            let path = format!("{}/{}/status", Kind::Pod.collection(), name(number));
            self.patch(client, &path, "application/strategic-merge-patch+json", PATCH.into()).await
        };
        load::run(&self.pids, self.count, Until::Count(pods), patch).await
    }

    /// Creates the CRD of [`DATABASES`]. Does not wait until it is served.
    pub(super) async fn define_databases(&self) -> anyhow::Result<()> {
        self.of(0).json(Method::POST, DEFINITIONS, DATABASE_CRD.into()).await.map(drop)
    }

    /// Sends a server-side apply of a database for each index in `numbers`.
    pub(super) async fn apply(&self, numbers: std::ops::Range<u64>) -> anyhow::Result<Load> {
        let apply = async |client: usize, offset: u64| {
            let name = name(numbers.start + offset);
            let database = json!({"apiVersion": "postgresql.cnpg.io/v1", "kind": "Cluster", "metadata": {"name": name},
                "spec": {"instances": 1, "storage": {"size": "10Gi"}, "bootstrap": {"initdb": {"database": "app"}},
                    "postgresql": {"parameters": {"max_connections": "200"}}}});
            let path = format!("{DATABASES}/{name}?fieldManager=bench");
            self.patch(client, &path, "application/apply-patch+yaml", database.to_string().into()).await
        };
        load::run(&self.pids, self.count, Until::Count(numbers.end - numbers.start), apply).await
    }

    async fn patch(&self, client: usize, path: &str, media: &str, body: Bytes) -> anyhow::Result<()> {
        let request = self.of(client).request(Method::PATCH, path).header(http::header::CONTENT_TYPE, media);
        let (head, body) = self.of(client).send(request.body(body.into())?).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        anyhow::ensure!(head.status.is_success(), "{path}: {}", String::from_utf8_lossy(&body));
        Ok(())
    }

    /// GETs `pods` pods round-robin, with one client if `alone` and otherwise with all.
    pub(super) async fn get(&self, pods: u64, alone: bool, limit: Duration) -> anyhow::Result<Load> {
        let paths: &Vec<String> =
            &(0..pods).map(|number| format!("{}/{}", Kind::Pod.collection(), name(number))).collect();
        let get = |client: usize, number: u64| async move {
            self.of(client).drain(JSON, &paths[(number % pods) as usize]).await.map(drop)
        };
        load::run(&self.pids, if alone { 1 } else { self.count }, Until::Elapsed(limit), get).await
    }

    /// Sends sequential LIST requests.
    pub(super) async fn list(&self, kind: Kind, accept: &str, limit: Duration) -> anyhow::Result<Lists> {
        let before = process::cpu_of(&self.pids)?;
        let bytes = self.of(0).drain(accept, kind.collection()).await?;
        let first_ms = (process::cpu_of(&self.pids)? - before).as_secs_f64() * 1e3;
        let list = |_, _| async move { self.of(0).drain(accept, kind.collection()).await.map(drop) };
        let repeated_ms = load::run(&self.pids, 1, Until::Elapsed(limit), list).await?.server_us() / 1e3;
        Ok(Lists { first_ms, repeated_ms, bytes })
    }

    /// Sends `lists` concurrent LIST requests for all pods.
    pub(super) async fn list_at_once(&self, lists: usize) -> anyhow::Result<()> {
        try_join_all((0..lists).map(|client| self.of(client).drain(JSON, Kind::Pod.collection())))
            .await
            .map(drop)
    }

    /// Deletes all pods with one request.
    pub(super) async fn delete_all(&self) -> anyhow::Result<Load> {
        let pods = Kind::Pod.collection();
        let delete =
            |_, _| async move { self.of(0).json(Method::DELETE, pods, Bytes::new()).await.map(drop) };
        let load = load::run(&self.pids, 1, Until::Count(1), delete).await?;
        let left: Value = serde_json::from_slice(
            &self.of(0).json(Method::GET, &format!("{pods}?limit=1"), Bytes::new()).await?,
        )?;
        anyhow::ensure!(left["items"].get(0).is_none(), "pods are left after all were deleted");
        Ok(load)
    }

    /// Creates ConfigMaps sequentially with `watchers` open watches. Returns the CPU time per delivered event
    /// in microseconds, and the delays from each write's response to its last delivery.
    pub(super) async fn fan_out(
        &self,
        server: &Server,
        watchers: usize,
        writes: u64,
    ) -> anyhow::Result<(f64, Samples)> {
        let mut watches = Vec::new();
        while watches.len() < watchers {
            let connection = Connection::open(&server.target).await?;
            for _ in 0..WATCHES_PER_CONNECTION.min(watchers - watches.len()) {
                watches.push(Watch::open(&connection, MAPS).await?);
            }
        }
        let (mut delays, before) = (Samples::default(), process::cpu_of(&self.pids)?);
        for name in (0..writes).map(name) {
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v".repeat(1000)}});
            let written = async { self.send(0, Method::POST, MAPS, &map).await.map(|_| Instant::now()) };
            let name = name.as_str();
            let seen = watches
                .iter_mut()
                .map(|watch| watch.find(move |change| (change.name() == name).then_some(())));
            let (answered, _) = try_join(written, try_join_all(seen)).await?;
            delays.push(answered.elapsed());
        }
        let cpu = process::cpu_of(&self.pids)? - before;
        Ok((cpu.as_secs_f64() * 1e6 / (watchers as f64 * writes as f64), delays))
    }

    /// Measures the extra latency of a consistent list right after a write to another resource. Returns the
    /// p99 latency of such lists minus the median latency of lists with `resourceVersion=0`.
    pub(super) async fn list_wait(&self, lists: u64) -> anyhow::Result<Duration> {
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        let (mut consistent, mut stale) = (Samples::default(), Samples::default());
        for number in 0..lists {
            self.send(0, Method::POST, LEASES, &lease(&format!("wait-{number}"))).await?;
            for (samples, query) in [(&mut consistent, ""), (&mut stale, "?resourceVersion=0")] {
                let begin = Instant::now();
                self.of(0).drain(JSON, &format!("{accounts}{query}")).await?;
                samples.push(begin.elapsed());
            }
        }
        Ok(consistent.quantile(0.99).saturating_sub(stale.quantile(0.5)))
    }

    /// Renews one Lease per client, using the resource version that the client last read.
    pub(super) async fn renew(&self, limit: Duration) -> anyhow::Result<Load> {
        let made = (0..self.count).map(|client| async move {
            self.send(client, Method::POST, LEASES, &lease(&name(client as u64))).await.map(RefCell::new)
        });
        let leases = &try_join_all(made).await?;
        let renew = |client: usize, number: u64| async move {
            let mut lease = leases[client].take();
            lease["metadata"].as_object_mut().context("a Lease has metadata")?.remove("managedFields");
            lease["spec"]["leaseTransitions"] = (number + 1).into();
            let path = format!("{LEASES}/{}", name(client as u64));
            leases[client].replace(self.send(client, Method::PUT, &path, &lease).await?);
            Ok(())
        };
        load::run(&self.pids, leases.len(), Until::Elapsed(limit), renew).await
    }
}

fn lease(name: &str) -> Value {
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40}})
}
