//! Executes a single probe.

use std::{collections::BTreeMap, error::Error, io, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Container, Probe};
use prost::Message;
use rustix::io::Errno;
use tokio::net::TcpStream;
use tonic::codegen::http::uri::PathAndQuery;

use super::http::{self, Get, Purpose, authority, port};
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
    Connect(String, #[source] tonic::transport::Error),
    #[error("rpc error: {}", .0.message())]
    Call(tonic::Status),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
}

/// The result of one probe execution.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The probe succeeded.
    Success,
    /// The probe succeeded with a warning, which is recorded as an event.
    Warning(String),
    /// The probe failed. The message is recorded as an event.
    Failure(String),
    /// The probe itself could not be run.
    Error(String),
}

/// The container that a probe runs against.
#[derive(Clone)]
pub struct Subject {
    /// The runtime, for exec probes.
    pub runtime: Arc<dyn cri::Runtime>,
    /// The [fields](super::subset) of the container's specification that probes need.
    pub container: Arc<Container>,
    /// The ID of the container instance.
    pub container_id: String,
    /// The pod's IP address.
    pub pod_ip: String,
    /// The UID of the pod.
    pub pod_uid: String,
    /// The pods whose probes are suspended.
    pub pauses: super::Pauses,
}

/// Returns the probe's timeout.
pub fn limit(probe: &Probe) -> Duration {
    Duration::from_secs(u64::try_from(probe.timeout_seconds.unwrap_or(1)).unwrap_or(1).max(1))
}

/// Runs a probe, and repeats it at once if it could not be run.
pub async fn run(subject: &Subject, probe: &Probe) -> ProbeResult {
    let mut attempts = 0;
    loop {
        let result = attempt(subject, probe).await;
        attempts += 1;
        if attempts == limits::PROBE_ATTEMPTS || !matches!(result, ProbeResult::Error(_)) {
            return result;
        }
    }
}

async fn attempt(subject: &Subject, probe: &Probe) -> ProbeResult {
    let limit = limit(probe);
    if let Some(action) = &probe.exec {
        return match expand_variables(action.command.as_deref().unwrap_or_default(), &subject.container) {
            Ok(command) => exec(subject, command, limit).await,
            Err(why) => ProbeResult::Error(why.to_string()),
        };
    }
    if let Some(action) = &probe.http_get {
        return match Get::of(action, &subject.container, &subject.pod_ip) {
            Ok(get) => http(&get, limit).await,
            Err(why) => ProbeResult::Error(why.to_string()),
        };
    }
    if let Some(action) = &probe.tcp_socket {
        let host = action.host.clone().filter(|h| !h.is_empty()).unwrap_or_else(|| subject.pod_ip.clone());
        return match port(&action.port, &subject.container) {
            Ok(port) => tcp(&authority(&host, port), limit).await,
            Err(why) => ProbeResult::Error(why.to_string()),
        };
    }
    if let Some(action) = &probe.grpc {
        let Ok(port) = u16::try_from(action.port) else {
            return ProbeResult::Error(format!("invalid port number: {}", action.port));
        };
        let service = action.service.clone().unwrap_or_default();
        return grpc(&authority(&subject.pod_ip, port), service, limit).await;
    }
    ProbeResult::Error("missing probe handler".into())
}

/// Expands `$(NAME)` as the kubelet does for probes: only literal values are used, and `valueFrom` variables
/// expand to an empty string.
fn expand_variables(command: &[String], container: &Container) -> Result<Vec<String>, Exceeded> {
    let variables = container.env.iter().flatten();
    let values: BTreeMap<&str, &str> = variables
        .map(|variable| (variable.name.as_str(), variable.value.as_deref().unwrap_or_default()))
        .collect();
    let budget = Budget::new("the command of the probe", limits::CONTAINER_ENV_BYTES_MAX);
    command.iter().map(|word| expand(word, |name| values.get(name).copied(), &budget)).collect()
}

async fn exec(subject: &Subject, command: Vec<String>, limit: Duration) -> ProbeResult {
    let seconds = i64::try_from(limit.as_secs()).unwrap_or(i64::MAX);
    let line = command.join(" ");
    match subject.runtime.exec_sync(&subject.container_id, command, seconds).await {
        Ok(done) if done.exit_code == 0 => ProbeResult::Success,
        Ok(done) => ProbeResult::Failure(cri::exec_output(&done)),
        Err(e) if e.kind == cri::Kind::Timeout => {
            ProbeResult::Failure(format!("command timed out: {line:?} timed out after {}s", limit.as_secs()))
        }
        Err(e) => ProbeResult::Error(e.message),
    }
}

async fn http(get: &Get, limit: Duration) -> ProbeResult {
    match get.send(Purpose::Probe, limit).await {
        Ok(response) if (200..300).contains(&response.code) => ProbeResult::Success,
        Ok(response) if (300..400).contains(&response.code) => {
            ProbeResult::Warning(format!("Probe terminated redirects, Response body: {}", response.body))
        }
        Ok(response) => ProbeResult::Failure(format!("HTTP probe failed with statuscode: {}", response.code)),
        Err(why) => match &why {
            http::Error::Dial(_, _, cause) => not_connected(cause, why.to_string()),
            http::Error::Body(..) | http::Error::Port(_) => ProbeResult::Error(why.to_string()),
            http::Error::Request(..) | http::Error::Timeout(_) | http::Error::Redirects(_) => {
                ProbeResult::Failure(why.to_string())
            }
        },
    }
}

/// Returns the result of a probe that got no connection. If the agent could not create a socket, the
/// container is not at fault.
fn not_connected(cause: &(dyn Error + 'static), message: String) -> ProbeResult {
    if is_exhaustion(cause) { ProbeResult::Error(message) } else { ProbeResult::Failure(message) }
}

fn is_exhaustion(error: &(dyn Error + 'static)) -> bool {
    let errno = error.downcast_ref::<io::Error>().and_then(Errno::from_io_error);
    errno.is_some_and(|errno| [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM].contains(&errno))
        || error.source().is_some_and(is_exhaustion)
}

async fn tcp(address: &str, limit: Duration) -> ProbeResult {
    match tokio::time::timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(_)) => ProbeResult::Success,
        Ok(Err(e)) => not_connected(&e, format!("dial tcp {address}: {e}")),
        Err(_) => ProbeResult::Failure(format!("dial tcp {address}: i/o timeout")),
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

async fn grpc(address: &str, service: String, limit: Duration) -> ProbeResult {
    let late =
        || ProbeResult::Failure(format!("timeout: health rpc did not complete within {}s", limit.as_secs()));
    match tokio::time::timeout(limit, grpc_check(address, service, limit)).await {
        Ok(Ok(SERVING)) => ProbeResult::Success,
        Ok(Ok(status)) => {
            let name = match status {
                2 => "NOT_SERVING",
                3 => "SERVICE_UNKNOWN",
                _ => "UNKNOWN",
            };
            ProbeResult::Failure(format!("service unhealthy (responded with {name:?})"))
        }
        Ok(Err(why)) => not_connected(&why, why.to_string()),
        Err(_) => late(),
    }
}

async fn grpc_check(address: &str, service: String, limit: Duration) -> Result<i32, GrpcError> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint.user_agent(Purpose::Probe.user_agent())?;
    let begun = tokio::time::Instant::now();
    let channel = loop {
        match endpoint.connect().await {
            Ok(channel) => break channel,
            Err(e) if is_exhaustion(&e) || begun.elapsed() + limits::PROBE_RECONNECT * 3 / 2 > limit => {
                return Err(GrpcError::Connect(address.to_owned(), e));
            }
            Err(_) => {}
        }
        tokio::time::sleep(limits::PROBE_RECONNECT).await;
    };
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let request = tonic::Request::new(HealthCheckRequest { service });
    let response = client.unary(request, path, codec).await;
    response.map(|a| a.into_inner().status).map_err(GrpcError::Call)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn commands_can_refer_to_variables() {
        let container: Container =
            from_value(json!({"name": "main", "env": [{"name": "PORT", "value": "80"}]})).unwrap();
        assert_eq!(
            expand_variables(&["$(hostname):$(PORT)".into()], &container).unwrap(),
            ["$(hostname):80"]
        );
    }

    #[tokio::test]
    async fn a_lack_of_file_descriptors_is_not_the_containers_fault() {
        for (errno, is_error) in [(Errno::MFILE, true), (Errno::NFILE, true), (Errno::CONNREFUSED, false)] {
            // A gRPC client reports the error as the source of its own.
            let wrapped = tonic::Status::from_error(Box::new(io::Error::from(errno)));
            let results = [
                not_connected(&io::Error::from(errno), String::new()),
                not_connected(&wrapped, String::new()),
            ];
            assert_eq!(
                results.map(|result| matches!(result, ProbeResult::Error(_))),
                [is_error; 2],
                "{errno}"
            );
        }
    }

    #[tokio::test]
    async fn an_incomplete_body_discards_the_result() {
        let large = format!("200 OK\r\nContent-Length: 99999\r\n\r\n{}", "x".repeat(20_000));
        for (reply, stays_open, expected) in [
            ("200 OK\r\nContent-Length: 9\r\n\r\nslow", true, "Error"),
            ("200 OK\r\nContent-Length: 9\r\n\r\ncut", false, "Error"),
            ("304 Not Modified\r\nLocation: /other\r\n\r\n", false, "Warning"),
            ("302 Found\r\nLocation: http://a:b/\r\nContent-Length: 0\r\n\r\n", false, "Failure"),
            // The redirect is followed, and the second request gets no response.
            ("302 Found\r\nLocation: /\u{e9}\r\nContent-Length: 0\r\n\r\n", false, "Failure"),
            ("200 OK\r\n", true, "Failure"),
            (large.as_str(), true, "Success"),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let action = from_value(json!({"port": listener.local_addr().unwrap().port()})).unwrap();
            let get = Get::of(&action, &Container::default(), "127.0.0.1").unwrap();
            let server = async {
                let (mut stream, mut seen) = (listener.accept().await.unwrap().0, Vec::new());
                while !seen.ends_with(b"\r\n\r\n") {
                    seen.push(stream.read_u8().await.unwrap());
                }
                stream.write_all(format!("HTTP/1.1 {reply}").as_bytes()).await.unwrap();
                stays_open.then_some(stream)
            };
            let (result, _stream) = tokio::join!(http(&get, Duration::from_secs(2)), server);
            assert!(format!("{result:?}").starts_with(expected), "{expected}: {result:?}");
        }
    }
}
