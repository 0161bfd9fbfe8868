//! gRPC over the simulated network.

use std::io;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tonic::codegen::http::Uri;
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Error, Server};

use super::network::{Listener, Stream};

/// Creates a lazily connected channel to `http://ADDRESS:PORT`.
pub fn dial(endpoint: Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(|uri: Uri| async move {
        let address = uri.authority().and_then(|authority| authority.as_str().parse().ok());
        Stream::connect(address.ok_or(io::ErrorKind::InvalidInput)?).await.map(TokioIo::new)
    }))
}

/// Serves `routes` on a simulated listener.
pub fn serve(listener: Listener, routes: Routes) -> BoxFuture<'static, Result<(), Error>> {
    let incoming = futures::stream::unfold(listener, |listener| async move {
        let (stream, _) = listener.accept().await;
        Some((Ok::<_, io::Error>(stream), listener))
    });
    Box::pin(Server::builder().add_routes(routes).serve_with_incoming(incoming))
}

impl Connected for Stream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}
