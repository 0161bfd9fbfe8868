//! Tests of the limits, on an in-memory socket with paused time.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use fair_share::Tenant;
use futures::{FutureExt as _, StreamExt as _};
use rustix::{io::Errno, net::sockopt};
use tokio::{
    io::{AsyncReadExt as _, DuplexStream},
    net::{TcpListener, TcpStream},
    sync::{Mutex, mpsc, oneshot},
    time::{Instant, timeout},
};

use super::*;

const LONG: Duration = Duration::from_secs(60);

type Arrival = io::Result<(DuplexStream, SocketAddr)>;

struct Backlog(Mutex<mpsc::Receiver<Arrival>>);

impl Socket for Backlog {
    type Stream = DuplexStream;

    async fn try_accept(&self) -> Arrival {
        self.0.lock().await.recv().await.expect("the test holds the sender")
    }
}

fn backlog() -> (mpsc::Sender<Arrival>, Backlog) {
    let (sender, receiver) = mpsc::channel(100);
    (sender, Backlog(Mutex::new(receiver)))
}

fn connect(backlog: &mpsc::Sender<Arrival>) -> DuplexStream {
    let (client, server) = tokio::io::duplex(1);
    backlog.try_send(Ok((server, (address(1), 1).into()))).unwrap();
    client
}

async fn is_closed(client: &mut DuplexStream) -> bool {
    timeout(LONG, client.read_u8()).await.is_ok()
}

fn address(last: u8) -> IpAddr {
    [10, 0, 0, last].into()
}

fn pool(pending_max: usize, connections_max: usize) -> Pool {
    Pool::new(Limits { pending_max, reserves_files: true, ..Limits::evicting(connections_max) })
}

fn admit(pool: &Pool, client: u8) -> Permit {
    pool.admit(address(client)).now_or_never().flatten().expect("there is room")
}

fn is_evicted(permit: &Permit) -> bool {
    permit.evicted().now_or_never().is_some()
}

fn establish_for(permit: &Permit, tenant: &str) {
    permit.establish_for(|| Tenant::Named(tenant.into()));
}

#[test]
fn a_flooding_address_evicts_its_own_connections() {
    let pool = pool(4, 1000);
    let (quiet, node) = (admit(&pool, 1), admit(&pool, 2));
    establish_for(&node, "node");
    let flood: Vec<_> = (0..100).map(|_| admit(&pool, 2)).collect();
    assert!(!is_evicted(&quiet) && !is_evicted(&node));
    let open: Vec<_> = (0..100).filter(|n| !is_evicted(&flood[*n])).collect();
    assert_eq!(open, [97, 98, 99], "the oldest go first");
    // A new connection survives long enough to authenticate.
    let late = admit(&pool, 2);
    late.establish();
    let more: Vec<_> = (0..100).map(|_| admit(&pool, 2)).collect();
    assert!(!is_evicted(&late) && is_evicted(&more[0]));
}

#[test]
fn the_busiest_client_loses_a_connection_unless_it_is_recent() {
    for (clients, expected) in [([1, 1, 1, 1], 0), ([9, 1, 1, 1], 1), ([4, 3, 2, 1], 0), ([1, 2, 9, 9], 0)] {
        let pool = pool(4, 1000);
        let permits = clients.map(|client| admit(&pool, client));
        admit(&pool, 7);
        assert_eq!(permits.iter().position(is_evicted), Some(expected), "{clients:?}");
    }
}

#[test]
fn the_last_descriptors_are_reserved() {
    let pool = pool(100, 1000);
    let quiet = admit(&pool, 1);
    let flood: Vec<_> = (0..9).map(|_| admit(&pool, 2)).collect();
    assert!(!pool.refuses_descriptor(767, || Some(1024)) && !pool.refuses_descriptor(7679, || Some(8192)));
    assert!(!flood.iter().any(is_evicted));
    assert!(pool.refuses_descriptor(768, || Some(1024)));
    assert_eq!((flood.iter().filter(|permit| is_evicted(permit)).count(), is_evicted(&quiet)), (5, false));
    assert!(!Pool::new(Limits::evicting(1)).refuses_descriptor(1023, || Some(1024)));
}

#[test]
fn permits_are_released() {
    let pool = pool(2, 6);
    for client in 0..10 {
        let (anonymous, known) = (admit(&pool, client), admit(&pool, client));
        establish_for(&known, "ann");
        establish_for(&known, "bob");
        let others = [admit(&pool, client), admit(&pool, client)];
        // Authenticating after eviction has no effect.
        establish_for(&anonymous, "eve");
        assert!(is_evicted(&anonymous) && !is_evicted(&known) && !others.iter().any(is_evicted));
    }
}

#[test]
fn one_tenant_cannot_establish_all_connections() {
    let pool = pool(4, 8);
    let permits = ["a", "a", "a", "a", "b"].map(|tenant| {
        let permit = admit(&pool, 1);
        establish_for(&permit, tenant);
        permit
    });
    // Five new connections displace all pending ones. Each is dropped once it is evicted.
    let mut permits = permits.map(Some);
    let mut flood = Vec::new();
    for _ in 0..5 {
        flood.push(admit(&pool, 1));
        flood.retain(|permit| !is_evicted(permit));
        permits.iter_mut().for_each(|permit| drop(permit.take_if(|permit| is_evicted(permit))));
    }
    assert_eq!(permits.map(|permit| permit.is_some()), [true, true, false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_full_listener_evicts_pending_connections_and_then_waits_or_refuses() {
    for when_full in [WhenFull::Wait, WhenFull::Refuse] {
        let (clients, socket) = backlog();
        let mut listener = Listener::new(socket, Limits { when_full, ..Limits::evicting(2) });
        let _clients = [(); 3].map(|()| connect(&clients));
        let (first, silent) = (listener.next().await, listener.next().await);
        first.permit.establish();
        let (third, ()) = tokio::join!(listener.next(), async move {
            silent.permit.evicted().await;
            drop(silent);
        });
        third.permit.establish();
        let mut fourth = connect(&clients);
        assert!(timeout(LONG, listener.next()).await.is_err());
        assert!(!is_evicted(&first.permit) && !is_evicted(&third.permit));
        assert_eq!(is_closed(&mut fourth).await, when_full == WhenFull::Refuse);
        drop(third);
        assert_eq!(timeout(LONG, listener.next()).await.is_ok(), when_full == WhenFull::Wait);
    }
}

#[tokio::test(start_paused = true)]
async fn an_evicted_connection_that_stays_open_does_not_block_the_listener() {
    let pool = pool(2, 2);
    let (stuck, other) = (admit(&pool, 1), admit(&pool, 1));
    let (admitted, ()) = tokio::join!(pool.admit(address(2)), async move { other.evicted().await });
    assert!(admitted.is_some() && is_evicted(&stuck));
}

#[tokio::test(start_paused = true)]
async fn serving_closes_connections_on_eviction_and_at_the_end() {
    for (limits, evicts) in [(Limits::evicting(1), true), (Limits::queueing(1), false)] {
        let ((clients, socket), (stop, stopped)) = (backlog(), oneshot::channel::<()>());
        let serving = tokio::spawn(Listener::new(socket, limits).serve(stopped, |connection| async move {
            let _stream = connection.stream;
            std::future::pending::<()>().await;
        }));
        let (mut first, mut second) = (connect(&clients), connect(&clients));
        assert_eq!((is_closed(&mut first).await, is_closed(&mut second).await), (evicts, false));
        drop(stop);
        serving.await.unwrap();
        assert!(is_closed(&mut first).await && is_closed(&mut second).await);
    }
}

#[tokio::test(start_paused = true)]
async fn errors_are_retried_after_a_pause() {
    let ((clients, socket), started) = (backlog(), Instant::now());
    for _ in 0..3 {
        clients.try_send(Err(Errno::MFILE.into())).unwrap();
    }
    let _client = connect(&clients);
    std::pin::pin!(incoming_unlimited(socket)).next().await.unwrap().unwrap();
    assert!(started.elapsed() >= 3 * retry::FAILOVER.first());
}

#[tokio::test]
async fn the_kernel_probes_a_silent_client() {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _client = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
    let (stream, _) = accept_unlimited(&socket).await;
    assert!(stream.nodelay().unwrap() && sockopt::socket_keepalive(&stream).unwrap());
    assert_eq!(sockopt::tcp_keepidle(&stream).unwrap(), limits::TCP_KEEPALIVE_IDLE);
}
