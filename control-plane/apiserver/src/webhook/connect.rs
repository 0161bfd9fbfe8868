//! TCP connections to webhooks: to an endpoint of a service, or to the host of a URL.

use std::{io, sync::Arc};

use futures::FutureExt as _;
use http::Uri;
use tokio::net::TcpStream;

use super::{destination::Service, service::ServiceResolver};
use crate::limits;

/// Opens connections to an endpoint of `service`, or without one to the host of the URL.
pub fn dial(service: Option<Service>, services: Arc<dyn ServiceResolver>) -> http_client::Dial {
    Arc::new(move |uri: Uri| open(service.clone(), Arc::clone(&services), uri).boxed())
}

/// Errors are in upstream's words.
async fn open(
    service: Option<Service>,
    services: Arc<dyn ServiceResolver>,
    uri: Uri,
) -> io::Result<TcpStream> {
    let (host, port) = match &service {
        Some(service) => services.resolve(service).await.map_err(io::Error::other)?,
        None => (uri.host().unwrap_or_default().to_owned(), uri.port_u16().unwrap_or(443)),
    };
    let host = host.trim_matches(['[', ']']);
    let stream = tokio::time::timeout(limits::NODE_CONNECT_TIMEOUT, TcpStream::connect((host, port)));
    let stream = stream.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let stream =
        stream.map_err(|why| io::Error::other(format!("dial tcp {host}:{port}: {}", explain(&why))))?;
    _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Why there is no connection, as Go says it.
pub fn explain(why: &io::Error) -> String {
    match why.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        io::ErrorKind::TimedOut => "i/o timeout".into(),
        _ => why.to_string(),
    }
}
