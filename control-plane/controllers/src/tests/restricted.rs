//! Runs controllers against an API server that enforces their declared permissions. Any denial fails the
//! test.

use std::{collections::BTreeSet, sync::Arc};

use api::{
    Status,
    discovery::Discovery,
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchOptions, WatchStream, Write, WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use client::{Context, Informers, Permissions, Plugin, election::Connect, fake};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::Options;

/// A test's running controllers. Dropping it stops them, and panics if any request was denied.
pub(crate) struct Running {
    objects: fake::Objects,
    /// Unrestricted informers shared by all controllers, as in a server. If `None`, each controller lists
    /// with its own permissions.
    pub(crate) informers: Option<Informers>,
    pub(crate) connect: Option<Connect>,
    shutdown: CancellationToken,
    refused: Arc<Mutex<BTreeSet<String>>>,
    rejected: Arc<Mutex<Vec<String>>>,
}

impl Running {
    pub(crate) fn new(objects: &fake::Objects) -> Self {
        let shutdown = CancellationToken::new();
        let informers = Some(Informers::new(Arc::new(objects.clone()), shutdown.clone()));
        let (refused, rejected) = (Arc::default(), Arc::default());
        Self { objects: objects.clone(), informers, connect: None, shutdown, refused, rejected }
    }

    /// Fails exactly these requests from now on, as a webhook would. Each has the form `delete pods NAME`. A
    /// creation has no name.
    pub(crate) fn reject(&self, requests: &[&str]) {
        *self.rejected.lock() = requests.iter().map(|request| (*request).to_owned()).collect();
    }

    /// Starts one controller with the default options.
    pub(crate) fn only(objects: &fake::Objects, name: &str) -> Self {
        let running = Self::new(objects);
        let all = crate::all(Options::default()).unwrap();
        running.start(all.into_iter().find(|plugin| plugin.name() == name).unwrap());
        running
    }

    pub(crate) fn start(&self, plugin: Arc<dyn Plugin>) {
        let objects = Restricted {
            objects: self.objects.clone(),
            plugin: plugin.name().to_owned(),
            // The supervisor grants every plugin these event permissions.
            permissions: plugin.permissions().allow(&["create", "patch"], "", &["events"]),
            refused: self.refused.clone(),
            rejected: self.rejected.clone(),
        };
        let mut context = Context::new(Arc::new(objects), "test", self.shutdown.clone());
        context.connect.clone_from(&self.connect);
        if let Some(shared) = &self.informers {
            context.informers = shared.separate();
        }
        tokio::spawn(async move { plugin.run(context).await.unwrap() });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shutdown.cancel();
        let refused = self.refused.lock();
        if std::thread::panicking() {
            eprintln!("refused for lack of permissions: {refused:#?}");
        } else {
            assert!(refused.is_empty(), "refused for lack of permissions: {refused:#?}");
        }
    }
}

struct Restricted {
    objects: fake::Objects,
    plugin: String,
    permissions: Permissions,
    refused: Arc<Mutex<BTreeSet<String>>>,
    rejected: Arc<Mutex<Vec<String>>>,
}

impl Restricted {
    fn require(
        &self,
        verb: &str,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<(), Status> {
        if self.rejected.lock().contains(&format!("{verb} {resource} {name}").trim_end().to_owned()) {
            return Err(Status::internal("rejected by the test"));
        }
        if self.permissions.allows(verb, group, resource, namespace, name) {
            return Ok(());
        }
        let why = format!("{} may not {verb} {resource}.{group} {namespace}/{name}", self.plugin);
        self.refused.lock().insert(why.clone());
        Err(Status::internal(why))
    }

    fn on_all(&self, verb: &str, scope: &Scope) -> Result<(), Status> {
        self.require(verb, &scope.resource.group, &scope.resource.resource, &scope.namespace, "")
    }

    fn on_one(&self, verb: &str, target: &Target) -> Result<(), Status> {
        let Target { scope, name, subresource } = target;
        // RBAC cannot restrict `create` by object name.
        if verb == "create" && subresource.is_empty() {
            return self.on_all(verb, scope);
        }
        let resource = format!("{}/{subresource}", scope.resource.resource);
        self.require(verb, &scope.resource.group, resource.trim_end_matches('/'), &scope.namespace, name)
    }
}

#[async_trait]
impl Objects for Restricted {
    async fn discover(&self) -> Result<Arc<Discovery>, Status> {
        self.objects.discover().await
    }

    async fn get(&self, target: &Target) -> Result<Bytes, Status> {
        self.on_one("get", target)?;
        self.objects.get(target).await
    }

    async fn read(&self, path: &str) -> Result<Bytes, Status> {
        let parts: Vec<&str> = path.split('?').next().unwrap().split('/').collect();
        match parts[..] {
            ["", "apis", group, _, "namespaces", namespace, resource] => {
                self.require("list", group, resource, namespace, "")?;
            }
            ["", "apis", group, _, "namespaces", namespace, resource, name, ..] => {
                self.require("get", group, resource, namespace, name)?;
            }
            _ => self.require("get", "", path, "", "")?,
        }
        self.objects.read(path).await
    }

    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status> {
        self.on_all("list", scope)?;
        self.objects.list(scope, options).await
    }

    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        self.on_all("watch", scope)?;
        self.objects.watch(scope, options).await
    }

    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.on_one("create", target)?;
        self.objects.create(target, body, options).await
    }

    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.on_one("update", target)?;
        self.objects.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status> {
        self.on_one("patch", target)?;
        self.objects.patch(target, kind, body, options).await
    }

    async fn delete(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        self.on_one("delete", target)?;
        self.objects.delete(target, body, options).await
    }

    async fn delete_collection(
        &self,
        scope: &Scope,
        selectors: &ListOptions,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        self.on_all("deletecollection", scope)?;
        self.objects.delete_collection(scope, selectors, body, options).await
    }

    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status> {
        let (mut checks, mut allowed) = (Vec::new(), Vec::new());
        for write in writes {
            let check = match &write {
                Write::Create(target, _) => self.on_one("create", target),
                Write::Update(target, _) => self.on_one("update", target),
                Write::Patch(target, ..) => self.on_one("patch", target),
                Write::Delete(target, _) => self.on_one("delete", target),
            };
            allowed.extend(check.is_ok().then_some(write));
            checks.push(check);
        }
        let mut outcomes = self.objects.batch(allowed, options).await?.into_iter();
        Ok(checks.into_iter().map(|check| check.and_then(|()| outcomes.next().unwrap())).collect())
    }
}

#[tokio::test(start_paused = true)]
async fn every_controller_may_list_and_watch_what_it_follows() {
    let objects = fake::Objects::new();
    // The quota controller watches other resources only once a quota exists.
    let quota =
        serde_json::json!({"metadata": {"name": "q", "namespace": "ns"}, "spec": {"hard": {"pods": "1"}}});
    let target = Target::new(api::GroupVersionResource::new("", "v1", "resourcequotas"), "ns", "");
    objects.create(&target, quota.to_string().into(), &WriteOptions::default()).await.unwrap();
    let mut running = Running::new(&objects);
    running.informers = None;
    for plugin in crate::all(Options { root_ca: "PEM".into(), ..Options::default() }).unwrap() {
        running.start(plugin);
    }
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
}

#[tokio::test]
#[should_panic(expected = "cronjob may not list secrets")]
async fn a_refusal_fails_the_test() {
    let running = Running::new(&fake::Objects::new());
    let (objects, refused) = (running.objects.clone(), running.refused.clone());
    let cronjob = Restricted {
        objects,
        plugin: "cronjob".into(),
        permissions: crate::cronjob::permissions(),
        refused,
        rejected: Arc::default(),
    };
    let secrets =
        Scope { resource: api::GroupVersionResource::new("", "v1", "secrets"), namespace: String::new() };
    assert!(cronjob.list(&secrets, &ListOptions::default()).await.is_err());
}
