//! The virtual IP.
//!
//! A single API address for servers on multiple machines, held by the store leader.
//!
//! The store leader has a quorum, so during a network partition only the majority side serves the virtual IP.
//! Failover is as fast as a leader election. The other servers probe the address, and elect another leader
//! if a quorum of them cannot connect to it.

use std::net::{IpAddr, SocketAddr};

use client::{error::chain, timers};
use futures::future::join_all;
use network::announce;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use crate::{Error, Options};

/// Checks that a server with these options can serve on its virtual IP.
pub(crate) fn check(options: &Options) -> Result<(), Error> {
    let Some(address) = options.virtual_ip else { return Ok(()) };
    let listen = options.listen.ip();
    if !options.etcd_servers.is_empty() {
        return Err(Error::Options(
            "a virtual IP follows the store leader, so it cannot be used with etcdServers".to_owned(),
        ));
    }
    if !listen.is_unspecified() || address.is_ipv6() && listen.is_ipv4() {
        let all = if address.is_ipv4() { "0.0.0.0" } else { "[::]" };
        return Err(Error::Options(format!(
            "to serve at the virtual IP {address}, listen on {all}, not on {listen}"
        )));
    }
    announce::check(address)
        .map_err(|why| Error::Options(format!("the virtual IP cannot be used: {}", chain(&why))))
}

/// Holds the virtual IP while this server is the leader and is ready. Runs until `stop` is canceled.
pub(crate) async fn run(
    address: IpAddr,
    store: store::Handle,
    api: apiserver::Handle,
    stop: CancellationToken,
) {
    let mut leadership = store.leadership();
    // A previous process may have left the address assigned, so the first iteration removes it unless this
    // server should hold it.
    let (mut held, mut has_failed) = (None, false);
    while !stop.is_cancelled() {
        let leads = leadership.borrow_and_update().is_self;
        let is_ours = leads
            && tokio::time::timeout(timers::VIRTUAL_IP_READY_TIMEOUT, api.ready())
                .await
                .is_ok_and(|ready| ready.is_ok());
        let done = match (is_ours, held) {
            (true, _) => announce::add(address, timers::VIRTUAL_IP_LIFETIME)
                .await
                .and_then(|()| announce::announce(address)),
            (false, Some(false)) => Ok(()),
            (false, Some(true) | None) => announce::remove(address).await,
        };
        match &done {
            Ok(()) if is_ours != held.unwrap_or(false) => {
                info!(%address, is_ours, "the virtual IP has moved")
            }
            Err(why) if !has_failed => {
                error!(
                    error = chain(why),
                    "the virtual IP cannot move; the server needs CAP_NET_ADMIN and CAP_NET_RAW"
                );
            }
            Ok(()) | Err(_) => {}
        }
        has_failed = done.is_err();
        held = (!has_failed).then_some(is_ours);
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(timers::VIRTUAL_IP_RENEWAL) => {}
            Ok(()) = leadership.changed() => {}
        }
    }
    if let Err(why) = announce::remove(address).await {
        error!(error = chain(&why), "cannot remove the virtual IP; it remains until it expires");
    }
}

/// Tells the store whether the leader accepts connections at the virtual IP. The holder cannot detect a
/// firewall itself, because its own connections use the loopback interface. Never returns.
pub(crate) async fn probe(address: SocketAddr, store: store::Handle) {
    let (mut leadership, mut reachability) = (store.leadership(), Reachability::Unknown);
    loop {
        let until = tokio::time::Instant::now() + timers::VIRTUAL_IP_PROBE;
        let now = *leadership.borrow_and_update();
        let connect = tokio::time::timeout_at(until, TcpStream::connect(address));
        let is_reachable = now.is_self || matches!(connect.await, Ok(Ok(_)));
        reachability = reachability.step(is_reachable, now.leader.map(|leader| leader.0));
        let has_failed = match reachability {
            Reachability::Reachable => false,
            Reachability::Lost { .. } => true,
            Reachability::Unknown => {
                let status = store.raft().status();
                let (mut leader, mut followers) = (None, Vec::new());
                for (id, (member, is_voter)) in status.members {
                    if Some(id) == now.leader {
                        leader = Some(member.peer_url);
                    } else if is_voter && id != status.id {
                        followers.push(member.peer_url);
                    }
                }
                is_leader_blocked(leader, followers, address.port()).await
            }
        };
        store.raft().set_leader_unreachable(has_failed);
        if now.is_self {
            _ = leadership.changed().await;
        }
        tokio::time::sleep_until(until).await;
    }
}

/// Whether the API port is closed at the leader's own address, but open at another follower's. If servers
/// cannot reach each other's API port at all, an election would not help. The servers are given as peer URLs.
async fn is_leader_blocked(leader: Option<String>, followers: Vec<String>, port: u16) -> bool {
    let Some(leader) = leader else { return false };
    if is_open(leader, port).await {
        return false;
    }
    let probes = join_all(followers.into_iter().map(|url| is_open(url, port)));
    probes.await.contains(&true)
}

async fn is_open(peer_url: String, port: u16) -> bool {
    let url: http::Uri = peer_url.parse().unwrap_or_default();
    let Some(host) = url.host() else { return false };
    let connect = TcpStream::connect(format!("{host}:{port}"));
    matches!(tokio::time::timeout(timers::VIRTUAL_IP_PROBE, connect).await, Ok(Ok(_)))
}

/// Whether this server can connect to the virtual IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reachability {
    /// The address never worked, or a new leader did not restore it. The network may not let servers connect
    /// to it at all, so the servers' own addresses decide.
    Unknown,
    Reachable,
    /// The address stopped working under this leader.
    Lost {
        leader: u64,
    },
}

impl Reachability {
    fn step(self, is_reachable: bool, leader: Option<u64>) -> Self {
        match (self, leader) {
            _ if is_reachable => Self::Reachable,
            (Self::Reachable, Some(leader)) => Self::Lost { leader },
            (Self::Lost { leader: old }, Some(new)) if old != new => Self::Unknown,
            (Self::Unknown | Self::Reachable | Self::Lost { .. }, _) => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_api_port_counts_against_the_leader_only_if_a_follower_is_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (open, closed) = ("https://127.0.0.1:2380", "https://127.0.0.2:2380");
        for (leader, follower, expected) in
            [(closed, open, true), (closed, closed, false), (open, open, false)]
        {
            assert_eq!(is_leader_blocked(Some(leader.into()), vec![follower.into()], port).await, expected);
        }
    }

    #[test]
    fn an_unreachable_address_is_held_against_at_most_one_leader() {
        use Reachability::{Lost, Reachable, Unknown};
        let mut reachability = Unknown;
        for (is_reachable, leader, expected) in [
            (false, Some(1), Unknown),
            (true, Some(1), Reachable),
            (false, Some(1), Lost { leader: 1 }),
            (false, None, Lost { leader: 1 }),
            (false, Some(1), Lost { leader: 1 }),
            (false, Some(2), Unknown),
        ] {
            reachability = reachability.step(is_reachable, leader);
            assert_eq!(reachability, expected);
        }
    }

    #[test]
    fn a_server_must_listen_where_its_virtual_address_will_be() {
        let refusal = |listen: &str, address: &str| {
            let (listen, virtual_ip) = (listen.parse().unwrap(), address.parse().ok());
            check(&Options { listen, virtual_ip, ..Options::default() }).unwrap_err().to_string()
        };
        assert!(refusal("10.0.0.1:6443", "10.0.0.100").contains("listen on 0.0.0.0"));
        assert!(refusal("0.0.0.0:6443", "fd00::100").contains("listen on [::]"));
    }
}
