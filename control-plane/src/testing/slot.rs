//! The parts of a test server that survive a kill: its configuration, ports and stored state.

use std::io;

use operations::Peer;
use tokio::{net::TcpListener, sync::watch, time::timeout};

use super::{
    Error, limits,
    network::{self, Partition, Port},
    process::Process,
};
use crate::ControlPlane;

pub(super) struct Slot {
    /// Server name, known after the first start.
    pub(super) name: String,
    pub(super) index: usize,
    /// `None` while the server is killed.
    pub(super) process: Option<Process>,
    pub(super) builder: crate::Builder,
    pub(super) api: Port,
    /// The port in the server's Raft peer URL. A [`network::link`] proxy listens on it, so that tests can cut
    /// the traffic.
    link: Port,
    /// The port on which the store member itself listens, behind the proxy that simulates partitions.
    member: Port,
}

impl Slot {
    /// Configures the servers of a cluster without starting them.
    pub(super) fn cluster(builder: &crate::Builder, count: usize) -> io::Result<Vec<Self>> {
        let mut slots =
            (0..count).map(|index| Self::new(builder.clone(), index)).collect::<io::Result<Vec<_>>>()?;
        if count > 1 {
            let peer = |slot: &Self| Peer {
                name: format!("server-{}", slot.index + 1),
                url: format!("https://{}", slot.link.address),
            };
            let peers: Vec<Peer> = slots.iter().map(peer).collect();
            for (slot, peer) in slots.iter_mut().zip(&peers) {
                slot.builder = slot.builder.clone().name(&peer.name);
                slot.builder.options.peers.clone_from(&peers);
                slot.builder.options.listen_peer = Some(slot.member.address);
            }
        }
        Ok(slots)
    }

    fn new(mut builder: crate::Builder, index: usize) -> io::Result<Self> {
        let api = Port::reserve(builder.options.listen)?;
        builder.options.listen = api.address;
        let raft = raft::Environment { dial: network::DIALERS[index], ..Default::default() };
        builder.sandbox =
            Some(store::Dependencies { raft, memory: Some(store::Memory::default()), ..Default::default() });
        let (link, member) = (Port::on_loopback()?, Port::on_loopback()?);
        Ok(Self { name: String::new(), index, process: None, builder, api, link, member })
    }

    /// Starts the server in a new [`Process`], and returns once it listens.
    pub(super) async fn spawn(
        &mut self,
        partition: watch::Receiver<Partition>,
    ) -> Result<ControlPlane, Error> {
        let process = Process::start().map_err(crate::Error::Threads)?;
        let (builder, index, link, member) =
            (self.builder.clone(), self.index, self.link.address, self.member.address);
        let spawning = process.runtime().spawn(async move {
            let listener = TcpListener::bind(link).await.map_err(Error::Port)?;
            // No handle is kept, because the task ends when the server's runtime shuts down.
            tasks::detach("peer link", network::link(listener, index, member, partition));
            builder.spawn().await.map_err(Error::from)
        });
        let spawned =
            timeout(limits::WAIT_MAX, spawning).await.map_err(|_| Error::Timeout("a server to start"))?;
        let server = spawned.map_err(|_| crate::Error::Ended("a task that panicked"))??;
        server.name().clone_into(&mut self.name);
        self.process = Some(process);
        Ok(server)
    }
}
