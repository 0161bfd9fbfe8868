//! Reads the manifests that precede the workload, and starts a cluster that has them.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read as _},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
};

use apiserver::pki::Authority;
use chaos::Objects;
use http_client::BoxError;
use k8s_openapi::api::{core::v1::ServiceAccount, rbac::v1::ClusterRole};
use kontiki::{Component, ControlPlane, program, testing::Cluster};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    net::TcpListener,
    sync::OnceCell,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Chaos, Error, install,
    instance::{self, Instance, Template},
    limits::{CLUSTER_START_MAX, INSTALL_BYTES_MAX, REPLICAS_MAX, TICK},
    manifests::{self, Manifest, text},
    pod::{Container, Entries, Pod},
    process,
    routes::{self, Route},
    sandbox::Sandbox,
};

/// The file in `--out` that receives a manifest from standard input.
const SAVED_INSTALL: &str = "standard-input.yaml";

pub(super) struct Setup<'a> {
    options: &'a Chaos,
    /// One manifest for each object, in order.
    pub(super) manifests: Vec<Manifest>,
    routes: Vec<Route>,
    /// The CA of the webhooks' serving certificate.
    ca: String,
    certificate: Entries,
    pub(super) replicas: Vec<Template>,
    /// The namespace and name of the program's service account. Without one, it has all permissions.
    pub(super) service_account: Option<(String, String)>,
    /// The copy of the manifest that `--install -` has read.
    pub(super) saved_install: Option<PathBuf>,
    /// Whether clusters serve an API version and kind.
    served: Mutex<BTreeMap<String, bool>>,
    is_isolated: OnceCell<bool>,
}

/// The listeners for the API server's calls to the program, each with its container port.
pub(super) struct Relays(Vec<(TcpListener, Option<u16>)>);

impl<'a> Setup<'a> {
    pub(super) fn read(options: &'a Chaos) -> Result<Self, Error> {
        let (mut manifests, saved_install) = read_install(options)?;
        let mut service_account = options.service_account.clone();
        let mut container = Container::without_manifest(service_account.as_ref().map_or("", |it| &it.0));
        if !manifests.is_empty() {
            container =
                install::select(&objects(&manifests), &options.program[0], options.container.as_deref())
                    .map_err(Error::Install)?;
            program::print_error(&format!(
                "The program replaces the container {}\n",
                install::name(&container)
            ));
            let namespace = manifests::namespace(&container.workload).to_owned();
            service_account.get_or_insert((namespace, container.service_account().to_owned()));
        }
        for path in &options.apply {
            manifests.extend(Manifest::read(path)?);
        }
        if let Some((namespace, name)) = &options.service_account
            && !manifests.iter().any(|manifest| manifest.has_service_account(namespace, name))
        {
            return Err(Error::UnknownServiceAccount(namespace.clone(), name.clone()));
        }
        if let Some(path) = &options.webhooks {
            manifests.extend(read_webhooks(path)?);
        }
        let mut manifests = install::arrange(manifests, &container);
        let mut routes = Vec::new();
        if !options.install.is_empty() && !options.program.iter().any(|word| word.contains("{webhook-port}"))
        {
            routes = Route::all(&objects(&manifests), &container);
            for name in
                manifests.iter_mut().flat_map(|it| routes::remove_unrouted(&mut it.objects[0], &routes))
            {
                warn(&format!(
                    "skipping the webhook {name}, because its Service does not select the program"
                ));
            }
        }
        let (ca, certificate) = issue_certificate(&routes).map_err(Error::Certificate)?;
        let wanted =
            container.workload["spec"]["replicas"].as_u64().unwrap_or(1).clamp(1, REPLICAS_MAX.into());
        let objects = objects(&manifests);
        let template = |index| {
            let pod = Pod { container: &container, index, objects: &objects };
            let environment = pod.environment()?;
            Ok(Template {
                name: pod.name(),
                namespace: pod.namespace().to_owned(),
                arguments: pod.arguments(&options.program, &environment),
                environment,
                files: pod.files(&certificate)?,
                needed: process::named_paths(&options.program),
                api_port: if routes.iter().any(|route| route.container_port == 443) { 6443 } else { 443 },
            })
        };
        let replicas = (0..options.replicas.map_or(wanted as usize, usize::from)).map(template);
        let replicas = replicas.collect::<Result<_, _>>().map_err(Error::Install)?;
        let (served, is_isolated) = Default::default();
        Ok(Self {
            options,
            manifests,
            routes,
            ca,
            certificate,
            replicas,
            service_account,
            saved_install,
            served,
            is_isolated,
        })
    }

    /// Whether instances get sandboxes. The first call finds out, in the run's `directory`.
    pub(super) async fn is_isolated(&self, directory: &Path) -> bool {
        let probe = async || {
            let Err(why) = Sandbox::probe(&directory.join("probe")).await else { return true };
            warn(&format!(
                "the program runs as with --host-network, without a pod's files and ports, because it cannot \
                 be isolated: {why}"
            ));
            false
        };
        !self.options.host_network && *self.is_isolated.get_or_init(probe).await
    }

    /// Starts a cluster with the manifests, and writes the webhook certificate into `directory`.
    pub(super) async fn start_cluster(
        &self,
        servers: usize,
        directory: &Path,
    ) -> Result<(Cluster, Relays), BoxError> {
        for (name, content) in &self.certificate {
            fs::write(directory.join(name), content)?;
        }
        let (manifests, relays) = self.route().await?;
        let (crds, others): (Vec<_>, _) =
            manifests.into_iter().partition(|it| it.objects[0]["kind"] == "CustomResourceDefinition");
        let encryption = directory.join("encryption.yaml");
        fs::write(&encryption, Objects::NO_ENCRYPTION)?;
        let server = ControlPlane::builder().configure(|options| {
            options.encryption_provider_config = Some(encryption);
            options.disable = vec![Component::Console, Component::Monitoring];
        });
        // The builder waits until CRDs are established.
        let server = crds.into_iter().flat_map(|it| it.objects).fold(server, |server, crd| server.crd(crd));
        let builder = Cluster::builder().control_plane(server).servers(servers).nodes(self.options.nodes);
        let cluster = builder.start().await?;
        let client = cluster.servers()[0].kube_client();
        timeout(CLUSTER_START_MAX, wait_for_controllers(&client))
            .await
            .map_err(|_| "the built-in controllers did not start")?;
        for manifest in others {
            if self.is_served(&client, &manifest.objects[0]).await {
                manifest.submit(&client, self.options.timeout).await.map_err(|failure| failure.detail)?;
            }
        }
        Ok((cluster, relays))
    }

    /// Binds the relays of a run, and returns the manifests with their addresses.
    async fn route(&self) -> io::Result<(Vec<Manifest>, Relays)> {
        let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
        let (mut manifests, mut relays) = (self.manifests.clone(), vec![(bind().await?, None)]);
        let port = relays[0].0.local_addr()?.port();
        for manifest in &mut manifests {
            routes::redirect(&mut manifest.objects[0], &self.routes, port, &self.ca);
        }
        let webhooks = manifests.iter().position(|it| is_webhook(&it.objects[0])).unwrap_or(manifests.len());
        for (number, route) in self.routes.iter().enumerate() {
            let listener = bind().await?;
            let objects = vec![route.endpoint_slice(number, listener.local_addr()?.port())];
            manifests.insert(webhooks, Manifest { path: "--install".into(), objects });
            relays.push((listener, Some(route.container_port)));
        }
        Ok((manifests, Relays(relays)))
    }

    /// Warns once about each kind that is not served.
    async fn is_served(&self, client: &kube::Client, object: &Value) -> bool {
        let kind = format!("{} ({})", text(&object["kind"]), text(&object["apiVersion"]));
        if let Some(is_served) = self.served.lock().get(&kind) {
            return *is_served;
        }
        let is_served = manifests::is_served(client, object).await;
        if self.served.lock().insert(kind.clone(), is_served).is_none() && !is_served {
            warn(&format!("skipping the unknown kind {kind}"));
        }
        is_served
    }
}

impl Relays {
    /// Relays connections to the instances until `tasks` is dropped.
    pub(super) fn start(self, instances: &[Arc<Instance>], tasks: &mut JoinSet<()>) {
        for (listener, port) in self.0 {
            tasks.spawn(instance::relay(listener, port, instances.to_vec()));
        }
    }
}

/// Also returns the copy of standard input, which a replay needs.
fn read_install(options: &Chaos) -> Result<(Vec<Manifest>, Option<PathBuf>), Error> {
    let (mut manifests, mut saved) = (Vec::new(), None);
    for mut path in &options.install {
        if path == Path::new("-") {
            path = saved.insert(options.out.join(SAVED_INSTALL));
            let save = || {
                // The file is replaced only after reading, because it may be the input.
                let mut bytes = Vec::new();
                io::stdin().take(INSTALL_BYTES_MAX + 1).read_to_end(&mut bytes)?;
                fs::write(path, bytes)
            };
            save().map_err(|why| Error::File(path.clone(), why.into()))?;
        }
        manifests.extend(Manifest::read(path)?);
    }
    Ok((manifests, saved))
}

fn read_webhooks(path: &Path) -> Result<Vec<Manifest>, Error> {
    let mut manifests = Manifest::read(path)?;
    manifests.iter_mut().for_each(|manifest| manifest.objects.retain(is_webhook));
    if objects(&manifests).is_empty() {
        return Err(Error::File(path.into(), "it contains no webhook configurations".into()));
    }
    Ok(manifests)
}

/// Returns a CA, and the entries that cert-manager would write for a serving certificate from it.
fn issue_certificate(routes: &[Route]) -> Result<(String, Entries), apiserver::pki::Error> {
    let authority = Authority::create("webhook-ca")?;
    let names = Vec::from_iter(routes.iter().map(Route::hostname).chain(["localhost".to_owned()]));
    let issued = authority.issue_server("webhook", &[], &names, &[Ipv4Addr::LOCALHOST.into()])?;
    let ca = authority.certificate();
    let entries = [("tls.crt", &*issued.certificate), ("tls.key", &issued.key), ("ca.crt", ca)];
    Ok((ca.to_owned(), entries.map(|(name, pem)| (name.to_owned(), pem.into())).into()))
}

/// Waits for the first writes of the built-in controllers, on which pods and the program's permissions depend.
async fn wait_for_controllers(client: &kube::Client) {
    let accounts = kube::Api::<ServiceAccount>::default_namespaced(client.clone());
    let roles = kube::Api::<ClusterRole>::all(client.clone());
    // The last step of aggregation brings this resource from `view`, through `edit`, to `admin`.
    let is_aggregated = |admin: ClusterRole| {
        let mut resources = admin.rules.iter().flatten().flat_map(|rule| rule.resources.iter().flatten());
        resources.any(|resource| resource == "pods/log")
    };
    while accounts.get("default").await.is_err() || !roles.get("admin").await.is_ok_and(is_aggregated) {
        sleep(4 * TICK).await;
    }
}

fn objects(manifests: &[Manifest]) -> Vec<&Value> {
    manifests.iter().flat_map(|manifest| &manifest.objects).collect()
}

fn is_webhook(object: &Value) -> bool {
    text(&object["kind"]).ends_with("WebhookConfiguration")
}

fn warn(message: &str) {
    program::print_error(&format!("warning: {message}\n"));
}
