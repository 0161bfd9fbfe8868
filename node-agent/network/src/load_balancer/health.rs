//! `healthCheckNodePort`: tells a load balancer outside whether this node has a ready pod of a Service, as kube-proxy does.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::warn;

use super::{limits, plan::Plan};

/// Keeps the ports of the newest plan open.
pub(super) async fn serve(mut plans: watch::Receiver<Plan>) {
    // Each port has a set with one task, which ends when the set is dropped.
    let mut open: BTreeMap<u16, JoinSet<()>> = BTreeMap::new();
    while plans.changed().await.is_ok() {
        let wanted: Vec<u16> = plans.borrow_and_update().health_checks.keys().copied().collect();
        open.retain(|port, _| wanted.contains(port));
        for port in wanted {
            let plans = plans.clone();
            open.entry(port).or_insert_with(|| {
                JoinSet::from_iter([async move { accept(bind(port).await, port, plans).await }])
            });
        }
    }
}

/// For both families where the machine has them.
async fn bind(port: u16) -> TcpListener {
    let addresses =
        [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))];
    let mut is_told = false;
    loop {
        match TcpListener::bind(&addresses[..]).await {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut is_told, true) => {
                warn!(port, %error, "health checks of a Service are not answered until the port is free");
            }
            Err(_) => {}
        }
        sleep(limits::LISTEN_RETRY).await;
    }
}

async fn accept(listener: TcpListener, port: u16, plans: watch::Receiver<Plan>) {
    let mut checks = JoinSet::new();
    loop {
        if checks.len() >= limits::HEALTH_CHECKS_MAX {
            checks.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            sleep(limits::LISTEN_RETRY).await;
            continue;
        };
        let Some((service, pods)) = plans.borrow().health_checks.get(&port).cloned() else { continue };
        let body = json!({
            "service": {"namespace": service.namespace, "name": service.name},
            "localEndpoints": pods,
            "serviceProxyHealthy": true,
        });
        checks.spawn(timeout(limits::HEALTH_CHECK_TIMEOUT, answer(stream, pods, body.to_string())));
    }
}

/// Every request gets the same answer, whatever its path.
async fn answer(mut stream: TcpStream, pods: usize, body: String) -> io::Result<()> {
    let mut lines = BufReader::new((&mut stream).take(limits::HEALTH_CHECK_BYTES_MAX)).lines();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    let status = if pods > 0 { "200 OK" } else { "503 Service Unavailable" };
    let answer = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         X-Load-Balancing-Endpoint-Weight: {pods}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(answer.as_bytes()).await
}

#[cfg(test)]
mod tests {
    use client::ObjectKey;

    use super::*;

    #[tokio::test]
    async fn a_node_is_healthy_while_it_has_a_ready_pod() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (plans, current) = watch::channel(Plan::default());
        tokio::spawn(accept(listener, address.port(), current));
        for (pods, status) in [(2, "200"), (0, "503")] {
            plans.send_modify(|plan| {
                plan.health_checks = [(address.port(), (ObjectKey::new("ns", "web"), pods))].into()
            });
            let (mut stream, mut answer) = (TcpStream::connect(address).await.unwrap(), String::new());
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n").await.unwrap();
            stream.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{answer}");
            assert!(answer.contains(&format!("\"localEndpoints\":{pods}")), "{answer}");
        }
    }
}
