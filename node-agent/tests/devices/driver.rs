//! A minimal DRA driver. Like real drivers, it prepares a claim by writing a CDI spec file.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_node_agent::sys::socket;
use parking_lot::Mutex;
use proto::{
    dra::{
        self as v1,
        dra_plugin_server::{DraPlugin, DraPluginServer},
    },
    registration::{
        self,
        registration_server::{Registration, RegistrationServer},
    },
};
use serde_json::json;
use tonic::{Request, Response, Status, transport::Server};

pub const NAME: &str = "dra.example.com";

#[derive(Clone)]
pub struct Driver {
    cdi: PathBuf,
    /// The error to return from `NodeUnprepareResources`. Empty means success.
    pub refusal: Arc<Mutex<String>>,
}

impl Driver {
    /// Serves on a socket in the agent's plugin registration directory.
    pub fn start(registry: &Path, cdi: PathBuf) -> Self {
        fs::create_dir_all(&cdi).unwrap();
        let driver = Self { cdi, refusal: Arc::default() };
        let server = Server::builder()
            .add_service(DraPluginServer::new(driver.clone()))
            .add_service(RegistrationServer::new(driver.clone()));
        tokio::spawn(server.serve_with_incoming(socket::listen(&registry.join("dra.sock")).unwrap()));
        driver
    }

    pub fn is_prepared(&self, claim: &str) -> bool {
        self.file(claim).exists()
    }

    fn file(&self, claim: &str) -> PathBuf {
        self.cdi.join(format!("{claim}.json"))
    }
}

#[tonic::async_trait]
impl DraPlugin for Driver {
    async fn node_prepare_resources(
        &self,
        request: Request<v1::NodePrepareResourcesRequest>,
    ) -> Result<Response<v1::NodePrepareResourcesResponse>, Status> {
        let prepare = |v1::Claim { uid, name, .. }| {
            let edits = json!({"env": [format!("CLAIM={name}")], "deviceNodes": [{"path": "/dev/gpu", "hostPath": "/dev/zero"}]});
            let spec = json!({"cdiVersion": "0.6.0", "kind": "example.com/gpu", "devices": [{"name": name, "containerEdits": edits}]});
            fs::write(self.cdi.join("next"), spec.to_string()).unwrap();
            fs::rename(self.cdi.join("next"), self.file(&name)).unwrap();
            let device = v1::Device {
                pool_name: "n1".into(),
                device_name: "gpu-0".into(),
                cdi_device_ids: vec![format!("example.com/gpu={name}")],
                share_id: Some("half".into()),
                ..v1::Device::default()
            };
            (uid, v1::NodePrepareResourceResponse { devices: vec![device], error: String::new() })
        };
        let claims = request.into_inner().claims.into_iter().map(prepare).collect();
        Ok(Response::new(v1::NodePrepareResourcesResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<v1::NodeUnprepareResourcesRequest>,
    ) -> Result<Response<v1::NodeUnprepareResourcesResponse>, Status> {
        let unprepare = |claim: v1::Claim| {
            let error = self.refusal.lock().clone();
            if error.is_empty() && self.is_prepared(&claim.name) {
                fs::remove_file(self.file(&claim.name)).unwrap();
            }
            (claim.uid, v1::NodeUnprepareResourceResponse { error })
        };
        let claims = request.into_inner().claims.into_iter().map(unprepare).collect();
        Ok(Response::new(v1::NodeUnprepareResourcesResponse { claims }))
    }
}

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(
        &self,
        _: Request<registration::InfoRequest>,
    ) -> Result<Response<registration::PluginInfo>, Status> {
        Ok(Response::new(registration::PluginInfo {
            r#type: "DRAPlugin".into(),
            name: NAME.into(),
            endpoint: String::new(),
            supported_versions: vec!["v1.DRAPlugin".into(), "v1beta1.DRAPlugin".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        _: Request<registration::RegistrationStatus>,
    ) -> Result<Response<registration::RegistrationStatusResponse>, Status> {
        Ok(Response::new(registration::RegistrationStatusResponse {}))
    }
}
