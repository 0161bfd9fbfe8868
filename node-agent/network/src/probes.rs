//! A minimal HTTP server for health checks from external load balancers. Serves one request per connection.

use std::{future::pending, io, net::SocketAddr};

use listener::{Limits, Listener};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tracing::warn;

use crate::limits;

/// The response to a health check.
pub(crate) struct HealthResponse {
    pub(crate) status: &'static str,
    /// Complete header lines, each ending in CRLF.
    headers: String,
    pub(crate) body: String,
}

impl HealthResponse {
    /// Creates a 200 or 503 response with `reasons` as its JSON body.
    pub(crate) fn verdict(is_healthy: bool, reasons: &Value) -> Self {
        let status = if is_healthy { "200 OK" } else { "503 Service Unavailable" };
        Self { status, headers: String::new(), body: reasons.to_string() }
            .with("Content-Type", "application/json")
    }

    pub(crate) fn text(text: &str) -> Self {
        Self { status: "200 OK", headers: String::new(), body: text.to_owned() }
            .with("Content-Type", "text/plain")
    }

    pub(crate) fn not_found() -> Self {
        Self { status: "404 Not Found", ..Self::text("404 page not found\n") }
    }

    pub(crate) fn with(mut self, header: &str, value: &str) -> Self {
        self.headers.push_str(&format!("{header}: {value}\r\n"));
        self
    }
}

/// Returns the wildcard addresses for `port`: dual-stack first, then IPv4 as a fallback.
pub(crate) fn wildcard_addresses(port: u16) -> [SocketAddr; 2] {
    [SocketAddr::from(([0u16; 8], port)), SocketAddr::from(([0u8; 4], port))]
}

/// Binds the first available address, retrying until one succeeds.
pub(crate) async fn bind(addresses: &[SocketAddr]) -> TcpListener {
    let (mut has_warned, mut backoff) = (false, retry::BRIEF.backoff());
    loop {
        match TcpListener::bind(addresses).await {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                warn!(?addresses, %error, "cannot serve health checks until the port is free");
            }
            Err(_) => {}
        }
        backoff.wait().await;
    }
}

/// Serves requests by passing each path to the handler. Never returns.
///
/// At the connection limit, a new connection evicts an old one, so that silent clients cannot block a check.
pub(crate) async fn serve(
    socket: TcpListener,
    answer: impl Fn(&str) -> HealthResponse + Clone + Send + 'static,
) {
    let check = move |client: listener::Connection<TcpStream>| {
        timeout(limits::HEALTH_CHECK_TIMEOUT, exchange(client.stream, answer.clone()))
    };
    Listener::new(socket, Limits::evicting(limits::HEALTH_CHECKS_MAX)).serve(pending::<()>(), check).await;
}

async fn exchange(mut stream: TcpStream, answer: impl Fn(&str) -> HealthResponse) -> io::Result<()> {
    let mut lines = BufReader::new((&mut stream).take(limits::HEALTH_CHECK_BYTES_MAX)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let HealthResponse { status, headers, body } =
        answer(request.split([' ', '?']).nth(1).unwrap_or_default());
    let (length, body) = (body.len(), if request.starts_with("HEAD ") { "" } else { &body });
    let text =
        format!("HTTP/1.1 {status}\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}");
    stream.write_all(text.as_bytes()).await
}

/// Sends a GET request for `path` and returns the raw response.
#[cfg(test)]
pub(crate) async fn http_get(address: SocketAddr, path: &str) -> String {
    let (mut stream, mut answer) = (TcpStream::connect(address).await.unwrap(), String::new());
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n").as_bytes()).await.unwrap();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_query_string_is_ignored() {
        let listener = bind(&[([127, 0, 0, 1], 0).into()]).await;
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, HealthResponse::text));
        let answer = http_get(address, "/livez?verbose").await;
        assert!(answer.ends_with("Content-Length: 6\r\nConnection: close\r\n\r\n/livez"), "{answer}");
    }

    #[tokio::test]
    async fn silent_connections_are_evicted_and_do_not_block_a_check() {
        let listener = bind(&[([127, 0, 0, 1], 0).into()]).await;
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, HealthResponse::text));
        let check = async {
            let mut silent = Vec::new();
            for _ in 0..3 * limits::HEALTH_CHECKS_MAX {
                silent.push(TcpStream::connect(address).await.unwrap());
            }
            assert!(http_get(address, "/healthz").await.ends_with("/healthz"));
            for evicted in &mut silent[..2 * limits::HEALTH_CHECKS_MAX] {
                assert_eq!(evicted.read(&mut [0]).await.unwrap(), 0);
            }
        };
        timeout(limits::HEALTH_CHECK_TIMEOUT, check).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn binding_waits_for_a_port_in_use() {
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(timeout(retry::BRIEF.max() * 3, bind(&[other.local_addr().unwrap()])).await.is_err());
    }
}
