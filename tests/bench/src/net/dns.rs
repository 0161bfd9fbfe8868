//! Measures CPU time per UDP query for a Service's address, cycling through all Services.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, ensure};
use tokio::{net::UdpSocket, process::Command, time::timeout};

use super::{
    Figure, Figures, RunConfig,
    node::{Node, Peer, find_peer, until},
    services,
};
use crate::{
    limits::REQUEST_TIMEOUT,
    load::{self, Until},
};

const CLIENTS: usize = 16;
const COREDNS_PORT: u16 = 1053;

pub async fn measure(node: &Node, run_config: RunConfig, figures: &mut Figures) -> anyhow::Result<()> {
    // The route needs no cleanup, because it is removed together with the cluster's bridge.
    let route = ["route", "replace", &node.dns.to_string(), "via", &node.address.to_string()];
    ensure!(Command::new("ip").args(route).status().await?.success(), "no route to cluster DNS");
    let coredns = coredns(node)?;
    let mut sides = vec![(node.child("kontiki-dns").await?, SocketAddr::from((node.dns, 53)))];
    sides.extend(coredns.as_ref().map(|peer| (peer.pid, SocketAddr::from((node.address, COREDNS_PORT)))));
    let queries: Vec<Vec<u8>> = (0..run_config.services).map(query).collect();
    let (queries, last) = (&queries, queries.last().context("there are no Services")?);
    for _ in 0..run_config.rounds {
        for (side, (pid, address)) in sides.iter().enumerate() {
            let answers = async || execute(&connect(*address).await?, last, Duration::from_secs(1)).await;
            until("the DNS server", async || answers().await.is_ok()).await?;
            let sockets = &futures::future::try_join_all((0..CLIENTS).map(|_| connect(*address))).await?;
            let one = |client: usize, number: u64| {
                execute(&sockets[client], &queries[number as usize % queries.len()], REQUEST_TIMEOUT)
            };
            let load = load::run(&[*pid], CLIENTS, Until::Elapsed(run_config.duration), one).await?;
            figures.note(Figure::Query, side, load.server_us());
        }
    }
    Ok(())
}

fn coredns(node: &Node) -> anyhow::Result<Option<Peer>> {
    let Some(program) = find_peer("coredns") else { return Ok(None) };
    let (kubeconfig, context) = node.kubeconfig()?;
    let config = format!(
        ".:{COREDNS_PORT} {{\nkubernetes cluster.local {{\nkubeconfig {kubeconfig} {context}\nttl 30\n}}\ncache 30\n}}\n"
    );
    node.spawn(&program, &["-conf", &node.file("Corefile", &config)?]).map(Some)
}

async fn connect(to: SocketAddr) -> anyhow::Result<UdpSocket> {
    let socket = UdpSocket::bind("0.0.0.0:0").await?;
    socket.connect(to).await?;
    Ok(socket)
}

/// Encodes a query for a Service's A record, with the Service's number as the query ID.
fn query(service: u16) -> Vec<u8> {
    let mut query = [&service.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for label in [&services::name(service), "default", "svc", "cluster", "local", ""] {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    query.extend([0, 1, 0, 1]);
    query
}

async fn execute(socket: &UdpSocket, query: &[u8], time_limit: Duration) -> anyhow::Result<()> {
    let mut answer = [0; 512];
    socket.send(query).await?;
    timeout(time_limit, socket.recv(&mut answer)).await.context("the query timed out")??;
    ensure!(answer[..2] == query[..2] && answer[6..8] == [0, 1], "the answer has no address");
    Ok(())
}
