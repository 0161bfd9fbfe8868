//! A fake kubelet-compatible node agent. It serves logs as text and echoes on upgraded connections.

use std::{sync::LazyLock, time::Instant};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kontiki_apiserver::pki::Authority;
use tokio::io;

use super::https;

/// Starts an agent and returns its port.
pub async fn start(authority: &Authority) -> u16 {
    let issued =
        authority.issue_server("system:node:n1", &["system:nodes"], &[], &[[127, 0, 0, 1].into()]).unwrap();
    https::serve(&issued, Some(authority), |request, _| handle_request(request)).await.port()
}

/// Renders resource metrics with a constant usage of 0.25 CPU.
fn usage() -> String {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let ms = u32::try_from(START.elapsed().as_millis()).unwrap();
    let (cpu, at) = (f64::from(ms) / 4000.0, 1_700_000_000_000_u64 + u64::from(ms));
    let mut text =
        format!("node_cpu_usage_seconds_total {cpu} {at}\nnode_memory_working_set_bytes 4096 {at}\n");
    for container in ["c", "broken"] {
        let labels = format!("{{container=\"{container}\",namespace=\"default\",pod=\"p\"}}");
        text += &format!("container_start_time_seconds{labels} 1000\n");
        text += &format!("container_cpu_usage_seconds_total{labels} {cpu} {at}\n");
        text += &format!("container_memory_working_set_bytes{labels} 2048 {at}\n");
    }
    text
}

async fn handle_request(mut request: Request<Incoming>) -> https::Reply {
    let line = request.uri().to_string();
    let reply = |code: u16, text: String| {
        let mut response = Response::new(Full::new(Bytes::from(text)));
        *response.status_mut() = StatusCode::from_u16(code).unwrap();
        response
    };
    if line.starts_with("/containerLogs/default/p/broken") {
        return Ok(reply(
            400,
            "container \"broken\" in pod \"p\" is waiting to start: ContainerCreating".into(),
        ));
    }
    if line == "/metrics/resource" {
        return Ok(reply(200, usage()));
    }
    if !request.headers().contains_key("upgrade") {
        return Ok(reply(200, format!("asked for {line}\n")));
    }
    let protocol = request.headers().get("sec-websocket-protocol").cloned();
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let (mut read, mut write) = io::split(TokioIo::new(upgrade.await.unwrap()));
        io::AsyncWriteExt::write_all(&mut write, format!("{line}\n").as_bytes()).await.unwrap();
        io::copy(&mut read, &mut write).await.unwrap();
    });
    let mut response = reply(101, String::new());
    response.headers_mut().insert("connection", "Upgrade".parse().unwrap());
    response.headers_mut().insert("upgrade", "websocket".parse().unwrap());
    if let Some(protocol) = protocol {
        response.headers_mut().insert("sec-websocket-protocol", protocol);
    }
    Ok(response)
}
