//! TCP proxies between members that apply each link's [`LinkConditions`].
//!
//! ```text
//! member 0 (its namespace) ──► bridge, port of member 1 ──► proxy ──► member 1 (its namespace)
//! ```
//!
//! Each member advertises its proxy's port on the bridge. The proxy identifies the sender by its source
//! address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::store_faults::limits::{PIECE_BYTES, PIECES_UNDER_WAY, PROXY_CONNECT};
use crate::store_faults::link_conditions::{Delivery, LinkConditions, LinkQueue};
use crate::store_faults::network::{Network, PEER_PORT};

/// The indexes of the sending and the receiving member.
type Link = (usize, usize);

/// Counts of the faults injected on all links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Delayed chunks.
    pub late: u64,
    /// Simulated packet losses.
    pub lost: u64,
    /// Reset connections.
    pub reset: u64,
}

/// The proxies of all members, stopped on drop.
pub struct Proxies {
    links: Arc<SharedLinks>,
    addresses: Vec<SocketAddr>,
    _stop: DropGuard,
}

/// State shared by the proxies.
struct SharedLinks {
    members: BTreeMap<IpAddr, usize>,
    state: Mutex<State>,
}

struct State {
    conditions: BTreeMap<Link, LinkConditions>,
    counts: Counts,
    rng: StdRng,
}

impl Proxies {
    /// Starts a proxy for each member.
    pub async fn start(network: &Network, members: usize) -> anyhow::Result<Self> {
        let places: Vec<Ipv4Addr> = (0..members).map(|at| network.address(Some(at))).collect();
        let state =
            State { conditions: BTreeMap::new(), counts: Counts::default(), rng: StdRng::seed_from_u64(1) };
        let members = places.iter().zip(0..).map(|(place, at)| (IpAddr::V4(*place), at)).collect();
        let links = Arc::new(SharedLinks { members, state: Mutex::new(state) });
        let stop = CancellationToken::new();
        let mut addresses = Vec::new();
        for (at, place) in places.into_iter().enumerate() {
            let listener = TcpListener::bind((network.address(None), 0)).await?;
            addresses.push(listener.local_addr()?);
            let served = serve(listener, (at, (place, PEER_PORT).into()), links.clone());
            let stop = stop.clone();
            tokio::spawn(async move { stop.run_until_cancelled(served).await });
        }
        Ok(Self { links, addresses, _stop: stop.drop_guard() })
    }

    /// Returns the address of a member's proxy.
    pub fn address(&self, at: usize) -> SocketAddr {
        self.addresses[at]
    }

    /// Sets the conditions in both directions on a member's links, or on all links if `member` is `None`.
    pub fn set(&self, member: Option<usize>, conditions: LinkConditions) {
        let mut state = self.links.state.lock();
        for from in 0..self.addresses.len() {
            for to in 0..self.addresses.len() {
                if member.is_none_or(|member| member == from || member == to) {
                    state.conditions.insert((from, to), conditions);
                }
            }
        }
    }

    /// Returns the counts so far.
    pub fn counts(&self) -> Counts {
        self.links.state.lock().counts
    }
}

impl SharedLinks {
    fn fate(&self, link: Link, course: &mut LinkQueue, bytes: usize) -> Delivery {
        let state = &mut *self.state.lock();
        let conditions = state.conditions.get(&link).copied().unwrap_or(LinkConditions::HEALTHY);
        let now = Instant::now();
        let fate = course.fate(conditions, now, bytes, &mut state.rng);
        match fate {
            Delivery::Arrives { at, lost } => {
                state.counts.late += u64::from(at > now);
                state.counts.lost += u64::from(lost);
            }
            Delivery::Reset => state.counts.reset += 1,
        }
        fate
    }
}

/// Accepts connections to a member. Dropping the future closes them.
async fn serve(listener: TcpListener, member: (usize, SocketAddr), links: Arc<SharedLinks>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((stream, source)) = accepted else { continue };
                // Only members connect over this bridge.
                let Some(from) = links.members.get(&source.ip()).copied() else { continue };
                connections.spawn(carry(stream, from, member, links.clone()));
            }
            Some(_ended) = connections.join_next() => {}
        }
    }
}

/// Proxies one connection until either side closes it or a reset is injected.
async fn carry(stream: TcpStream, from: usize, (to, address): (usize, SocketAddr), links: Arc<SharedLinks>) {
    let connecting = tokio::time::timeout(PROXY_CONNECT, TcpStream::connect(address));
    // If the member is down, close the client's connection.
    let Ok(Ok(onward)) = connecting.await else { return };
    for side in [&stream, &onward] {
        let _gone = side.set_nodelay(true);
        // With a zero linger time, closing the socket sends a reset.
        let _gone = set_socket_linger(side, Some(Duration::ZERO));
    }
    let (here, there) = (stream.into_split(), onward.into_split());
    // When either direction finishes, both sockets are closed.
    let _ended = tokio::select! {
        ended = pump(here.0, there.1, (from, to), &links) => ended,
        ended = pump(there.0, here.1, (to, from), &links) => ended,
    };
}

/// Copies bytes in one direction until EOF.
async fn pump(
    mut read: OwnedReadHalf,
    mut write: OwnedWriteHalf,
    link: Link,
    links: &SharedLinks,
) -> std::io::Result<()> {
    let (pieces, mut arriving) = mpsc::channel::<(Instant, Bytes)>(PIECES_UNDER_WAY);
    let leaving = async move {
        let mut course = LinkQueue::default();
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let count = read.read(&mut piece).await?;
            if count == 0 {
                return Ok(());
            }
            let Delivery::Arrives { at, .. } = links.fate(link, &mut course, count) else {
                return Err(std::io::ErrorKind::ConnectionReset.into());
            };
            if pieces.send((at, Bytes::copy_from_slice(&piece[..count]))).await.is_err() {
                return Ok(());
            }
        }
    };
    let arriving = async {
        while let Some((at, piece)) = arriving.recv().await {
            tokio::time::sleep_until(at.into()).await;
            write.write_all(&piece).await?;
        }
        write.shutdown().await
    };
    tokio::try_join!(leaving, arriving).map(drop)
}
