//! The driver's HTTP requests to the servers.

use std::net::SocketAddr;

use anyhow::{Context, Result, anyhow, ensure};
use futures::FutureExt;
use kontiki::simulation::engine::server::{API_PORT, address};
use kontiki::simulation::engine::{Failure, network::Stream};
use serde_json::Value;
use tonic::codegen::{Bytes, http};

use super::Recovery;
use super::limits::{RECOVERY_MS, RESPONSE_BYTES_MAX, RETRY_MS};
use crate::limits::CALL_MS;

/// The status code and the body.
pub type Response = (u16, Value);

impl Recovery {
    pub(super) fn any_member(&mut self) -> usize {
        self.pick(self.members.clone()).expect("the last member never leaves")
    }

    pub(super) fn get(&mut self, path: &str) -> Result<Value> {
        self.require("GET", path, &Value::Null)
    }

    /// A server-side apply.
    pub(super) fn apply(&mut self, collection: &str, object: &Value) -> Result<()> {
        let path = format!("{collection}/{}?fieldManager=user&force=true", api::meta::name(object));
        self.require("PATCH", &path, object).map(drop)
    }

    /// Edits an object, if it exists, and retries after a conflict.
    pub(super) fn update(&mut self, path: &str, edit: impl Fn(&mut Value)) -> Result<()> {
        let server = self.any_member();
        while let (200, mut object) = self.request(server, "GET", path, &Value::Null)? {
            edit(&mut object);
            let (code, body) = self.request(server, "PUT", path, &object)?;
            if code != 409 {
                ensure!(code == 200, "PUT {path}: {body}");
                break;
            }
        }
        Ok(())
    }

    /// Sends a request to a random member and requires success. Deleting an object that no longer exists
    /// counts as success.
    pub(super) fn require(&mut self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let server = self.any_member();
        let (code, body) = self.request(server, method, path, body)?;
        ensure!(code < 300 || (method, code) == ("DELETE", 404), "{method} {path}: {body}");
        Ok(body)
    }

    /// Repeats a request until the server accepts or refuses it.
    pub(super) fn request(
        &mut self,
        server: usize,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<Response> {
        let deadline = self.cluster.now_ms() + RECOVERY_MS;
        loop {
            let failure = match self.drive(CALL_MS, send(server, method, path, body))? {
                Ok((code @ (429 | 500..), body)) => anyhow!("{code} {body}"),
                Ok(response) => {
                    if method != "GET" {
                        self.cluster.note(format_args!("{method} {path} at server-{server}: {}", response.0));
                    }
                    return Ok(response);
                }
                Err(why) => why,
            };
            let ended = self.cluster.servers[server].ended();
            if ended.is_some() || self.cluster.now_ms() > deadline {
                let why = ended.unwrap_or_else(|| format!("{failure:#}"));
                return Err(
                    Failure::new("liveness", format!("{method} {path} at server-{server}: {why}")).into()
                );
            }
            self.cluster.pass(RETRY_MS)?;
        }
    }

    /// Polls a future on the client host while advancing simulated time. The inner error is the future's
    /// error or a timeout.
    pub(super) fn drive<T>(
        &mut self,
        within_ms: u64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Result<T>, Failure> {
        let (mut work, host, mut outcome) = (Box::pin(work), self.cluster.clients, None);
        for _ in 0..within_ms {
            outcome = self.cluster.world.enter(host, || work.as_mut().now_or_never());
            if outcome.is_some() {
                break;
            }
            self.cluster.pass(1)?;
        }
        self.cluster.world.enter(host, || drop(work));
        Ok(outcome.context("timed out").and_then(|outcome| outcome))
    }
}

pub async fn send(server: usize, method: &str, path: &str, body: &Value) -> Result<Response> {
    let stream = Stream::connect(SocketAddr::new(address(server), API_PORT)).await?;
    let kind = if method == "PATCH" { "application/apply-patch+yaml" } else { "application/json" };
    let request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("host", "localhost")
        .header("content-type", kind);
    let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
    let response = http_client::exchange(Box::new(stream), request.body(body)?, RESPONSE_BYTES_MAX).await?;
    let body = response.body.map_err(|why| anyhow!("{why}"))?;
    let body = serde_json::from_slice(&body).unwrap_or_else(|_| Value::from(String::from_utf8_lossy(&body)));
    Ok((response.status.as_u16(), body))
}
