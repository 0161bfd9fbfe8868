//! One run of a probe.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Container, Probe};
use prost::Message;
use tokio::net::TcpStream;
use tonic::codegen::http::uri::PathAndQuery;

use super::http::{Get, authority, port};
use crate::{
    budget::{Budget, Exceeded},
    cri,
    env::expand::expand,
    limits,
};

/// Why a gRPC health check got no response.
#[derive(Debug, thiserror::Error)]
enum GrpcError {
    #[error("timeout: failed to connect service {0:?}: {1}")]
    Connect(String, tonic::transport::Error),
    #[error("rpc error: {}", .0.message())]
    Call(tonic::Status),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
}

/// What a run found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The container does what it should.
    Success,
    /// It counts as a success, but may not be what was meant; the words are for an event.
    Warning(String),
    /// It does not; the words are for an event.
    Failure(String),
    /// The probe itself could not be run.
    Error(String),
}

/// What a probe is run against.
#[derive(Clone)]
pub struct Subject {
    /// To run commands.
    pub runtime: Arc<dyn cri::Runtime>,
    /// The container's specification.
    pub container: Arc<Container>,
    /// The incarnation that is probed.
    pub container_id: String,
    /// Where the pod is.
    pub pod_ip: String,
    /// The UID of the pod.
    pub pod_uid: String,
    /// The pods that cannot respond now.
    pub pauses: super::Pauses,
}

/// How long a probe may take.
pub fn limit(probe: &Probe) -> Duration {
    Duration::from_secs(u64::try_from(probe.timeout_seconds.unwrap_or(1)).unwrap_or(1).max(1))
}

/// Runs a probe once.
pub async fn run(subject: &Subject, probe: &Probe) -> Finding {
    let limit = limit(probe);
    if let Some(action) = &probe.exec {
        return match expanded(action.command.as_deref().unwrap_or_default(), &subject.container) {
            Ok(command) => exec(subject, command, limit).await,
            Err(why) => Finding::Error(why.to_string()),
        };
    }
    if let Some(action) = &probe.http_get {
        return match Get::of(action, &subject.container, &subject.pod_ip) {
            Ok(get) => http(&get, limit).await,
            Err(why) => Finding::Error(why.to_string()),
        };
    }
    if let Some(action) = &probe.tcp_socket {
        let host = action.host.clone().filter(|h| !h.is_empty()).unwrap_or_else(|| subject.pod_ip.clone());
        return match port(&action.port, &subject.container) {
            Ok(port) => tcp(&authority(&host, port), limit).await,
            Err(why) => Finding::Error(why.to_string()),
        };
    }
    if let Some(action) = &probe.grpc {
        let Ok(port) = u16::try_from(action.port) else {
            return Finding::Error(format!("invalid port number: {}", action.port));
        };
        let service = action.service.clone().unwrap_or_default();
        return grpc(&authority(&subject.pod_ip, port), service, limit).await;
    }
    Finding::Error("missing probe handler".into())
}

/// Expands `$(NAME)` as the kubelet does for probes: only literal values count, and a variable with `valueFrom` is empty.
fn expanded(command: &[String], container: &Container) -> Result<Vec<String>, Exceeded> {
    let variables = container.env.iter().flatten();
    let values: BTreeMap<&str, &str> = variables
        .map(|variable| (variable.name.as_str(), variable.value.as_deref().unwrap_or_default()))
        .collect();
    let budget = Budget::new("the command of the probe", limits::CONTAINER_ENV_BYTES_MAX);
    command.iter().map(|word| expand(word, |name| values.get(name).copied(), &budget)).collect()
}

async fn exec(subject: &Subject, command: Vec<String>, limit: Duration) -> Finding {
    let seconds = i64::try_from(limit.as_secs()).unwrap_or(i64::MAX);
    let line = command.join(" ");
    match subject.runtime.exec_sync(&subject.container_id, command, seconds).await {
        Ok(done) if done.exit_code == 0 => Finding::Success,
        Ok(done) => Finding::Failure(cri::exec_output(&done)),
        Err(e) if e.kind == cri::Kind::Timeout => {
            Finding::Failure(format!("command timed out: {line:?} timed out after {}s", limit.as_secs()))
        }
        Err(e) => Finding::Error(e.message),
    }
}

async fn http(get: &Get, limit: Duration) -> Finding {
    match get.send("kube-probe/1.37", limit).await {
        Ok(answer) if (200..300).contains(&answer.code) => Finding::Success,
        Ok(answer) if (300..400).contains(&answer.code) => {
            Finding::Warning(format!("Probe terminated redirects, Response body: {}", answer.body))
        }
        Ok(answer) => Finding::Failure(format!("HTTP probe failed with statuscode: {}", answer.code)),
        Err(why) => Finding::Failure(why.to_string()),
    }
}

async fn tcp(address: &str, limit: Duration) -> Finding {
    match tokio::time::timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Finding::Success,
        Ok(Err(e)) => Finding::Failure(format!("dial tcp {address}: {e}")),
        Err(_) => Finding::Failure(format!("dial tcp {address}: i/o timeout")),
    }
}

/// `grpc.health.v1.HealthCheckRequest`.
#[derive(Clone, PartialEq, Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// `grpc.health.v1.HealthCheckResponse`; 1 is SERVING.
#[derive(Clone, PartialEq, Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

const SERVING: i32 = 1;

async fn grpc(address: &str, service: String, limit: Duration) -> Finding {
    let late =
        || Finding::Failure(format!("timeout: health rpc did not complete within {}s", limit.as_secs()));
    match tokio::time::timeout(limit, ask(address, service)).await {
        Ok(Ok(SERVING)) => Finding::Success,
        Ok(Ok(_)) => Finding::Failure("service unhealthy (responded with \"NOT_SERVING\")".into()),
        Ok(Err(why)) => Finding::Failure(why.to_string()),
        Err(_) => late(),
    }
}

async fn ask(address: &str, service: String) -> Result<i32, GrpcError> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?;
    let channel = endpoint.connect().await.map_err(|e| GrpcError::Connect(address.to_owned(), e))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let request = tonic::Request::new(HealthCheckRequest { service });
    let answer = client.unary(request, path, codec).await;
    answer.map(|a| a.into_inner().status).map_err(GrpcError::Call)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn commands_can_refer_to_variables() {
        let container: Container =
            from_value(json!({"name": "main", "env": [{"name": "PORT", "value": "80"}]})).unwrap();
        assert_eq!(expanded(&["$(hostname):$(PORT)".into()], &container).unwrap(), ["$(hostname):80"]);
    }
}
