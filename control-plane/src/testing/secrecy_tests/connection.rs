//! HTTP/2 over TLS to a port of this machine.

use std::{net::Ipv4Addr, sync::Arc};

use apiserver::pki::Issued;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use http_client::tls::Trust;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub(super) struct Connection {
    pub(super) origin: String,
    sender: http2::SendRequest<Full<Bytes>>,
}

impl Connection {
    /// Panics if nothing listens, so an error means that the server refused the client.
    pub(super) async fn open(port: u16, ca: &str, client: Option<&Issued>) -> anyhow::Result<Self> {
        let trust = Trust::bundle(ca.as_bytes()).unwrap();
        let mut tls = match client {
            Some(client) => {
                trust.with_identity(client.certificate.as_bytes(), client.key.as_bytes()).unwrap()
            }
            None => trust.anonymous(),
        };
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(Arc::new(tls)).connect("localhost".try_into()?, stream).await?;
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(Box::new(stream))).await?;
        tokio::spawn(connection);
        Ok(Self { origin: format!("https://localhost:{port}"), sender })
    }

    pub(super) async fn send(&mut self, mut request: Request<Bytes>) -> anyhow::Result<Response<Incoming>> {
        *request.uri_mut() = format!("{}{}", self.origin, request.uri()).parse().unwrap();
        Ok(self.sender.send_request(request.map(Full::new)).await?)
    }
}
