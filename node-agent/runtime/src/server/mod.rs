//! The CRI server.
//!
//! | module | responsibility |
//! |---|---|
//! | [`record`] | on-disk state |
//! | [`sandbox`] | pods: namespaces, network, shim |
//! | [`container`] | container lifecycle |
//! | [`deadline`] | the client's timeout |
//! | [`follow`] | watching shims, and adopting them after a restart |
//! | [`imports`] | image directories and `kontiki image` requests |
//! | [`stats`] | resource usage of pods and containers |
//! | [`status`] | conversion to CRI status types |
//! | [`runtime_service`], [`image_service`] | thin gRPC adapters |

mod container;
mod deadline;
mod follow;
mod image_service;
mod imports;
mod record;
mod runtime_service;
mod sandbox;
mod stats;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use network::pod::PodNetwork;
use parking_lot::Mutex;
use proto::cri::ContainerEventResponse;
use proto::cri::image_service_server::ImageServiceServer;
use proto::cri::runtime_service_server::RuntimeServiceServer;
use tasks::TaskSet;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result};
use crate::image::imports::Importer;
use crate::image::progress::Pulls;
use crate::image::pull::Puller;
use crate::image::{Store, admin};
use crate::limits::{EVENT_QUEUE_MAX, SHIM_MESSAGE_BYTES_MAX};
use crate::lsm::apparmor::AppArmor;
use crate::lsm::selinux::SeLinux;
use crate::options::Options;
use crate::shim::client::Client;
use crate::shim::protocol::Exec;
use crate::shim::template::Template;
use crate::spec::Available;
use crate::streaming::{self, Backend, Streaming};
use crate::sys::cgroup::Layout;
use crate::sys::{blocking, files, now_ns, sockets};
use container::Container;
use sandbox::Sandbox;

/// A CRI runtime that is ready to serve.
#[derive(Debug)]
pub struct Server {
    importer: Importer,
    admin_listener: std::os::unix::net::UnixListener,
    runtime: Arc<Runtime>,
    listener: std::os::unix::net::UnixListener,
}

/// The state shared by the gRPC services.
#[derive(Debug)]
pub(crate) struct Runtime {
    options: Options,
    images: Arc<Store>,
    pulls: Pulls,
    puller: Puller,
    network: Arc<PodNetwork>,
    cgroups: Layout,
    available: Available,
    apparmor: AppArmor,
    selinux: SeLinux,
    template: Template,
    sandboxes: Mutex<BTreeMap<String, Arc<Sandbox>>>,
    containers: Mutex<BTreeMap<String, Arc<Container>>>,
    /// Names of sandboxes and containers that exist or are being created.
    names: Mutex<BTreeSet<String>>,
    events: broadcast::Sender<ContainerEventResponse>,
    streaming: Streaming,
    /// The runtime's background tasks. Stopping them does not affect pods.
    tasks: TaskSet,
}

impl Server {
    /// Loads the state, adopts running shims, imports image archives and binds the socket.
    #[boxed]
    pub async fn start(options: Options) -> Result<Self> {
        options.validate()?;
        for directory in [&options.root, &options.run_dir] {
            files::create_private_dir(directory)?;
        }
        if let Some(parent) = options.socket.parent() {
            files::create_private_dir(parent)?;
        }
        let locked = options.clone();
        // An import into the stopped node may take any time, and exiting would not help.
        let _starting = blocking(move || admin::lock(&locked, std::time::Duration::MAX)).await?;
        let images = Arc::new(Store::open(options.root.join("images"))?);
        let network = Arc::new(PodNetwork::new(options.network.clone())?);
        let streaming = Streaming::bind(options.streaming_address).await?;
        let apparmor = blocking(|| Ok(AppArmor::set_up())).await?;
        let runtime = Arc::new(Runtime {
            puller: Puller::new(images.clone(), options.registries_files.clone(), options.proxies.clone()),
            images,
            pulls: Pulls::default(),
            network,
            cgroups: Layout::detect()?,
            available: Available::of_this_process(),
            apparmor,
            selinux: SeLinux::detect(),
            template: Template::default(),
            sandboxes: Mutex::default(),
            containers: Mutex::default(),
            names: Mutex::default(),
            events: broadcast::channel(EVENT_QUEUE_MAX).0,
            streaming,
            tasks: TaskSet::new(),
            options,
        });
        runtime.recover().await?;
        let importer = imports::start(runtime.clone()).await?;
        let admin_listener = sockets::bind(&admin::socket(&runtime.options))?;
        let listener = sockets::bind(&runtime.options.socket)?;
        Ok(Self { importer, admin_listener, runtime, listener })
    }

    /// Returns a handler for the streaming URLs, so that an agent in this process need not connect to them.
    pub fn stream_handler(&self) -> streaming::Handler {
        streaming::handler(self.runtime.clone(), self.runtime.tasks.stop_signal().clone())
    }

    /// Serves CRI until `shutdown` is canceled. Pods keep running afterwards.
    #[boxed]
    pub async fn serve(self, shutdown: CancellationToken) -> Result<()> {
        let Self { importer, admin_listener, runtime, listener } = self;
        // Keep listening until all tasks have exited, because clients otherwise write to the store directly.
        let admin_listener = tokio::net::UnixListener::from_std(admin_listener)
            .map_err(Error::system("serving the image socket"))?;
        let imports = imports::serve(&runtime, importer, &admin_listener, shutdown.clone());
        let listener =
            tokio::net::UnixListener::from_std(listener).map_err(Error::system("serving the CRI socket"))?;
        let streaming = streaming::serve(runtime.clone(), shutdown.child_token());
        let service = runtime_service::Service { runtime: runtime.clone() };
        let served = tonic::transport::Server::builder()
            .http2_max_pending_accept_reset_streams(Some(http_client::server::RESETS_PENDING_MAX))
            .layer(tower::layer::layer_fn(|routes: tonic::service::Routes| {
                tower::service_fn(move |request| deadline::call(routes.clone(), request))
            }))
            .add_service(RuntimeServiceServer::new(service).max_decoding_message_size(SHIM_MESSAGE_BYTES_MAX))
            .add_service(ImageServiceServer::new(image_service::Service { runtime: runtime.clone() }))
            .serve_with_incoming_shutdown(
                listener::incoming_unlimited(listener),
                shutdown.clone().cancelled_owned(),
            );
        let (served, (), imported) = tokio::join!(
            async {
                let served = served.await;
                // Stop the streaming server too if the CRI server failed.
                shutdown.cancel();
                served
            },
            streaming,
            imports
        );
        runtime.tasks.stop_signal().cancel();
        runtime.tasks.wait().await;
        files::remove_all(&runtime.options.socket)?;
        files::remove_all(&admin::socket(&runtime.options))?;
        imported?;
        served.map_err(|error| Error::State(format!("serving CRI: {}", crate::error::chain(&error))))
    }

    /// Removes all pods, the pod network and the cgroups, to stop a node permanently. Images are kept.
    #[boxed]
    pub async fn purge(self) -> Result<()> {
        let Self { runtime, listener, .. } = self;
        drop(listener);
        let sandboxes: Vec<_> = runtime.sandboxes.lock().keys().cloned().collect();
        for id in sandboxes {
            runtime.remove_sandbox(&id).await?;
        }
        runtime.tasks.stop_signal().cancel();
        runtime.tasks.wait().await;
        runtime.network.remove().await?;
        files::remove_all(&runtime.options.socket)?;
        files::remove_all(&admin::socket(&runtime.options))?;
        runtime.cgroups.remove(&runtime.options.cgroup_parent)
    }

    /// Returns the pod network, for setting routes to other nodes, which CRI does not support.
    pub fn pod_network(&self) -> Arc<PodNetwork> {
        self.runtime.network.clone()
    }
}

impl Runtime {
    fn layers_in_use(&self) -> BTreeSet<String> {
        let containers = self.containers.lock();
        containers.values().flat_map(|container| container.record.layers.iter().cloned()).collect()
    }

    fn sandbox(&self, id: &str) -> Result<Arc<Sandbox>> {
        by_id(&self.sandboxes.lock(), id)?.ok_or_else(|| Error::NotFound { kind: "sandbox", id: id.into() })
    }

    fn container(&self, id: &str) -> Result<Arc<Container>> {
        by_id(&self.containers.lock(), id)?
            .ok_or_else(|| Error::NotFound { kind: "container", id: id.into() })
    }

    fn containers_of(&self, sandbox: &str) -> Vec<Arc<Container>> {
        self.containers.lock().values().filter(|container| container.sandbox == sandbox).cloned().collect()
    }

    fn sandbox_dir(&self, id: &str) -> PathBuf {
        self.options.root.join("sandboxes").join(id)
    }

    /// Reserves a unique sandbox or container name.
    fn reserve_name(self: &Arc<Self>, name: String) -> Result<NameGuard> {
        if self.names.lock().insert(name.clone()) {
            return Ok(NameGuard { runtime: self.clone(), name: Some(name) });
        }
        Err(Error::State(format!("name {name:?} is reserved: it exists or is being created")))
    }

    fn release_name(&self, name: &str) {
        self.names.lock().remove(name);
    }
}

impl Backend for Runtime {
    fn streaming(&self) -> &Streaming {
        &self.streaming
    }

    fn tasks(&self) -> &TaskSet {
        &self.tasks
    }

    fn shim_of_sandbox(&self, id: &str) -> Result<Client> {
        Ok(self.sandbox(id)?.shim.clone())
    }

    fn shim_of_container(&self, id: &str) -> Result<Client> {
        self.shim_of_sandbox(&self.container(id)?.sandbox)
    }

    fn exec(&self, container: &str, command: &[String], tty: bool, stdin: bool) -> Result<(Client, Exec)> {
        let (sandbox, params) = self.exec_request(container, command, tty, stdin, false)?;
        Ok((sandbox.shim.clone(), params))
    }
}

/// Releases a reserved name on drop, unless creation succeeded.
#[derive(Debug)]
struct NameGuard {
    runtime: Arc<Runtime>,
    name: Option<String>,
}

impl NameGuard {
    fn keep(mut self) {
        self.name = None;
    }
}

impl Drop for NameGuard {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            self.runtime.release_name(name);
        }
    }
}

/// Looks up an entry by ID or by unique ID prefix, as crictl expects.
fn by_id<T: Clone>(all: &BTreeMap<String, T>, id: &str) -> Result<Option<T>> {
    if let Some(found) = all.get(id) {
        return Ok(Some(found.clone()));
    }
    if id.is_empty() {
        return Ok(None);
    }
    let mut matches = all.range(id.to_string()..).take_while(|(key, _)| key.starts_with(id));
    match (matches.next(), matches.next()) {
        (first, None) => Ok(first.map(|(_, found)| found.clone())),
        (_, Some(_)) => Err(Error::Invalid(format!("several IDs start with {id:?}"))),
    }
}

/// Generates an ID of 64 hexadecimal digits, like other runtimes.
fn new_id() -> String {
    format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_prefix_is_an_error_rather_than_a_missing_entry() {
        let all = BTreeMap::from([("ab1".to_owned(), 1), ("ab2".to_owned(), 2)]);
        assert_eq!(["ab1", "c", "ab"].map(|id| by_id(&all, id).ok()), [Some(Some(1)), Some(None), None]);
    }
}
