//! The API endpoint of one client. It passes each request through the fault-injecting proxy.

use std::{collections::BTreeSet, net::Ipv4Addr, path::Path, sync::Arc};

use chaos::proxy::{Reply, Upstream};
use futures::future::BoxFuture;
use http::{Method, Request, header};
use http_client::{
    BoxError,
    tls::{ClientVerifier, Roots, resolver},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use operations::pki::Pki;
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinSet};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::aws_lc_rs::default_provider,
        pki_types::{PrivateKeyDer, pem::PemObject as _},
    },
};
use tonic::{Status, body::Body, transport::Channel};

use super::limits::{CONNECTIONS_MAX, STARTUP_PATHS_MAX};

pub(super) struct Endpoint {
    run: chaos::Shared,
    client: Option<usize>,
    /// A connection that carries the client's identity.
    channel: Mutex<Channel>,
    /// The paths that the current process has read. A program that reads a new one is still starting.
    pub(super) paths: Mutex<BTreeSet<String>>,
}

impl Endpoint {
    pub(super) fn new(run: &chaos::Shared, client: Option<usize>, channel: Channel) -> Arc<Self> {
        Arc::new(Self { run: run.clone(), client, channel: channel.into(), paths: Mutex::default() })
    }

    /// Sends further requests to another server, as a load balancer does.
    pub(super) fn reconnect(&self, channel: Channel) {
        *self.channel.lock() = channel;
    }

    pub(super) fn kube_client(self: Arc<Self>) -> kube::Client {
        let send = move |request: Request<kube::client::Body>| self.clone().forward(request.map(Body::new));
        kube::Client::new(tower::service_fn(send), "default")
    }

    /// Serves a sandbox's listener or a loopback port until `tasks` is dropped, and writes a kubeconfig.
    pub(super) async fn listen(
        self: Arc<Self>,
        in_sandbox: Option<TcpListener>,
        pki: &Pki,
        kubeconfig: &Path,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), BoxError> {
        let acceptor = acceptor(pki, in_sandbox.is_some())?;
        let listener = match in_sandbox {
            Some(listener) => listener,
            None => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
        };
        let server = ("chaos".to_owned(), format!("https://{}", listener.local_addr()?));
        std::fs::write(
            kubeconfig,
            operations::pki::kubeconfig(pki.ca(), &pki.client("chaos", &[])?, &[server]),
        )?;
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                if connections.len() >= CONNECTIONS_MAX || stream.set_nodelay(true).is_err() {
                    continue;
                }
                let (endpoint, handshake) = (self.clone(), acceptor.accept(stream));
                let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
                    endpoint.clone().forward(request.map(Body::new))
                });
                connections.spawn(async move {
                    let stream = TokioIo::new(handshake.await?);
                    http_client::server::builder(TokioExecutor::new(), None)
                        .serve_connection(stream, service)
                        .await
                });
            }
            self.run.lock().fail(chaos::Failure::setup("cannot accept a connection; try fewer --jobs"));
        });
        Ok(())
    }

    fn forward(self: Arc<Self>, mut request: Request<Body>) -> BoxFuture<'static, Reply> {
        if request.method() == Method::GET {
            let mut paths = self.paths.lock();
            if paths.len() < STARTUP_PATHS_MAX && paths.insert(request.uri().path().to_owned()) {
                self.run.lock().stay_busy(0);
            }
        }
        for name in [header::HOST, header::ACCEPT_ENCODING, header::AUTHORIZATION] {
            request.headers_mut().remove(name);
        }
        Box::pin(async move { chaos::proxy::forward(&self.run, self.client, &*self, request).await })
    }
}

impl Upstream for Endpoint {
    fn send(&self, request: Request<Body>) -> BoxFuture<'_, Reply> {
        let response = tower::ServiceExt::oneshot(self.channel.lock().clone(), request);
        Box::pin(async { response.await.map_err(|_| Status::unavailable("the connection failed")) })
    }
}

/// Requires a client certificate, so that other local users cannot give the program instructions. They cannot
/// connect to a sandbox, so there the program may use its token instead.
fn acceptor(pki: &Pki, is_in_sandbox: bool) -> Result<TlsAcceptor, BoxError> {
    let verifier = ClientVerifier::new(Roots::from_pem(pki.ca().as_bytes()).into())?;
    let verifier = if is_in_sandbox { verifier.optional() } else { verifier };
    let issued = pki.server("chaos", &[Ipv4Addr::LOCALHOST.into()], "cluster.local")?;
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes())?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(resolver(api::pem::certificates(&issued.certificate).collect(), key)?);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
