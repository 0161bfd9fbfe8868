//! Answers the health checks of load balancers outside: one short request and answer of HTTP on each connection.

use std::{io, net::SocketAddr};

use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::warn;

use crate::limits;

/// What a probe is told.
pub(crate) struct Answer {
    pub(crate) status: &'static str,
    /// Whole lines.
    headers: String,
    body: String,
}

impl Answer {
    /// A verdict with its reasons.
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

/// A port at all addresses: of both families where the machine has them.
pub(crate) fn everywhere(port: u16) -> [SocketAddr; 2] {
    [SocketAddr::from(([0u16; 8], port)), SocketAddr::from(([0u8; 4], port))]
}

/// Listens at the first of the addresses that can be had, and waits until one can.
pub(crate) async fn bind(addresses: &[SocketAddr]) -> TcpListener {
    let mut is_told = false;
    loop {
        match TcpListener::bind(addresses).await {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut is_told, true) => {
                warn!(?addresses, %error, "health checks are not answered until the port is free");
            }
            Err(_) => {}
        }
        sleep(limits::LISTEN_RETRY).await;
    }
}

/// Answers each request by its path, for ever.
pub(crate) async fn serve(listener: TcpListener, answer: impl Fn(&str) -> Answer + Clone + Send + 'static) {
    let mut checks = JoinSet::new();
    loop {
        if checks.len() >= limits::HEALTH_CHECKS_MAX {
            checks.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(limits::LISTEN_RETRY).await;
            continue;
        };
        checks.spawn(timeout(limits::HEALTH_CHECK_TIMEOUT, exchange(stream, answer.clone())));
    }
}

async fn exchange(mut stream: TcpStream, answer: impl Fn(&str) -> Answer) -> io::Result<()> {
    let mut lines = BufReader::new((&mut stream).take(limits::HEALTH_CHECK_BYTES_MAX)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let Answer { status, headers, body } = answer(request.split([' ', '?']).nth(1).unwrap_or_default());
    let (length, body) = (body.len(), if request.starts_with("HEAD ") { "" } else { &body });
    let text =
        format!("HTTP/1.1 {status}\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}");
    stream.write_all(text.as_bytes()).await
}

/// All that a server answers for a path.
#[cfg(test)]
pub(crate) async fn ask(address: SocketAddr, path: &str) -> String {
    let (mut stream, mut answer) = (TcpStream::connect(address).await.unwrap(), String::new());
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n").as_bytes()).await.unwrap();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_answer_is_that_for_the_path_without_its_query() {
        let listener = bind(&[([127, 0, 0, 1], 0).into()]).await;
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Answer::text));
        let answer = ask(address, "/livez?verbose").await;
        assert!(answer.ends_with("Content-Length: 6\r\nConnection: close\r\n\r\n/livez"), "{answer}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_port_that_is_taken_is_waited_for() {
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(timeout(limits::LISTEN_RETRY * 3, bind(&[other.local_addr().unwrap()])).await.is_err());
    }
}
