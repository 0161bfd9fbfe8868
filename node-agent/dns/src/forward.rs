//! Forwarding to upstream name servers.
//!
//! Queries for external names go to the servers of the matching stub domain, or else to the upstream servers.
//! Both positive and negative responses are cached.

use std::{
    fs::File,
    io::Read,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use hickory_server::{
    net::{DnsError, NetError, runtime::TokioRuntimeProvider},
    proto::{
        op::ResponseCode,
        rr::{Name, RecordType},
    },
    resolver::{
        Resolver, TokioResolver,
        config::{NameServerConfig, ResolverConfig},
        system_conf::parse_resolv_conf,
    },
};
use tokio::sync::Semaphore;

use crate::{
    config::Config,
    limits::{CACHE_ANSWERS_MAX, CACHE_TTL_MAX, FORWARDS_MAX, RESOLV_CONF_BYTES_MAX},
    reply::Reply,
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
    /// Resolvers by domain, longest first and the root last. Queries for a domain without a resolver fail
    /// immediately.
    domains: Vec<(Name, Option<TokioResolver>)>,
    in_flight: Semaphore,
}

impl Forwarder {
    /// Creates a forwarder. To prevent loops, it never forwards to this server's own addresses, `own`.
    pub fn new(config: &Config, host: &Host, own: &[SocketAddr]) -> Self {
        let upstream = if config.upstream.is_empty() { &host.servers } else { &config.upstream };
        let root = (Name::root(), upstream.clone());
        let all = config.stub_domains.iter().chain([&root]);
        let mut domains: Vec<_> =
            all.map(|(domain, servers)| (domain.clone(), resolver(servers, own))).collect();
        domains.sort_by_key(|(domain, _)| std::cmp::Reverse(domain.num_labels()));
        Self { domains, in_flight: Semaphore::new(FORWARDS_MAX) }
    }

    /// Whether `name` belongs to a stub domain within `zone`.
    pub fn has_stub_domain(&self, zone: &Name, name: &Name) -> bool {
        self.domains.iter().any(|(domain, _)| zone.zone_of(domain) && domain.zone_of(name))
    }

    /// Resolves a name through the servers responsible for it.
    pub async fn lookup(&self, name: &Name, kind: RecordType) -> Reply {
        let Some((_, Some(resolver))) = self.domains.iter().find(|(domain, _)| domain.zone_of(name)) else {
            return Reply::empty(ResponseCode::ServFail);
        };
        let Ok(_permit) = self.in_flight.try_acquire() else { return Reply::empty(ResponseCode::Refused) };
        match resolver.lookup(name.clone(), kind).await {
            Ok(found) => Reply { answers: found.answers().to_vec(), ..Reply::empty(ResponseCode::NoError) },
            Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                // The SOA tells the client how long to cache the negative response.
                let authorities = none.soa.map(|soa| soa.into_record_of_rdata()).into_iter().collect();
                Reply { authorities, ..Reply::empty(none.response_code) }
            }
            Err(_) => Reply::empty(ResponseCode::ServFail),
        }
    }
}

fn resolver(servers: &[SocketAddr], own: &[SocketAddr]) -> Option<TokioResolver> {
    let server = |ip: IpAddr, port: u16| {
        let mut server = NameServerConfig::udp_and_tcp(ip);
        server.connections.iter_mut().for_each(|connection| connection.port = port);
        server
    };
    let others = servers.iter().filter(|server| !own.contains(server));
    let servers: Vec<_> = others.map(|address| server(address.ip(), address.port())).collect();
    if servers.is_empty() {
        return None;
    }
    let config = ResolverConfig::from_parts(None, Vec::new(), servers);
    let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
    let options = builder.options_mut();
    options.cache_size = CACHE_ANSWERS_MAX;
    options.positive_max_ttl = Some(CACHE_TTL_MAX);
    options.negative_max_ttl = Some(CACHE_TTL_MAX);
    builder.build().ok()
}
