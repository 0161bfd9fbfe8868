//! An HTTP/2 connection over TLS to a local port.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use apiserver::pki::Issued;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use http_client::tls::Trust;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct Connection {
    pub(super) origin: String,
    sender: http2::SendRequest<Full<Bytes>>,
}

impl Connection {
    /// Connects to `port`. Panics if no server is listening, so an error always means that the server
    /// rejected the client.
    pub(super) async fn open(port: u16, ca: &str, client: Option<&Issued>) -> anyhow::Result<Self> {
        Self::over(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap(), ca, client).await
    }

    /// Performs the handshakes on a connected socket.
    pub(super) async fn over(stream: TcpStream, ca: &str, client: Option<&Issued>) -> anyhow::Result<Self> {
        let port = stream.peer_addr()?.port();
        let trust = Trust::bundle(ca.as_bytes()).unwrap();
        let mut tls = match client {
            Some(client) => {
                trust.with_identity(client.certificate.as_bytes(), client.key.as_bytes()).unwrap()
            }
            None => trust.anonymous(),
        };
        tls.alpn_protocols = vec![b"h2".to_vec()];
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(Arc::new(tls)).connect("localhost".try_into()?, stream).await?;
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(Box::new(stream))).await?;
        tokio::spawn(connection);
        Ok(Self { origin: format!("https://localhost:{port}"), sender })
    }

    pub(super) async fn send(&mut self, request: Request<Bytes>) -> anyhow::Result<Response<Incoming>> {
        self.clone().send_last(request).await
    }

    /// Sends a request on a connection that the server may be closing. Panics on a timeout, so that it is not
    /// mistaken for a rejection.
    pub(super) async fn send_last(self, mut request: Request<Bytes>) -> anyhow::Result<Response<Incoming>> {
        let Self { origin, mut sender } = self;
        let uri = format!("{origin}{}", request.uri());
        *request.uri_mut() = uri.parse().unwrap();
        let response = sender.send_request(request.map(Full::new));
        // Drop the sender before waiting. Otherwise, a request that is queued while hyper's connection task
        // exits would hang instead of failing.
        drop(sender);
        Ok(timeout(RESPONSE_TIMEOUT, response).await.unwrap_or_else(|_| panic!("no response from {uri}"))?)
    }
}

/// Frames a message as the body of a gRPC request.
pub(super) fn grpc_frame(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0][..], &length[..], message].concat().into()
}
