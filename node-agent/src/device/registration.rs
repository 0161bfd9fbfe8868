//! Device plugin registration.
//!
//! Plugins register at `device-plugins/kubelet.sock` and count as connected while their `ListAndWatch` stream
//! is open.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileTypeExt,
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use client::error::chain;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::NodeStatus;
use proto::device_plugin::{
    self as v1,
    registration_server::{Registration, RegistrationServer},
};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, StreamMap};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tower::BoxError;
use tracing::{info, warn};

use super::{Plugins, Resource, plan::Ids, plugin::Plugin};
use crate::{
    checkpoint, limits,
    plugin_watcher::Error,
    resources,
    shared::Shared,
    sys::socket::{self, CallError},
};

/// The only version of the device plugin API.
const VERSION: &str = "v1beta1";

/// Serves the registration socket and watches the plugins until shutdown.
pub async fn run(shared: Arc<Shared>, arrived: mpsc::Receiver<Plugin>, shutdown: CancellationToken) {
    let work = async { tokio::join!(Box::pin(serve(&shared)), follow_all(&shared.devices, arrived)) };
    shutdown.run_until_cancelled(work).await;
}

/// Registers a plugin, replacing any earlier plugin for the same resource. `discovered_at` is its socket in the
/// plugin registration directory, if it has one.
pub async fn register(
    plugins: &Plugins,
    resource: &str,
    versions: &[String],
    socket: &Path,
    discovered_at: Option<&Path>,
) -> Result<(), Error> {
    if !versions.iter().any(|version| version == VERSION) {
        return Err(Error::DeviceVersions(versions.to_vec(), VERSION));
    }
    if !resources::is_extended(resource) {
        return Err(Error::ResourceName(resource.to_owned()));
    }
    let known = plugins.counts();
    if known.len() >= limits::PLUGINS_MAX && !known.contains_key(resource) {
        return Err(Error::TooManyResources(known.len()));
    }
    let plugin = Plugin::connect(resource, socket).await?;
    if let Some(path) = discovered_at {
        plugins.discovered.lock().insert(path.to_owned(), plugin.deregistered.clone());
    }
    plugins.arrivals.send(plugin).await.map_err(|_| Error::ShuttingDown)
}

/// Disconnects the plugin that was discovered at `socket`, if any.
pub fn deregister(plugins: &Plugins, socket: &Path) {
    let removed = plugins.discovered.lock().remove(socket);
    if let Some(deregistered) = removed {
        deregistered.cancel();
    }
}

async fn serve(shared: &Arc<Shared>) {
    let dir = shared.options.kubelet_dir().join("device-plugins");
    if let Err(error) = socket::create_plugin_dir(&dir) {
        warn!(path = %dir.display(), %error, "cannot create or label a plugin directory");
    }
    // Remove the existing sockets. Device plugins register again when their socket is removed or
    // `kubelet.sock` is recreated.
    for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket())
            && let Err(error) = fs::remove_file(entry.path())
        {
            warn!(path = %entry.path().display(), %error, "the socket of a device plugin could not be removed");
        }
    }
    let served = match socket::listen(&dir.join("kubelet.sock")) {
        Ok(incoming) => {
            let service = RegistrationServer::new(Service { shared: Arc::clone(shared), dir });
            let server = tonic::transport::Server::builder().add_service(service);
            server.serve_with_incoming(incoming).await.map_err(BoxError::from)
        }
        Err(error) => Err(error.into()),
    };
    warn!(error = served.err(), "device plugins cannot register on this node");
}

struct Service {
    shared: Arc<Shared>,
    dir: PathBuf,
}

#[tonic::async_trait]
impl Registration for Service {
    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<v1::Empty>, Status> {
        let v1::RegisterRequest { version, endpoint, resource_name, .. } = request.into_inner();
        let Some(socket) = socket_in(&self.dir, &endpoint) else {
            return Err(Status::invalid_argument(format!(
                "the endpoint {endpoint:?} is not in the directory of kubelet.sock"
            )));
        };
        match register(&self.shared.devices, &resource_name, &[version], &socket, None).await {
            Ok(()) => Ok(Response::new(v1::Empty {})),
            Err(error) => {
                let error = chain(&error);
                warn!(resource = resource_name, error, "a device plugin could not be registered");
                Err(Status::unknown(error))
            }
        }
    }
}

/// Resolves a plugin's endpoint, which is relative to `dir` even if it starts with a slash.
fn socket_in(dir: &Path, endpoint: &str) -> Option<PathBuf> {
    let relative = Path::new(endpoint.trim_start_matches('/'));
    relative.components().all(|part| part != Component::ParentDir).then(|| dir.join(relative))
}

/// Runs one watcher per resource. When a new plugin registers, the resource's previous watcher is dropped, so
/// that it cannot expire the new plugin's devices.
async fn follow_all(plugins: &Plugins, mut arrived: mpsc::Receiver<Plugin>) {
    let once = futures::stream::once::<BoxFuture<'_, ()>>;
    let mut followers = StreamMap::new();
    for resource in plugins.counts().into_keys() {
        followers.insert(resource.clone(), once(Box::pin(expire(plugins, resource))));
    }
    loop {
        tokio::select! {
            Some(plugin) = arrived.recv() => {
                followers.insert(plugin.resource.clone(), once(Box::pin(follow(plugins, plugin))));
            }
            Some(_) = followers.next() => {}
            else => return,
        }
    }
}

async fn follow(plugins: &Plugins, plugin: Plugin) {
    let resource = plugin.resource.clone();
    info!(resource, "a device plugin has registered");
    let deregistered = plugin.deregistered.clone();
    let ended = deregistered.run_until_cancelled(listen(plugins, plugin)).await.unwrap_or(Ok(()));
    warn!(resource, error = ended.err().map(|error| chain(&error)), "a device plugin has disconnected");
    change(plugins, &resource, |known| (known.plugin, known.healthy) = (None, Ids::new()));
    expire(plugins, resource).await;
}

async fn listen(plugins: &Plugins, plugin: Plugin) -> Result<(), CallError> {
    let mut lists = plugin.list_and_watch().await?;
    while let Some(list) = lists.message().await.map_err(|status| CallError("ListAndWatch", status))? {
        let healthy =
            list.devices.iter().filter(|device| device.health == "Healthy").map(|d| d.id.clone()).collect();
        let numa_nodes = list.devices.iter().filter_map(numa_nodes).collect();
        let all = list.devices.into_iter().map(|device| device.id).collect();
        change(plugins, &plugin.resource, |known| {
            *known = Resource { plugin: Some(plugin.clone()), all, healthy, numa_nodes }
        });
    }
    Ok(())
}

fn numa_nodes(device: &v1::Device) -> Option<(String, Vec<i64>)> {
    Some((device.id.clone(), device.topology.as_ref()?.nodes.iter().map(|node| node.id).collect()))
}

/// Removes a disconnected plugin's devices after the grace period.
async fn expire(plugins: &Plugins, resource: String) {
    tokio::time::sleep(limits::DEVICE_PLUGIN_GRACE).await;
    change_all(plugins, |resources| {
        if let Some(known) = resources.get_mut(&resource) {
            known.all.clear();
        }
    });
}

/// Forgets the resources of expired plugins, so that an administrator can advertise them. Keeps those that the
/// Node still offers or that a pod requests, because pods would start without their devices.
pub fn forget_expired(plugins: &Plugins, status: &NodeStatus) {
    let promised = plugins.promised.lock();
    let is_unused = |name: &String, known: &Resource| {
        let capacity = status.capacity.as_ref().and_then(|all| all.get(name));
        known.plugin.is_none()
            && known.all.is_empty()
            && capacity.is_none_or(|count| count.0 == "0")
            && !promised.values().any(|demands| demands.contains_key(name))
    };
    let has_any = plugins.resources.borrow().iter().any(|(name, known)| is_unused(name, known));
    if has_any {
        change_all(plugins, |resources| resources.retain(|name, known| !is_unused(name, known)));
    }
}

fn change(plugins: &Plugins, resource: &str, edit: impl FnOnce(&mut Resource)) {
    change_all(plugins, |resources| edit(resources.entry(resource.to_owned()).or_default()));
}

/// Updates the resources and checkpoints their device lists if those changed.
fn change_all(plugins: &Plugins, edit: impl FnOnce(&mut BTreeMap<String, Resource>)) {
    let devices = |resources: &BTreeMap<String, Resource>| -> BTreeMap<String, Ids> {
        resources.iter().map(|(name, known)| (name.clone(), known.all.clone())).collect()
    };
    // Write under the lock, so that concurrent changes reach the disk in order.
    plugins.resources.send_modify(|resources| {
        let before = devices(resources);
        edit(resources);
        let after = devices(resources);
        if after != before
            && let Err(error) = checkpoint::write(&plugins.resources_file, &after)
        {
            warn!(%error, "cannot checkpoint devices; after a restart they are unknown until their plugins register");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_stays_in_the_plugin_directory() {
        for endpoint in ["a.sock", "./a.sock", "/a.sock"] {
            assert_eq!(socket_in(Path::new("/d"), endpoint), Some(PathBuf::from("/d/a.sock")), "{endpoint}");
        }
        assert_eq!(socket_in(Path::new("/d"), "../a.sock"), None);
    }

    #[tokio::test]
    async fn a_plugin_may_register_before_it_listens() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("late.sock");
        let mut connecting = Box::pin(Plugin::connect("a.com/gpu", &path));
        let early = tokio::time::timeout(std::time::Duration::from_millis(200), &mut connecting).await;
        assert!(early.is_err(), "the agent is still waiting");
    }

    #[tokio::test]
    async fn a_plugin_that_removes_its_registration_socket_is_disconnected() {
        let dir = tempfile::tempdir().unwrap();
        let options = crate::Options { root_dir: dir.path().to_owned(), ..crate::Options::default() };
        let ((plugins, arrived), socket) = (Plugins::load(&options), dir.path().join("gpu.sock"));
        crate::device::fake::serve(&socket);
        let check = async {
            let mut known = plugins.resources.subscribe();
            register(&plugins, "a.com/gpu", &[VERSION.to_owned()], &socket, Some(&socket)).await.unwrap();
            known.wait_for(|all| !all.is_empty()).await.unwrap();
            deregister(&plugins, &socket);
            known.wait_for(|all| all["a.com/gpu"].healthy.is_empty()).await.unwrap();
        };
        tokio::select! {
            () = Box::pin(follow_all(&plugins, arrived)) => unreachable!("it runs until shutdown"),
            () = Box::pin(check) => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_resource_is_remembered_while_it_is_offered_or_requested() {
        let dir = tempfile::tempdir().unwrap();
        let options = crate::Options { root_dir: dir.path().to_owned(), ..crate::Options::default() };
        let plugins = Plugins::load(&options).0;
        change(&plugins, "a.com/gpu", |known| known.all = ["a".to_owned()].into());
        expire(&plugins, "a.com/gpu".to_owned()).await;
        for (capacity, requested, expected) in
            [("1", "b.com/nic", 1), ("0", "a.com/gpu", 1), ("0", "b.com/nic", 0)]
        {
            plugins.promised.lock().insert("uid".to_owned(), [(requested.to_owned(), 1)].into());
            let status = serde_json::json!({"capacity": {"a.com/gpu": capacity}});
            forget_expired(&plugins, &serde_json::from_value(status).unwrap());
            let restarted = Plugins::load(&options).0;
            assert_eq!((plugins.counts().len(), restarted.counts().len()), (expected, expected));
        }
    }
}
