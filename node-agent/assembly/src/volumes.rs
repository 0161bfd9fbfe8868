//! Connects the restic backup tool on a node to a server's repository endpoint, using the node's credentials.

use std::sync::Arc;

use api::protected::SERVER_ENDPOINTS;
use async_trait::async_trait;
use client::{Informer, Informers, grpc::ClientTls, volume_tasks::repository_path};
use futures::{StreamExt as _, stream::FuturesUnordered};
use http::Method;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use node_agent::{
    backup::{Access, Engine, Error, Restic, Servers},
    sys::Facts,
};
use operations::{
    http::{Client, Error as HttpError},
    join::maintenance,
};

use crate::Options;

/// The fraction of the node's memory that one backup process may use. restic's needs grow with the
/// repository, so a fixed limit would make large volumes impossible to restore.
const MEMORY_DIVISOR: u64 = 4;
/// The memory limit of a backup process on a small node.
const MEMORY_BYTES_MIN: u64 = 1 << 30;

pub(crate) fn engine(options: &Options, informers: &Informers) -> Arc<dyn Engine> {
    let servers = Endpoints { options: options.clone(), slices: informers.get() };
    let restic = Restic::new("restic".into(), options.data_dir.join("agent/restic"), Arc::new(servers));
    let bytes = MEMORY_BYTES_MIN.max(Facts::read(&options.data_dir).ordinary_memory_bytes() / MEMORY_DIVISOR);
    let parent = cgroup(options);
    let limit = move |pid| runtime::confine::limit_task(&parent, pid, bytes).map_err(std::io::Error::other);
    Arc::new(restic.with_limits(limit))
}

/// Returns the parent cgroup of backup processes. Like the ingress proxy's, it is independent of the runtime.
pub(crate) fn cgroup(options: &Options) -> String {
    format!("/kontiki-{}.backups", options.instance())
}

struct Endpoints {
    options: Options,
    slices: Informer<EndpointSlice>,
}

#[async_trait]
impl Servers for Endpoints {
    /// Returns access to the repository through whichever server responds first, so that a dead server causes
    /// no delay.
    async fn access(&self, repository: &str) -> Result<Access, Error> {
        let tls = self.options.tls().map_err(|error| Error::Repository(error.into()))?;
        let listed = self.slices.protected(&SERVER_ENDPOINTS).map(|slice| maintenance::servers(&slice));
        let mut addresses: Vec<String> = listed.iter().flatten().map(ToString::to_string).collect();
        for url in &self.options.servers {
            addresses.push(url.trim_start_matches("https://").trim_end_matches('/').to_owned());
        }
        addresses.sort();
        addresses.dedup();
        let mut attempts = FuturesUnordered::new();
        for address in &addresses {
            attempts.push(Box::pin(request_access(&tls, address, repository)));
        }
        let mut failure = HttpError::NoServer;
        while let Some(outcome) = attempts.next().await {
            match outcome {
                Ok(access) => return Ok(access),
                // Keep an error response, which is more informative than a connection failure to another
                // server.
                Err(_) if matches!(failure, HttpError::Refused { .. }) => {}
                Err(error) => failure = error,
            }
        }
        Err(Error::Repository(failure.into()))
    }

    async fn refusal(&self, url: &str) -> Option<String> {
        let (address, path) = url.strip_prefix("rest:https://")?.split_once('/')?;
        let client = Client::new(&self.options.tls().ok()?).ok()?;
        let reason = client.request_bytes(Method::GET, address, &format!("/{path}refusal")).await.ok()?;
        (!reason.is_empty()).then(|| String::from_utf8_lossy(&reason).into_owned())
    }
}

async fn request_access(tls: &ClientTls, address: &str, repository: &str) -> Result<Access, HttpError> {
    let (client, path) = (Client::new(tls)?, repository_path(repository));
    let password = client.request_bytes(Method::GET, address, &format!("{path}password")).await?;
    let exists = match client.request_bytes(Method::GET, address, &format!("{path}config")).await {
        Ok(_) => true,
        Err(HttpError::Refused { code: 404, .. }) => false,
        Err(error) => return Err(error),
    };
    Ok(Access {
        url: format!("rest:https://{address}{path}"),
        password: password.to_vec(),
        ca: tls.ca.to_vec(),
        identity: [&tls.cert[..], &tls.key[..]].join(&b'\n'),
        exists,
    })
}
