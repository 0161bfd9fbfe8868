//! The gRPC client of one instance of a DRA driver.

use std::path::{Path, PathBuf};

use http::uri::PathAndQuery;
use prost::Message;
use proto::dra_health::{self, dra_resource_health_client::DraResourceHealthClient};
use tonic::{Request, Status, Streaming, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use crate::{
    limits::DRA_TIMEOUT,
    sys::socket::{self, CallError, call_plugin},
};

/// The supported gRPC services, newest first. They have the same messages.
pub const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];

/// Calls a driver. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    endpoint: PathBuf,
    service: &'static str,
    channel: Channel,
}

impl Client {
    /// Creates a client that connects lazily. Returns `None` if none of the `offered` services is supported.
    pub fn new(endpoint: &Path, offered: &[String]) -> Option<Self> {
        let service = SERVICES.into_iter().find(|service| offered.iter().any(|name| name == service))?;
        Some(Self { endpoint: endpoint.to_owned(), service, channel: socket::channel(endpoint) })
    }

    /// Whether the driver accepts connections.
    pub async fn is_listening(&self) -> bool {
        socket::is_listening(&self.endpoint).await
    }

    /// Calls a method of the `DRAPlugin` service.
    pub async fn call<Q, R>(&self, method: &'static str, request: Q) -> Result<R, CallError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let (path, mut grpc) = (self.path(method), Grpc::new(self.channel.clone()));
        let call = Box::pin(async move {
            let path = PathAndQuery::try_from(path).map_err(|e| Status::internal(e.to_string()))?;
            grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
            grpc.unary(Request::new(request), path, ProstCodec::<Q, R>::default()).await
        });
        call_plugin(method, DRA_TIMEOUT, call).await
    }

    /// Streams the health of the driver's devices. Drivers need not implement this.
    pub async fn health(&self) -> Result<Streaming<dra_health::NodeWatchResourcesResponse>, Status> {
        let mut client = DraResourceHealthClient::new(self.channel.clone());
        let opened = Box::pin(client.node_watch_resources(dra_health::NodeWatchResourcesRequest {})).await;
        opened.map(tonic::Response::into_inner)
    }

    fn path(&self, method: &str) -> String {
        format!("/k8s.io.kubelet.pkg.apis.dra.{}/{method}", self.service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_newest_offered_service_is_called() {
        let path = |offered: [&str; 2]| {
            Client::new(Path::new("/d.sock"), &offered.map(String::from)).map(|client| client.path("M"))
        };
        for (offered, expected) in [
            (["v1beta1.DRAPlugin", "v1.DRAPlugin"], Some("/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/M")),
            (
                ["v1alpha4.Node", "v1beta1.DRAPlugin"],
                Some("/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/M"),
            ),
            (["v1alpha4.Node", "1.0.0"], None),
        ] {
            assert_eq!(path(offered).as_deref(), expected);
        }
    }
}
