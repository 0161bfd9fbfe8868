//! Runs cluster DNS as a [side process](side_process), so that pods can resolve names while the agent
//! restarts or cannot reach the API.

use std::{fs, io, net::SocketAddr, os::fd::OwnedFd, path::Path, time::Duration};

use dns::{Feed, Server, Sockets};
use futures::future::BoxFuture;
use side_process::{Kind, Supervisor};
use tokio::{io::AsyncReadExt, net::UnixStream, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::subprocess;

/// The DNS process.
pub(crate) const KIND: Kind = Kind {
    description: "cluster DNS",
    name: c"kontiki-dns",
    argument: "cluster-dns",
    socket: "dns.sock",
    user: ingress::process::USER + 1,
    binds_ports: false,
    // A feed cannot remove the records that a previous agent has sent.
    is_adoptable: false,
};
/// Directory of the process's Unix socket, relative to the agent's data directory.
const DIRECTORY: &str = "dns";
/// How long a new DNS process leaves queries queued while it waits for its initial sync, if no previous
/// process is still serving them. This is shorter than the five-second timeout of DNS clients.
const FIRST_FEED_WAIT: Duration = Duration::from_secs(2);
/// Free space below which creating the directory or socket of a new process may fail.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Starts cluster DNS and returns a future that keeps it updated until shutdown. The process outlives the
/// future.
pub(crate) async fn start(
    options: dns::Options,
    data_dir: &Path,
    feed: Feed,
    shutdown: CancellationToken,
) -> io::Result<BoxFuture<'static, io::Result<()>>> {
    let server = Server::new(options.clone()).map_err(io::Error::other)?;
    if !subprocess::has_subprocesses() {
        let sockets = open_sockets(&options.listen, side_process::Sockets::default())?;
        return Ok(Box::pin(serve_here(server, sockets, feed, shutdown)));
    }
    let settings = serde_json::to_string(&(options.listen, options.domain, options.resolv_conf))?;
    let supervisor = Supervisor { kind: &KIND, directory: data_dir.join(DIRECTORY), settings };
    let first = match supervisor.start().await {
        // Tolerate a full disk, because only a running agent can free space. Other errors, such as a port
        // conflict, are fatal.
        Err(why) if !is_full(data_dir) => return Err(why),
        first => first,
    };
    Ok(Box::pin(async move {
        shutdown.run_until_cancelled(supervisor.run(first, |_, server| feed.run(server))).await;
        Ok(())
    }))
}

/// Whether the file system containing `directory` is out of space or inodes. Some file systems do not report
/// inode counts.
fn is_full(directory: &Path) -> bool {
    rustix::fs::statvfs(directory).is_ok_and(|disk| {
        disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN
            || (disk.f_files > 0 && disk.f_favail == 0)
    })
}

/// Serves DNS in-process, for binaries that cannot be re-executed as the DNS subprocess.
async fn serve_here(
    server: Server,
    sockets: Vec<Sockets>,
    feed: Feed,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let (ours, theirs) = UnixStream::pair()?;
    let serving = async {
        _ = timeout(FIRST_FEED_WAIT, server.wait_complete()).await;
        server.serve(&sockets, shutdown.clone()).await
    };
    let fed = async { tokio::try_join!(feed.run(ours), server.follow(theirs), serving).map(drop) };
    shutdown.run_until_cancelled(fed).await.unwrap_or(Ok(()))
}

/// Kills the DNS processes of a stopped agent. Succeeds if there are none.
pub(crate) async fn remove(data_dir: &Path) -> io::Result<()> {
    let directory = data_dir.join(DIRECTORY);
    side_process::kill(&KIND, &directory).await?;
    if directory.exists() { fs::remove_dir_all(directory) } else { Ok(()) }
}

/// The state of the unprivileged DNS process.
pub(crate) struct Child {
    options: dns::Options,
    process: side_process::Child,
    sockets: Vec<Sockets>,
    has_predecessor: bool,
}

impl Child {
    /// Acquires the sockets and drops privileges, given the second argument. Call this before starting any
    /// thread.
    pub(crate) fn enter(settings: &[u8]) -> io::Result<Self> {
        let (listen, domain, resolv_conf) = api::json::from_slice(settings)?;
        let options = dns::Options { listen, domain, resolv_conf };
        let (process, (has_predecessor, sockets)) = side_process::Child::enter(&KIND, |inherited| {
            Ok((!inherited.udp.is_empty(), open_sockets(&options.listen, inherited)?))
        })?;
        Ok(Self { options, process, sockets, has_predecessor })
    }

    /// Serves queries until shutdown, or until no agent can find this process.
    pub(crate) async fn run(self, shutdown: CancellationToken) -> io::Result<()> {
        let server = Server::new(self.options).map_err(io::Error::other)?;
        let follow = async |peer: UnixStream| -> io::Result<()> {
            if !is_dns_process(&peer) {
                return server.follow(peer).await;
            }
            hand_over(peer, &self.sockets).await?;
            shutdown.cancel();
            Ok(())
        };
        // Keep following while draining, so that a successor can still take over the sockets.
        let following = async {
            self.process.run(server.wait_complete(), follow).await?;
            shutdown.cancel();
            std::future::pending().await
        };
        let serving = async {
            // A predecessor serves the queries for as long as this process has no records.
            let wait = if self.has_predecessor { Duration::MAX } else { FIRST_FEED_WAIT };
            shutdown.run_until_cancelled(timeout(wait, server.wait_complete())).await;
            if shutdown.is_cancelled() { Ok(()) } else { server.serve(&self.sockets, shutdown.clone()).await }
        };
        tokio::select! {
            served = serving => served,
            failed = following => failed,
        }
    }
}

/// Whether the peer is a DNS process instead of an agent. Only that of version 0.1.0 connects.
fn is_dns_process(peer: &UnixStream) -> bool {
    let pid = peer.peer_cred().ok().and_then(|credentials| credentials.pid());
    let name = pid.and_then(|pid| fs::read(format!("/proc/{pid}/comm")).ok());
    name.is_some_and(|name| name.trim_ascii_end() == KIND.name.to_bytes())
}

/// Sends pairs of UDP and TCP sockets to a successor of version 0.1.0, and waits until it has synced. It
/// would otherwise kill this process, so a rollback during an API outage would lose all records.
async fn hand_over(mut successor: UnixStream, sockets: &[Sockets]) -> io::Result<()> {
    let mut copies = Vec::new();
    for Sockets { udp, tcp } in sockets {
        copies.extend([OwnedFd::from(udp.try_clone()?), OwnedFd::from(tcp.try_clone()?)]);
    }
    side_process::send_sockets(&successor, copies)?;
    successor.read_u8().await.map(drop)
}

/// Returns the sockets of each address, and binds those that are not inherited.
fn open_sockets(addresses: &[SocketAddr], inherited: side_process::Sockets) -> io::Result<Vec<Sockets>> {
    let open = |&address: &SocketAddr| {
        let udp = inherited.udp.iter().find(|one| one.local_addr().is_ok_and(|has| has == address));
        let tcp = inherited.tcp.iter().find(|one| one.local_addr().is_ok_and(|has| has == address));
        let sockets = match udp.zip(tcp) {
            Some((udp, tcp)) => Sockets { udp: udp.try_clone()?, tcp: tcp.try_clone()? },
            None => bind(address)?,
        };
        network::dns_redirect::accept_queries(&sockets.udp)?;
        Ok(sockets)
    };
    addresses.iter().map(open).collect()
}

fn bind(address: SocketAddr) -> io::Result<Sockets> {
    Sockets::bind(address)
        .map_err(|why| io::Error::new(why.kind(), format!("cannot listen on {address} for DNS: {why}")))
}

#[cfg(test)]
mod tests {
    use std::{io::IoSliceMut, mem::MaybeUninit};

    use futures::FutureExt as _;
    use rustix::net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketType, recvmsg, sockopt::socket_type,
    };
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn a_successor_of_the_first_release_receives_the_sockets_and_ends_the_handover() {
        let sockets = [Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap()];
        let (ours, mut successor) = UnixStream::pair().unwrap();
        assert!(!is_dns_process(&ours));
        let mut handover = Box::pin(hand_over(ours, &sockets));
        assert!(handover.as_mut().now_or_never().is_none(), "the successor has not synced");

        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&successor, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC).unwrap();
        let Some(RecvAncillaryMessage::ScmRights(files)) = control.drain().next() else {
            panic!("no sockets were sent")
        };
        let types: Vec<SocketType> = files.map(|file| socket_type(file).unwrap()).collect();
        assert_eq!(types, [SocketType::DGRAM, SocketType::STREAM]);

        successor.write_u8(0).await.unwrap();
        handover.await.unwrap();
    }
}
