//! Whether a role of this machine works.

use std::time::{Duration, SystemTime};

use async_recursion::async_recursion as boxed;
use client::grpc::ClientTls;
use futures::future::select_ok;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kontiki::agent;
use operations::{files::read, http::Client, identity, pki::Pki};
use serde_json::Value;

use super::lock;
use crate::config::{Config, Role};

/// Longest that one probe takes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a renewal of a node's Lease is valid.
const LEASE_DURATION: Duration = Duration::from_secs(40);

/// Why a role is not healthy.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Unhealthy {
    #[error("the {role} has ended: {output}")]
    Exited { role: Role, output: String },
    #[error("the {0} does not run")]
    Stopped(Role),
    #[error("the {0} is not ready")]
    NotReady(Role, #[source] Box<ProbeError>),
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
    #[error("no answer within {PROBE_TIMEOUT:?}")]
    Timeout,
    #[error("/readyz answers {0}; it needs a majority of the servers")]
    Readyz(u16),
    #[error("it knows no server")]
    NoServers,
    #[error("it has not joined the cluster yet")]
    NotJoined,
    #[error("it has not renewed the Lease of its Node")]
    StaleLease,
    #[error("{message}")]
    NodeCondition { message: String },
}

/// Probes a role once; the error says what is wrong. A server is healthy when it is ready. An agent is healthy when its Node is ready and
/// the process that runs now has renewed the Node's Lease. Needs root.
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

/// A client with the certificate of a node.
pub fn node_client(options: &agent::Options) -> Result<Client, ProbeError> {
    let (ca, cert, key) =
        (read(&options.ca)?, read(&options.client_certificate)?, read(&options.client_key)?);
    Ok(Client::new(&ClientTls { ca, cert, key })?)
}

async fn server(config: &Config) -> Result<(), ProbeError> {
    let pki = Pki::load(&config.data_dir(Role::Server).join("pki"))?;
    let tls = pki.client_tls("kontiki-run", &["system:monitoring"])?;
    let client = Client::new(&tls)?;
    match client.get(config.api_port(), crate::status::SERVING_PATH).await? {
        200 => Ok(()),
        code => Err(ProbeError::Readyz(code)),
    }
}

async fn agent(config: &Config) -> Result<(), ProbeError> {
    let options = node_options(config)?;
    let client = node_client(&options)?;
    // All at once: a machine that is switched off would use up the time.
    let probes: Vec<_> =
        options.servers.iter().map(|url| Box::pin(node_at(&client, url, &options))).collect();
    if probes.is_empty() {
        return Err(ProbeError::NoServers);
    }
    select_ok(probes).await.map(drop)
}

/// The options with which the agent last started.
pub(crate) fn node_options(config: &Config) -> Result<agent::Options, ProbeError> {
    if let Some(joined) = agent::last_options(&config.data_dir(Role::Agent))? {
        return Ok(joined);
    }
    // A node that was given certificates does not join.
    let (Some(servers), Some(pki)) = (config.get("agent-server"), config.text("agent-pki-dir")) else {
        return Err(ProbeError::NotJoined);
    };
    let servers = servers.as_array().map_or(std::slice::from_ref(servers), Vec::as_slice);
    let servers = servers.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let mut options = agent::Options { name: config.name(), servers, ..agent::Options::default() };
    options.data_dir = config.data_dir(Role::Agent);
    options.use_pki_dir(std::path::Path::new(&pki));
    Ok(options)
}

async fn node_at(client: &Client, url: &str, options: &agent::Options) -> Result<(), ProbeError> {
    let address = url.trim_start_matches("https://").trim_end_matches('/');
    let api = client.objects(address).await?;
    identity::verify(&api, &options.data_dir, &options.name).await?;
    let (node, lease) = node_and_lease(&api, &options.name).await?;
    let started = lock::started(Role::Agent.as_str()).unwrap_or_else(SystemTime::now);
    // After the clock was set back, the start lies in the future, and any recent renewal counts.
    let now = SystemTime::now();
    judge(&node, &lease, if started > now { now - LEASE_DURATION } else { started })
}

async fn node_and_lease(api: &client::Client, name: &str) -> Result<(Node, Lease), operations::http::Error> {
    Ok((api.get("", name).await?, api.get("kube-node-lease", name).await?))
}

/// The agent writes the Lease's time, so both times are of this machine's clock.
fn judge(node: &Node, lease: &Lease, started: SystemTime) -> Result<(), ProbeError> {
    let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    if renewed.is_none_or(|time| SystemTime::from(time.0) < started) {
        return Err(ProbeError::StaleLease);
    }
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    match conditions.find(|condition| condition.type_ == "Ready") {
        Some(ready) if ready.status == "True" => Ok(()),
        ready => {
            let message = ready.and_then(|ready| ready.message.as_deref()).unwrap_or("no status");
            Err(ProbeError::NodeCondition { message: message.to_owned() })
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_status_that_an_earlier_agent_left_does_not_count() {
        let judge = |status: &str, started_s| {
            let node =
                json!({"status": {"conditions": [{"type": "Ready", "status": status, "message": "why"}]}});
            let lease = json!({"spec": {"renewTime": "1970-01-01T00:00:10.000000Z"}});
            let (node, lease) = (from_value(node).unwrap(), from_value(lease).unwrap());
            judge(&node, &lease, SystemTime::UNIX_EPOCH + Duration::from_secs(started_s))
        };
        judge("True", 9).unwrap();
        assert_eq!(judge("False", 9).unwrap_err().to_string(), "why");
        assert!(matches!(judge("True", 11), Err(ProbeError::StaleLease)));
    }
}
