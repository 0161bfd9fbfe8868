//! The flags with which a command finds a cluster and a user in a kubeconfig, and its connection to the API as that user.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use clap::Args;
use futures::{StreamExt as _, stream::BoxStream};
use host::config;
use http::{Method, Request, header};
use http_body_util::{BodyExt as _, Limited};
use kube::{
    client::Body,
    config::{KubeConfigOptions, Kubeconfig},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Largest answer that is read whole, in bytes.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Longest wait for the head of an answer, and again for a body that is read whole: a little more than the server allows itself.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Args, Clone)]
pub struct Cluster {
    /// The kubeconfig [default: $KUBECONFIG, else that of the cluster in .kontiki, else ~/.kube/config, else the installed one]
    #[arg(long, value_name = "FILE", global = true)]
    kubeconfig: Option<PathBuf>,
    /// The context of the kubeconfig [default: the current one]
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
}

/// A connection to the API as the user of a kubeconfig.
#[derive(Clone)]
pub struct Api {
    client: kube::Client,
    config: std::sync::Arc<kube::Config>,
    /// The server's address.
    pub server: http::Uri,
    /// The namespace of the context, or `default`.
    pub namespace: String,
}

impl Cluster {
    /// Reads the kubeconfig. Call it inside `program::block_on`.
    pub async fn connect(&self) -> anyhow::Result<Api> {
        let options = KubeConfigOptions { context: self.context.clone(), ..KubeConfigOptions::default() };
        let config = kube::Config::from_custom_kubeconfig(self.read()?, &options).await;
        let mut config = config.context("cannot use the kubeconfig")?;
        // A person waits, and is better told at once that the server is not ready.
        config.default_retry = false;
        Api::new(config)
    }

    /// Whether a flag names a kubeconfig or a context.
    pub fn is_named(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some()
    }

    /// The kubeconfig, with the chosen context as its current one.
    pub fn chosen(&self) -> anyhow::Result<Kubeconfig> {
        let mut kubeconfig = self.read()?;
        kubeconfig.current_context = self.context.clone().or(kubeconfig.current_context);
        Ok(kubeconfig)
    }

    fn read(&self) -> anyhow::Result<Kubeconfig> {
        if let Some(path) = &self.kubeconfig {
            return Ok(Kubeconfig::read_from(path)?);
        }
        if let Some(kubeconfig) = Kubeconfig::from_env()? {
            return Ok(kubeconfig);
        }
        let local = std::env::var_os("KONTIKI_DATA_DIR").unwrap_or_else(|| config::LOCAL_DIR.into());
        let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".kube/config"));
        let usual = [Some(Path::new(&local).join("kubeconfig")), home, Some(config::KUBECONFIG.into())];
        let found = usual.into_iter().flatten().find(|path| path.exists());
        let path = found.context("no kubeconfig was found: give --kubeconfig, or set KUBECONFIG")?;
        Ok(Kubeconfig::read_from(path)?)
    }
}

impl Api {
    fn new(config: kube::Config) -> anyhow::Result<Self> {
        let (server, namespace) = (config.cluster_url.clone(), config.default_namespace.clone());
        let client = kube::Client::try_from(config.clone()).context("cannot use the kubeconfig")?;
        Ok(Self { client, config: config.into(), server, namespace })
    }

    /// Another address of the same cluster, whose certificate must come from the same CA.
    pub fn at(&self, server: http::Uri) -> anyhow::Result<Self> {
        let mut config = kube::Config::clone(&self.config);
        config.cluster_url = server;
        Self::new(config)
    }

    /// Sends JSON and reads JSON; a PATCH is a merge patch, and `path` includes the query. A refusal is an `api::Status`, which
    /// `downcast_ref` finds.
    pub async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<T> {
        let media = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let answer = read(self.send(method, path, media, body).await?).await?;
        serde_json::from_slice(&answer).context("cannot understand the server's answer")
    }

    /// The pieces of an answer that may last.
    pub async fn stream(&self, path: &str) -> anyhow::Result<BoxStream<'static, anyhow::Result<Bytes>>> {
        let body = self.send(Method::GET, path, "application/json", Vec::new()).await?;
        Ok(body.into_data_stream().map(|piece| piece.context("the server's answer broke off")).boxed())
    }

    /// Sends a body of any media type, and gives the body of a success.
    pub async fn send(&self, method: Method, path: &str, media: &str, body: Vec<u8>) -> anyhow::Result<Body> {
        let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, media);
        let sending = Box::pin(self.client.send(request.body(Body::from(body))?));
        let unreachable = || format!("cannot reach the server at {}", self.server);
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, sending).await.with_context(unreachable)?;
        let answer = answer.with_context(unreachable)?;
        let code = answer.status();
        if code.is_success() {
            return Ok(answer.into_body());
        }
        let text = read(answer.into_body()).await?;
        Err(match serde_json::from_slice::<api::Status>(&text) {
            Ok(status) => status.into(),
            Err(_) => anyhow!("the server answered {code}: {}", String::from_utf8_lossy(&text).trim()),
        })
    }
}

async fn read(body: Body) -> anyhow::Result<Bytes> {
    let read = tokio::time::timeout(ANSWER_TIMEOUT, Limited::new(body, ANSWER_BYTES_MAX).collect()).await;
    let read = read.context("the server's answer did not end")?;
    Ok(read.map_err(|why| anyhow!("the server's answer broke off: {why}"))?.to_bytes())
}
