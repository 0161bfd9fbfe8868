//! In-memory TCP. Each pair of hosts has one ordered link per direction. A cut link holds its packets and
//! delivers them once it is repaired, as retransmission would. A host responds to packets for an unknown
//! connection with a reset.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::HostId;
use super::ambient::measured;
use super::limits::{LATENCY_MS, RETRANSMISSION_MS};

thread_local! {
    /// The current network and running host.
    static CURRENT: RefCell<Option<(Network, HostId)>> = const { RefCell::new(None) };
}

/// All links and connections. Cheap to clone.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

/// The faults of a link. They are additive, so that they can overlap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Impairment {
    /// Number of active partitions that affect this link. The link delivers nothing while this is nonzero.
    pub cuts: u32,
    /// Additional latency in milliseconds.
    pub delay_ms: u64,
    /// Percentage of packets that must be retransmitted.
    pub loss_percent: u32,
}

struct State {
    now_ms: u64,
    chance: StdRng,
    hosts: Vec<Interface>,
    /// Sockets by ID. The IDs of a connection's two ends differ in the lowest bit.
    sockets: BTreeMap<u64, Socket>,
    connections: u64,
    digest: u64,
    packets: u64,
}

struct Interface {
    address: IpAddr,
    /// Inbound links by source host.
    links: BTreeMap<HostId, Link>,
    /// No packet arrives before this time.
    due_ms: u64,
    ports: BTreeMap<u16, Backlog>,
}

#[derive(Default)]
struct Link {
    impairment: Impairment,
    packets: VecDeque<Packet>,
}

struct Packet {
    due_ms: u64,
    socket: u64,
    content: Content,
}

enum Content {
    Connect { port: u16 },
    Accept,
    Data(Vec<u8>),
    Close,
    Reset,
}

#[derive(Default)]
struct Backlog {
    sockets: VecDeque<(u64, HostId)>,
    waker: Option<Waker>,
}

#[derive(Default)]
struct Socket {
    received: VecDeque<u8>,
    is_accepted: bool,
    is_closed: bool,
    is_reset: bool,
    waker: Option<Waker>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            now_ms: 0,
            chance: StdRng::seed_from_u64(seed),
            hosts: Vec::new(),
            sockets: BTreeMap::new(),
            connections: 0,
            digest: 0,
            packets: 0,
        })))
    }

    /// Reseeds the random source for latency and packet loss.
    pub fn reseed(&self, seed: u64) {
        self.0.lock().chance = StdRng::seed_from_u64(seed);
    }

    /// Returns a hash of the send time and socket of every packet, and the packet count.
    pub fn digest(&self) -> (u64, u64) {
        self.with(|state| (state.digest, state.packets))
    }

    /// Modifies the impairment of the link from `from` to `to`.
    pub fn impair(&self, from: HostId, to: HostId, change: impl FnOnce(&mut Impairment)) {
        self.with(|state| {
            change(&mut state.link(from, to).impairment);
            state.hosts[to.0].due_ms = 0;
        });
    }

    /// Replaces a host's in-flight packets with connection resets.
    pub fn discard_from(&self, from: HostId) {
        self.with(|state| {
            let links = state.hosts.iter_mut().filter_map(|to| to.links.get_mut(&from));
            links.flat_map(|link| &mut link.packets).for_each(|packet| packet.content = Content::Reset);
        });
    }

    pub(crate) fn add(&self, address: IpAddr) {
        let interface =
            Interface { address, links: BTreeMap::new(), due_ms: u64::MAX, ports: BTreeMap::new() };
        self.with(|state| state.hosts.push(interface));
    }

    /// Sets the time, and records in `has_input` which hosts have packets due.
    pub(crate) fn advance(&self, now_ms: u64, has_input: &mut Vec<bool>) {
        let mut state = self.0.lock();
        state.now_ms = now_ms;
        has_input.clear();
        has_input.extend(state.hosts.iter().map(|host| host.due_ms <= now_ms));
    }

    /// Delivers a host's due packets to its sockets.
    pub(crate) fn deliver(&self, to: HostId) {
        self.with(|state| {
            while let Some((from, packet)) = state.next_arrival(to) {
                state.receive(from, to, packet);
            }
        });
    }

    /// Runs `work` with `host` as the current host.
    pub(crate) fn enter<T>(&self, host: HostId, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(Some((self.clone(), host)));
        let result = work();
        CURRENT.set(before);
        result
    }

    /// Runs `work` on the locked state, without charging its allocations to any host.
    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        measured(|| work(&mut self.0.lock())).0
    }
}

impl State {
    fn link(&mut self, from: HostId, to: HostId) -> &mut Link {
        self.hosts[to.0].links.entry(from).or_default()
    }

    fn host_at(&self, address: IpAddr) -> Option<HostId> {
        self.hosts.iter().position(|host| host.address == address).map(HostId)
    }

    fn send(&mut self, from: HostId, to: HostId, socket: u64, content: Content) {
        let impairment = self.link(from, to).impairment;
        let mut due_ms = self.now_ms + self.chance.random_range(LATENCY_MS) + impairment.delay_ms;
        if self.chance.random_range(0..100) < impairment.loss_percent {
            due_ms += RETRANSMISSION_MS;
        }
        self.link(from, to).packets.push_back(Packet { due_ms, socket, content });
        self.hosts[to.0].due_ms = self.hosts[to.0].due_ms.min(due_ms);
        self.digest =
            (self.digest ^ self.now_ms ^ (socket << 32)).wrapping_mul(0x0100_0000_01b3).rotate_left(7);
        self.packets += 1;
    }

    fn next_arrival(&mut self, to: HostId) -> Option<(HostId, Packet)> {
        let host = &mut self.hosts[to.0];
        if host.due_ms > self.now_ms {
            return None;
        }
        let open = host.links.iter_mut().filter(|(_, link)| link.impairment.cuts == 0);
        let waiting = open.filter_map(|(from, link)| Some((link.packets.front()?.due_ms, *from, link)));
        match waiting.min_by_key(|(due_ms, ..)| *due_ms) {
            Some((due_ms, from, link)) if due_ms <= self.now_ms => Some((from, link.packets.pop_front()?)),
            later => {
                host.due_ms = later.map_or(u64::MAX, |(due_ms, ..)| due_ms);
                None
            }
        }
    }

    fn receive(&mut self, from: HostId, to: HostId, Packet { socket: id, content, .. }: Packet) {
        if let Content::Connect { port } = content
            && let Some(backlog) = self.hosts[to.0].ports.get_mut(&port)
        {
            backlog.sockets.push_back((id, from));
            backlog.waker.take().into_iter().for_each(Waker::wake);
            self.sockets.insert(id, Socket::default());
            return self.send(to, from, id ^ 1, Content::Accept);
        }
        let Some(socket) = self.sockets.get_mut(&id) else {
            if !matches!(content, Content::Close | Content::Reset) {
                self.send(to, from, id ^ 1, Content::Reset);
            }
            return;
        };
        match content {
            Content::Accept => socket.is_accepted = true,
            Content::Data(bytes) => socket.received.extend(bytes),
            Content::Close => socket.is_closed = true,
            Content::Connect { .. } | Content::Reset => socket.is_reset = true,
        }
        socket.waker.take().into_iter().for_each(Waker::wake);
    }

    fn socket(&mut self, id: u64) -> &mut Socket {
        self.sockets.get_mut(&id).expect("a socket lives as long as its stream")
    }
}

fn current() -> (Network, HostId) {
    CURRENT.with_borrow(Clone::clone).expect("the simulated network is used on a simulated host")
}

/// Whether a datagram from the running host reaches `address` and the reply returns.
pub fn round_trip(address: IpAddr) -> bool {
    let (network, host) = current();
    network.with(|state| {
        let Some(peer) = state.host_at(address) else { return false };
        [(host, peer), (peer, host)].into_iter().all(|(from, to)| {
            let impairment = state.link(from, to).impairment;
            impairment.cuts == 0 && state.chance.random_range(0..100) >= impairment.loss_percent
        })
    })
}

/// A listening socket on the running host.
pub struct Listener {
    network: Network,
    host: HostId,
    port: u16,
}

impl Listener {
    /// Listens on `port` of the running host.
    pub fn bind(port: u16) -> Self {
        let (network, host) = current();
        network.with(|state| drop(state.hosts[host.0].ports.insert(port, Backlog::default())));
        Self { network, host, port }
    }

    /// Accepts the next connection and returns it with its source address. Cancel-safe.
    pub async fn accept(&self) -> (Stream, IpAddr) {
        let next = poll_fn(|context| {
            self.network.with(|state| {
                let backlog = state.hosts[self.host.0].ports.entry(self.port).or_default();
                backlog.waker = Some(context.waker().clone());
                let Some((id, peer)) = backlog.sockets.pop_front() else { return Poll::Pending };
                Poll::Ready((id, peer, state.hosts[peer.0].address))
            })
        });
        let (id, peer, address) = next.await;
        (Stream { network: self.network.clone(), id, host: self.host, peer }, address)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.network.with(|state| {
            let backlog = state.hosts[self.host.0].ports.remove(&self.port).unwrap_or_default();
            for (id, peer) in backlog.sockets {
                state.sockets.remove(&id);
                state.send(self.host, peer, id ^ 1, Content::Reset);
            }
        });
    }
}

/// One end of a connection. Writes never block: HTTP/2 flow control bounds the data in flight.
pub struct Stream {
    network: Network,
    id: u64,
    host: HostId,
    peer: HostId,
}

impl Stream {
    /// Connects from the current host. Waits while the link is partitioned.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        let (network, host) = current();
        let opened = network.with(|state| {
            let (peer, id) = (state.host_at(address.ip())?, state.connections * 2);
            state.connections += 1;
            state.sockets.insert(id, Socket::default());
            state.send(host, peer, id ^ 1, Content::Connect { port: address.port() });
            Some((peer, id))
        });
        let (peer, id) = opened.ok_or(io::ErrorKind::HostUnreachable)?;
        let stream = Self { network, id, host, peer };
        let established = |context: &mut Context<'_>| {
            stream.network.with(|state| match state.socket(id) {
                Socket { is_accepted: true, .. } => Poll::Ready(Ok(())),
                Socket { is_reset: true, .. } => Poll::Ready(Err(io::ErrorKind::ConnectionRefused)),
                socket => {
                    socket.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            })
        };
        poll_fn(established).await?;
        Ok(stream)
    }

    fn send(&self, content: impl FnOnce() -> Content) -> io::Result<()> {
        self.network.with(|state| {
            if state.socket(self.id).is_reset {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            state.send(self.host, self.peer, self.id ^ 1, content());
            Ok(())
        })
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.network.with(|state| {
            let socket = state.socket(self.id);
            let count = socket.received.len().min(into.remaining());
            if count > 0 {
                into.put_slice(&socket.received.make_contiguous()[..count]);
                socket.received.drain(..count);
            } else if socket.is_reset {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            } else if !socket.is_closed {
                socket.waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(self.send(|| Content::Data(bytes.to_vec())).map(|()| bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.send(|| Content::Close))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        _ = self.send(|| Content::Close);
        self.network.with(|state| drop(state.sockets.remove(&self.id)));
    }
}
