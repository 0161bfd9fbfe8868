//! An HTTPS server for the peers that the API server calls: node agents, webhooks and extension servers.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kontiki_apiserver::pki::{Authority, Issued};
use rustls::{ServerConfig, crypto::aws_lc_rs, server::WebPkiClientVerifier};
use tokio::net::TcpListener;

use super::{identity, roots};

pub type Reply = Result<Response<Full<Bytes>>, hyper::Error>;

/// Serves on a free port. The handler receives each request and its connection number.
pub async fn serve<A, F>(issued: &Issued, client_ca: Option<&Authority>, handle_request: A) -> SocketAddr
where
    A: Fn(Request<Incoming>, usize) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Reply> + Send + 'static,
{
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots(ca)), provider.clone()).build().unwrap()
    });
    let (chain, key) = identity(issued);
    let tls = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_client_cert_verifier(verifier).with_single_cert(chain, key).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for connection in 0_usize.. {
            let Ok((stream, _)) = listener.accept().await else { return };
            let (acceptor, handle_request) = (acceptor.clone(), handle_request.clone());
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(stream).await else { return };
                let service =
                    service_fn(move |request: Request<Incoming>| handle_request(request, connection));
                _ = http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .with_upgrades()
                    .await;
            });
        }
    });
    address
}
