//! Whether a role of this machine works.

use std::time::{Duration, SystemTime};

use async_recursion::async_recursion as boxed;
use client::{error::chain, grpc::ClientTls};
use futures::future::select_ok;
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use kontiki::agent;
use operations::{http::Client, pki::Pki};
use serde_json::Value;

use super::lock;
use crate::config::{Config, Role};

/// Longest that one probe takes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Probes a role once; the error says what is wrong. A server is healthy when it is ready. An agent is healthy when its Node is ready and
/// the process that runs now has renewed the Node's Lease. Needs root.
#[boxed]
pub async fn health(config: &Config, role: Role) -> Result<(), String> {
    if lock::pid(role).is_none() {
        return Err(match lock::last_error(role) {
            Some(error) => format!("the {role} has ended: {error}"),
            None => format!("the {role} does not run"),
        });
    }
    let probe = async {
        match role {
            Role::Server => server(config).await,
            Role::Agent => agent(config).await,
        }
    };
    let late = |_| format!("the {role} is not ready: no answer within {PROBE_TIMEOUT:?}");
    let answer = tokio::time::timeout(PROBE_TIMEOUT, Box::pin(probe)).await.map_err(late)?;
    answer.map_err(|why| format!("the {role} is not ready: {why}"))
}

/// A client with the certificate of a node.
pub fn node_client(options: &agent::Options) -> Result<Client, String> {
    let read = |path: &std::path::Path| {
        std::fs::read(path).map_err(|why| format!("cannot read {}: {why}", path.display()))
    };
    let (ca, cert, key) =
        (read(&options.ca)?, read(&options.client_certificate)?, read(&options.client_key)?);
    Client::new(&ClientTls { ca, cert, key }).map_err(|why| chain(&why))
}

async fn server(config: &Config) -> Result<(), String> {
    let pki = Pki::load(&config.data_dir(Role::Server).join("pki")).map_err(|why| chain(&why))?;
    let own = pki.client("kontiki-run", &["system:monitoring"]).map_err(|why| chain(&why))?;
    let tls = ClientTls { ca: pki.ca().into(), cert: own.certificate.into(), key: own.key.into() };
    let client = Client::new(&tls).map_err(|why| chain(&why))?;
    match client.get(config.api_port(), "/readyz").await.map_err(|why| chain(&why))? {
        200 => Ok(()),
        code => Err(format!("/readyz answers {code}; it needs a majority of the servers")),
    }
}

async fn agent(config: &Config) -> Result<(), String> {
    let options = node_options(config)?;
    let client = node_client(&options)?;
    // All at once: a machine that is switched off would use up the time.
    let probes: Vec<_> =
        options.servers.iter().map(|url| Box::pin(node_at(&client, url, &options.name))).collect();
    if probes.is_empty() {
        return Err("it knows no server".to_owned());
    }
    select_ok(probes).await.map(drop)
}

/// The options with which the agent last started.
pub(crate) fn node_options(config: &Config) -> Result<agent::Options, String> {
    if let Some(joined) = agent::last_options(&config.data_dir(Role::Agent)).map_err(|why| chain(&why))? {
        return Ok(joined);
    }
    // A node that was given certificates does not join.
    let (Some(servers), Some(pki)) = (config.get("agent-server"), config.text("agent-pki-dir")) else {
        return Err("it has not joined the cluster yet".to_owned());
    };
    let servers = servers.as_array().map_or(std::slice::from_ref(servers), Vec::as_slice);
    let servers = servers.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let mut options = agent::Options { name: config.name(), servers, ..agent::Options::default() };
    options.use_pki_dir(std::path::Path::new(&pki));
    Ok(options)
}

async fn node_at(client: &Client, url: &str, name: &str) -> Result<(), String> {
    let address = url.trim_start_matches("https://").trim_end_matches('/');
    let (node, lease) = node_and_lease(client, address, name).await.map_err(|why| chain(&why))?;
    judge(&node, &lease, lock::started(Role::Agent.as_str()).unwrap_or_else(SystemTime::now))
}

async fn node_and_lease(
    client: &Client,
    address: &str,
    name: &str,
) -> Result<(Node, Lease), operations::http::Error> {
    let api = client.objects(address).await?;
    Ok((api.get("", name).await?, api.get("kube-node-lease", name).await?))
}

/// The agent writes the Lease's time, so both times are of this machine's clock.
fn judge(node: &Node, lease: &Lease, started: SystemTime) -> Result<(), String> {
    let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
    if renewed.is_none_or(|time| SystemTime::from(time.0) < started) {
        return Err("it has not renewed the Lease of its Node".to_owned());
    }
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    match conditions.find(|condition| condition.type_ == "Ready") {
        Some(ready) if ready.status == "True" => Ok(()),
        ready => Err(ready.and_then(|ready| ready.message.as_deref()).unwrap_or("no status").to_owned()),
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
        assert_eq!(judge("True", 9), Ok(()));
        assert_eq!(judge("False", 9), Err("why".to_owned()));
        assert!(judge("True", 11).unwrap_err().contains("Lease"));
    }
}
