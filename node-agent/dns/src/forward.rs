//! Forwarding to upstream name servers.
//!
//! Queries for external names go to the servers of the matching stub domain, or else to the upstream servers.
//! Their responses are relayed with all flags and records.

use std::{
    fs::File,
    io::Read,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use fair_share::{Budget, Tenant};
use hickory_server::{
    proto::{
        op::{Message, MessageType, OpCode, ResponseCode},
        rr::Name,
    },
    resolver::system_conf::parse_resolv_conf,
};

use crate::{
    cache::Cache,
    config::Config,
    limits::{FORWARDS_MAX, RESOLV_CONF_BYTES_MAX},
    reply::{self, Reply},
    upstream::Upstream,
};

/// The settings in the node's `resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The name servers.
    pub servers: Vec<SocketAddr>,
    /// The node's search domains, which are appended to every pod's search path.
    pub search: Vec<Name>,
}

impl Host {
    /// Reads the file. Returns `None` if it is missing or lists no server, which can happen while it is being
    /// rewritten.
    pub fn read(resolv_conf: &Path) -> Option<Self> {
        let mut text = Vec::new();
        File::open(resolv_conf).ok()?.take(RESOLV_CONF_BYTES_MAX).read_to_end(&mut text).ok()?;
        let (config, _) = parse_resolv_conf(String::from_utf8_lossy(&text).as_bytes()).ok()?;
        let servers: Vec<_> =
            config.name_servers().iter().map(|server| SocketAddr::new(server.ip, 53)).collect();
        (!servers.is_empty()).then(|| Self { servers, search: config.search().to_vec() })
    }
}

/// Forwards queries to other name servers.
pub struct Forwarder {
    /// Name servers by domain, longest first and the root last.
    domains: Vec<(Name, Upstream)>,
    cache: Cache,
    in_flight: Budget,
}

impl Forwarder {
    /// Creates a forwarder. To prevent loops, it never forwards to this server's own addresses, `own`.
    pub fn new(config: &Config, host: &Host, own: &[SocketAddr]) -> Self {
        let upstream = if config.upstream.is_empty() { &host.servers } else { &config.upstream };
        let root = (Name::root(), upstream.clone());
        let all = config.stub_domains.iter().chain([&root]);
        // Port 53 of a listen address is redirected to this server.
        let is_own = |to: &SocketAddr| {
            own.iter().any(|own| own.ip() == to.ip() && [own.port(), 53].contains(&to.port()))
        };
        let others = |servers: &[SocketAddr]| servers.iter().copied().filter(|to| !is_own(to)).collect();
        let mut domains: Vec<_> =
            all.map(|(domain, servers)| (domain.clone(), Upstream::new(others(servers)))).collect();
        domains.sort_by_key(|(domain, _)| std::cmp::Reverse(domain.num_labels()));
        Self { domains, cache: Cache::default(), in_flight: Budget::fair(FORWARDS_MAX) }
    }

    /// Whether `name` belongs to a stub domain within `zone`.
    pub fn has_stub_domain(&self, zone: &Name, name: &Name) -> bool {
        self.domains.iter().any(|(domain, _)| zone.zone_of(domain) && domain.zone_of(name))
    }

    /// Queries the servers responsible for `name`, with the type, class and flags of `request`.
    pub async fn lookup(&self, client: IpAddr, name: &Name, request: &Message) -> Reply {
        self.relay(client, name, request).await.unwrap_or_else(|| Reply::empty(ResponseCode::ServFail))
    }

    async fn relay(&self, client: IpAddr, name: &Name, request: &Message) -> Option<Reply> {
        let (_, upstream) = self.domains.iter().find(|(domain, _)| domain.zone_of(name))?;
        // Copy only these fields, so that a client cannot influence the response that others get.
        let mut query = Message::new(0, MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = request.recursion_desired;
        query.metadata.authentic_data = request.authentic_data;
        query.metadata.checking_disabled = request.checking_disabled;
        query.edns = reply::edns(request);
        query.queries.clone_from(&request.queries);
        query.queries.first_mut()?.set_name(name.clone());
        let key = query.to_vec().ok()?;
        if let Some(cached) = self.cache.get(&key) {
            return Some(Reply::relayed(cached));
        }
        let Some(_permit) = self.in_flight.try_acquire(&Tenant::Address(client)) else {
            return Some(Reply::empty(ResponseCode::Refused));
        };
        self.cache.fetch(&key, Box::pin(upstream.exchange(&query))).await.map(Reply::relayed)
    }
}
