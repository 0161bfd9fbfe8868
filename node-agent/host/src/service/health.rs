//! Health checks for this machine's server and agent.

use std::time::SystemTime;

use async_recursion::async_recursion as boxed;
use client::{
    grpc::ClientTls,
    timers::{NODE_GRACE, SUPERVISOR_PROBE_TIMEOUT as PROBE_TIMEOUT},
};
use futures::future::select_ok;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use operations::{files::read, http::Client, identity, pki::Pki};
use serde_json::Value;

use super::lock;
use crate::config::{Config, Role};

/// Why this machine's server or agent is not healthy.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Unhealthy {
    #[error("the {role} has exited: {output}")]
    Exited { role: Role, output: String },
    #[error("the {0} is not running")]
    Stopped(Role),
    #[error("the {0} is not ready")]
    NotReady(Role, #[source] Box<ProbeError>),
}

impl Unhealthy {
    /// Whether the node lacks only a CNI plugin, which is usually installed after the cluster.
    pub(crate) fn awaits_cni(&self) -> bool {
        let Self::NotReady(_, why) = self else { return false };
        matches!(&**why, ProbeError::NodeCondition { awaits_cni: true, .. })
    }
}

/// Why a probe of a running server or agent failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ProbeError {
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    Pki(#[from] operations::pki::Error),
    #[error(transparent)]
    Join(#[from] operations::join::Error),
    #[error(transparent)]
    Request(#[from] operations::http::Error),
    #[error("no response within {PROBE_TIMEOUT:?}")]
    Timeout,
    #[error("/readyz returned {0}; it needs a majority of the servers")]
    Readyz(u16),
    #[error("it has no server address")]
    NoServers,
    #[error("it has not joined the cluster yet")]
    NotJoined,
    #[error("it has not renewed the Lease of its Node")]
    StaleLease,
    #[error("{message}")]
    NodeCondition { message: String, awaits_cni: bool },
}

/// Probes the server or the agent once. A server is healthy when it is ready. An agent is healthy when its
/// Node is ready and the current process has renewed the Node's Lease. Requires root.
#[boxed]
pub async fn health(config: &Config, role: Role) -> Result<(), Unhealthy> {
    if let Some(mismatch) = identity::diagnose(&config.data_dir(role)) {
        return Err(Unhealthy::NotReady(role, Box::new(ProbeError::Join(mismatch.into()))));
    }
    if lock::pid(role).is_none() {
        return Err(match lock::last_error(role) {
            Some(output) => Unhealthy::Exited { role, output },
            None => Unhealthy::Stopped(role),
        });
    }
    let probe = async {
        match role {
            Role::Server => server(config).await,
            Role::Agent => agent(config).await,
        }
    };
    let outcome = tokio::time::timeout(PROBE_TIMEOUT, Box::pin(probe)).await;
    outcome.unwrap_or(Err(ProbeError::Timeout)).map_err(|why| Unhealthy::NotReady(role, Box::new(why)))
}

/// Creates a client that authenticates with the node's certificate.
pub fn node_client(options: &node::Options) -> Result<Client, ProbeError> {
    let (ca, cert, key) =
        (read(&options.ca)?, read(&options.client_certificate)?, read(&options.client_key)?);
    Ok(Client::new(&ClientTls::new(ca, cert, key))?)
}

/// Whether this machine's server forbids a request that every node may make. The agent's health does not show
/// this, because the agent can use another server, and the machine may have no agent.
#[boxed]
pub(super) async fn forbids_nodes(config: &Config) -> bool {
    let path = "/api/v1/namespaces/default/services/kubernetes";
    let probe = get_as(config, "system:node:kontiki-run", api::identity::NODES, path);
    matches!(tokio::time::timeout(PROBE_TIMEOUT, Box::pin(probe)).await, Ok(Ok(403)))
}

/// Whether this machine's server has yet to create `kube-system`. A new cluster is ready slightly before that.
#[boxed]
pub(super) async fn lacks_system_namespace(config: &Config) -> bool {
    let probe = get_as(config, "kontiki-run", "system:masters", "/api/v1/namespaces/kube-system");
    matches!(tokio::time::timeout(PROBE_TIMEOUT, Box::pin(probe)).await, Ok(Ok(404)))
}

/// Uses `system:masters`, the only group that every authorizer chain allows.
async fn server(config: &Config) -> Result<(), ProbeError> {
    match get_as(config, "kontiki-run", "system:masters", crate::status::SERVING_PATH).await? {
        200 => Ok(()),
        code => Err(ProbeError::Readyz(code)),
    }
}

/// Sends a request to this machine's server, and returns the status code.
async fn get_as(config: &Config, user: &str, group: &str, path: &str) -> Result<u16, ProbeError> {
    let pki = Pki::load(&config.data_dir(Role::Server).join("pki"))?;
    let tls = pki.client_tls(user, &[group])?;
    let client = Client::new(&tls)?;
    Ok(client.get(config.api_port(), path).await?)
}

async fn agent(config: &Config) -> Result<(), ProbeError> {
    let options = node_options(config)?;
    let client = node_client(&options)?;
    // Probe concurrently, so that one powered-off server does not consume the whole timeout.
    let probes: Vec<_> =
        options.servers.iter().map(|url| Box::pin(node_at(&client, url, &options))).collect();
    if probes.is_empty() {
        return Err(ProbeError::NoServers);
    }
    select_ok(probes).await.map(drop)
}

/// The options with which the agent last started.
pub(crate) fn node_options(config: &Config) -> Result<node::Options, ProbeError> {
    if let Some(joined) = node::last_options(&config.data_dir(Role::Agent))? {
        return Ok(joined);
    }
    // A node with operator-supplied certificates does not join, so it has no saved options.
    let (Some(servers), Some(pki)) = (config.get("agent-server"), config.text("agent-pki-dir")) else {
        return Err(ProbeError::NotJoined);
    };
    let servers = servers.as_array().map_or(std::slice::from_ref(servers), Vec::as_slice);
    let servers = servers.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let mut options = node::Options::default();
    (options.name, options.servers) = (config.name(), servers);
    options.data_dir = config.data_dir(Role::Agent);
    options.container_runtime_endpoint = config.text("container-runtime-endpoint").map(Into::into);
    options.use_pki_dir(std::path::Path::new(&pki));
    Ok(options)
}

async fn node_at(client: &Client, url: &str, options: &node::Options) -> Result<(), ProbeError> {
    let address = url.trim_start_matches("https://").trim_end_matches('/');
    let api = client.objects(address).await?;
    identity::verify(&api, &options.data_dir, &options.name).await?;
    let (node, lease) = node_and_lease(&api, &options.name).await?;
    let started = lock::started(Role::Agent.as_str()).unwrap_or_else(SystemTime::now);
    // If the clock was set back, the start time is in the future, so accept any recent renewal.
    let now = SystemTime::now();
    let mut outcome = check_node(&node, &lease, if started > now { now - NODE_GRACE } else { started });
    if let Err(ProbeError::NodeCondition { awaits_cni, .. }) = &mut outcome {
        *awaits_cni =
            crate::cni::is_awaited(&options.data_dir, options.container_runtime_endpoint.as_deref()).await;
    }
    outcome
}

async fn node_and_lease(api: &client::Client, name: &str) -> Result<(Node, Lease), operations::http::Error> {
    Ok((api.all().get(name).await?, api.namespaced("kube-node-lease").get(name).await?))
}

/// Checks that the Node is ready and its Lease was renewed after `started`. The agent writes the renewal
/// time, so both times come from the local clock.
fn check_node(node: &Node, lease: &Lease, started: SystemTime) -> Result<(), ProbeError> {
    let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    if renewed.is_none_or(|time| SystemTime::from(time.0) < started) {
        return Err(ProbeError::StaleLease);
    }
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    match conditions.find(|condition| condition.type_ == "Ready") {
        Some(ready) if ready.status == "True" => Ok(()),
        ready => {
            let message = ready.and_then(|ready| ready.message.as_deref()).unwrap_or("no status");
            Err(ProbeError::NodeCondition { message: message.to_owned(), awaits_cni: false })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_status_that_an_earlier_agent_left_does_not_count() {
        let check_node = |status: &str, started_s| {
            let node =
                json!({"status": {"conditions": [{"type": "Ready", "status": status, "message": "why"}]}});
            let lease = json!({"spec": {"renewTime": "1970-01-01T00:00:10.000000Z"}});
            let (node, lease) = (from_value(node).unwrap(), from_value(lease).unwrap());
            check_node(&node, &lease, SystemTime::UNIX_EPOCH + Duration::from_secs(started_s))
        };
        check_node("True", 9).unwrap();
        assert_eq!(check_node("False", 9).unwrap_err().to_string(), "why");
        assert!(matches!(check_node("True", 11), Err(ProbeError::StaleLease)));
    }
}
