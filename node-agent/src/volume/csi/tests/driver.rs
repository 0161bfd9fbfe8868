//! A test CSI driver that bind-mounts directories and device nodes stored next to the agent's directory.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use proto::{
    csi::{self as v1, node_server, node_service_capability as capability, volume_capability::AccessType},
    registration::{self, registration_server},
};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, transport::Server};

use crate::{
    csi::layout::Layout,
    sys::{Kernel, Linux},
};

pub const NAME: &str = "dir.csi.example.com";

/// The driver's recorded calls and scripted failures. Survives driver restarts, like its volumes.
#[derive(Default)]
pub struct Memory {
    /// The mutating calls received, each formatted as `verb volume`.
    pub calls: Mutex<Vec<String>>,
    /// The last publish request for each volume.
    pub published: Mutex<BTreeMap<String, v1::NodePublishVolumeRequest>>,
    /// Errors to return from the next calls with these names.
    pub failures: Mutex<Vec<(&'static str, Status)>>,
    /// Calls, formatted as in `calls`, that hang until their token is canceled.
    pub hanging: Mutex<BTreeMap<&'static str, CancellationToken>>,
    /// Notified when a volume is measured, which is the last step of its maintenance.
    pub measured: tokio::sync::Notify,
    /// Notified when the node's information is requested.
    pub queried: tokio::sync::Notify,
    /// The registration results received from the agent.
    pub registrations: Mutex<Vec<registration::RegistrationStatus>>,
}

/// A fake CSI driver that runs until dropped.
pub struct Driver {
    _stop: DropGuard,
    sockets: [PathBuf; 2],
}

impl Drop for Driver {
    fn drop(&mut self) {
        for socket in &self.sockets {
            drop(fs::remove_file(socket));
        }
    }
}

#[derive(Clone)]
struct Service {
    layout: Layout,
    /// The directory that holds the volumes' data.
    data: PathBuf,
    memory: Arc<Memory>,
}

impl Driver {
    /// Starts the driver as if in a container that mounts the agent's directories through hostPath volumes.
    pub fn start(root: &Path, data: &Path, memory: &Arc<Memory>) -> Self {
        let layout = Layout::new(root);
        let service = Service { layout: layout.clone(), data: data.to_owned(), memory: Arc::clone(memory) };
        let own = layout.plugins().join(NAME);
        for dir in [&own, &layout.registry()] {
            fs::create_dir_all(dir).unwrap();
        }
        let sockets = [own.join("csi.sock"), layout.registry().join(format!("{NAME}-reg.sock"))];
        let stop = CancellationToken::new();
        for socket in &sockets {
            drop(fs::remove_file(socket));
            let listener = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
            let server = Server::builder()
                .add_service(node_server::NodeServer::new(service.clone()))
                .add_service(registration_server::RegistrationServer::new(service.clone()));
            tokio::spawn(server.serve_with_incoming_shutdown(listener, stop.clone().cancelled_owned()));
        }
        Self { _stop: stop.drop_guard(), sockets }
    }
}

impl Service {
    async fn hang(&self, call: &str) {
        let token = self.memory.hanging.lock().get(call).cloned();
        if let Some(token) = token {
            token.cancelled().await;
        }
    }

    async fn note(&self, call: &'static str, volume: &str) -> Result<(), Status> {
        let text = format!("{call} {volume}");
        self.memory.calls.lock().push(text.clone());
        self.hang(&text).await;
        let mut failures = self.memory.failures.lock();
        match failures.iter().position(|(of, _)| *of == call) {
            Some(at) => Err(failures.remove(at).1),
            None => Ok(()),
        }
    }

    /// Bind-mounts a volume at a path, unless it is already mounted. The volume `plain` is only a directory.
    fn show(
        &self,
        volume: &str,
        kubelet_path: &str,
        capability: Option<&v1::VolumeCapability>,
    ) -> io::Result<()> {
        let at = self.layout.local_path(Path::new(kubelet_path));
        if Linux.is_mount_point(&at)? {
            return Ok(());
        }
        if volume == "plain" {
            return fs::create_dir_all(&at);
        }
        let of = self.data.join(volume);
        let is_block = matches!(capability.and_then(|c| c.access_type.as_ref()), Some(AccessType::Block(_)));
        if is_block {
            let mode = Mode::from_raw_mode(0o600);
            match mknodat(CWD, &of, FileType::BlockDevice, mode, makedev(7, 0)) {
                Err(rustix::io::Errno::EXIST) => {}
                other => other?,
            }
            File::create(&at)?;
        } else {
            fs::create_dir_all(&of)?;
            fs::create_dir_all(&at)?;
        }
        let open = rustix::fs::open(&of, rustix::fs::OFlags::PATH, Mode::empty())?;
        Linux.bind(open.as_fd(), &at)
    }

    fn hide(&self, kubelet_path: &str) -> io::Result<()> {
        let at = self.layout.local_path(Path::new(kubelet_path));
        if Linux.is_mount_point(&at)? {
            Linux.unmount(&at)?;
        }
        match fs::symlink_metadata(&at) {
            Ok(meta) if meta.is_dir() => fs::remove_dir(&at),
            Ok(_) => fs::remove_file(&at),
            Err(_) => Ok(()),
        }
    }
}

fn done<T: Default>(outcome: io::Result<()>) -> Result<Response<T>, Status> {
    outcome.map(|()| Response::new(T::default())).map_err(|e| Status::internal(e.to_string()))
}

#[tonic::async_trait]
impl node_server::Node for Service {
    async fn node_stage_volume(
        &self,
        request: Request<v1::NodeStageVolumeRequest>,
    ) -> Result<Response<v1::NodeStageVolumeResponse>, Status> {
        let request = request.into_inner();
        self.note("stage", &request.volume_id).await?;
        let is_dir = self.layout.local_path(Path::new(&request.staging_target_path)).is_dir();
        if is_dir { done(Ok(())) } else { Err(Status::invalid_argument("no staging path")) }
    }

    async fn node_unstage_volume(
        &self,
        request: Request<v1::NodeUnstageVolumeRequest>,
    ) -> Result<Response<v1::NodeUnstageVolumeResponse>, Status> {
        self.note("unstage", &request.into_inner().volume_id).await?;
        done(Ok(()))
    }

    async fn node_publish_volume(
        &self,
        request: Request<v1::NodePublishVolumeRequest>,
    ) -> Result<Response<v1::NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        self.note("publish", &request.volume_id).await?;
        let shown = self.show(&request.volume_id, &request.target_path, request.volume_capability.as_ref());
        self.memory.published.lock().insert(request.volume_id.clone(), request);
        done(shown)
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<v1::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<v1::NodeUnpublishVolumeResponse>, Status> {
        let request = request.into_inner();
        self.note("unpublish", &request.volume_id).await?;
        done(self.hide(&request.target_path))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<v1::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<v1::NodeGetVolumeStatsResponse>, Status> {
        let call = format!("stats {}", request.into_inner().volume_id);
        self.hang(&call).await;
        self.memory.measured.notify_waiters();
        let unit = v1::volume_usage::Unit::Bytes as i32;
        let usage = vec![v1::VolumeUsage { available: 60, total: 100, used: 40, unit }];
        Ok(Response::new(v1::NodeGetVolumeStatsResponse { usage, volume_condition: None }))
    }

    async fn node_expand_volume(
        &self,
        request: Request<v1::NodeExpandVolumeRequest>,
    ) -> Result<Response<v1::NodeExpandVolumeResponse>, Status> {
        let request = request.into_inner();
        self.note("expand", &request.volume_id).await?;
        let capacity_bytes = request.capacity_range.map_or(0, |range| range.required_bytes);
        Ok(Response::new(v1::NodeExpandVolumeResponse { capacity_bytes }))
    }

    async fn node_get_capabilities(
        &self,
        _request: Request<v1::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<v1::NodeGetCapabilitiesResponse>, Status> {
        use capability::{Rpc, Type, rpc::Type as Kind};
        let all = [Kind::StageUnstageVolume, Kind::GetVolumeStats, Kind::ExpandVolume];
        let one =
            |kind: Kind| v1::NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: kind as i32 })) };
        Ok(Response::new(v1::NodeGetCapabilitiesResponse { capabilities: all.map(one).into() }))
    }

    async fn node_get_info(
        &self,
        _request: Request<v1::NodeGetInfoRequest>,
    ) -> Result<Response<v1::NodeGetInfoResponse>, Status> {
        self.memory.queried.notify_waiters();
        self.hang("info").await;
        let segments = [("topology.example.com/node".to_owned(), "n1".to_owned())].into();
        Ok(Response::new(v1::NodeGetInfoResponse {
            node_id: "the-node".into(),
            max_volumes_per_node: 5,
            accessible_topology: Some(v1::Topology { segments }),
        }))
    }
}

#[tonic::async_trait]
impl registration_server::Registration for Service {
    async fn get_info(
        &self,
        _request: Request<registration::InfoRequest>,
    ) -> Result<Response<registration::PluginInfo>, Status> {
        Ok(Response::new(registration::PluginInfo {
            r#type: "CSIPlugin".into(),
            name: NAME.into(),
            // The path that real manifests pass to the registrar sidecar.
            endpoint: format!("/var/lib/kubelet/plugins/{NAME}/csi.sock"),
            supported_versions: vec!["1.0.0".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<registration::RegistrationStatus>,
    ) -> Result<Response<registration::RegistrationStatusResponse>, Status> {
        self.memory.registrations.lock().push(request.into_inner());
        Ok(Response::new(registration::RegistrationStatusResponse {}))
    }
}

/// The timeout for all waits, generous enough for a shared machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
