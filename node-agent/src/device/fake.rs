//! A device plugin for tests, with one healthy device. It does not implement the optional calls.

use std::path::Path;

use futures::{StreamExt, stream::BoxStream};
use proto::device_plugin::{
    self as v1,
    device_plugin_server::{DevicePlugin, DevicePluginServer},
};
use tonic::{Request, Response, Status, transport::Server};

use crate::sys::socket;

/// Serves a plugin at `socket` until the test ends.
pub fn serve(socket: &Path) {
    let server = Server::builder().add_service(DevicePluginServer::new(Plugin));
    tokio::spawn(server.serve_with_incoming(socket::listen(socket).expect("the test owns the directory")));
}

struct Plugin;

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    type ListAndWatchStream = BoxStream<'static, Result<v1::ListAndWatchResponse, Status>>;

    async fn get_device_plugin_options(&self, _: Request<v1::Empty>) -> Reply<v1::DevicePluginOptions> {
        Ok(Response::new(v1::DevicePluginOptions::default()))
    }

    async fn list_and_watch(&self, _: Request<v1::Empty>) -> Reply<Self::ListAndWatchStream> {
        let devices = vec![v1::Device { id: "a".into(), health: "Healthy".into(), topology: None }];
        let first = futures::stream::iter([Ok(v1::ListAndWatchResponse { devices })]);
        Ok(Response::new(first.chain(futures::stream::pending()).boxed()))
    }

    async fn get_preferred_allocation(
        &self,
        _: Request<v1::PreferredAllocationRequest>,
    ) -> Reply<v1::PreferredAllocationResponse> {
        Err(Status::unimplemented("GetPreferredAllocation"))
    }

    async fn allocate(&self, _: Request<v1::AllocateRequest>) -> Reply<v1::AllocateResponse> {
        let container_responses = vec![v1::ContainerAllocateResponse::default()];
        Ok(Response::new(v1::AllocateResponse { container_responses }))
    }

    async fn pre_start_container(
        &self,
        _: Request<v1::PreStartContainerRequest>,
    ) -> Reply<v1::PreStartContainerResponse> {
        Err(Status::unimplemented("PreStartContainer"))
    }
}
