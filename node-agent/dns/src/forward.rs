//! Forwarding to upstream name servers.
//!
//! Queries for external names go to the servers of the matching stub domain, or else to the upstream servers.
//! Their responses are relayed with all flags and records.

use std::{
    fs::File,
    io::Read,
    net::{SocketAddr, SocketAddrV6},
    path::Path,
};

use fair_share::{Budget, Tenant};
use hickory_server::proto::{
    op::{Message, MessageType, OpCode, ResponseCode},
    rr::Name,
};

use crate::{
    cache::Cache,
    config::Config,
    handler::Client,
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
        Some(Self::parse(&String::from_utf8_lossy(&text))).filter(|host| !host.servers.is_empty())
    }

    /// Skips unknown and invalid entries, as libc does, so that they cannot break all external lookups.
    fn parse(text: &str) -> Self {
        let mut host = Self::default();
        for line in text.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => host.servers.extend(words.next().and_then(name_server)),
                Some("search") => {
                    let domains = words.filter(|word| *word != ".");
                    host.search = domains.filter_map(|word| Name::from_str_relaxed(word).ok()).collect();
                }
                _ => {}
            }
        }
        host
    }
}

/// Parses the address of a name server. A link-local one names its interface, as in `fe80::1%eth0`.
fn name_server(text: &str) -> Option<SocketAddr> {
    let Some((ip, zone)) = text.split_once('%') else { return Some(SocketAddr::new(text.parse().ok()?, 53)) };
    let by_name =
        || std::fs::read_to_string(format!("/sys/class/net/{zone}/ifindex")).ok()?.trim().parse().ok();
    let index: u32 = zone.parse().ok().or_else(by_name)?;
    Some(SocketAddrV6::new(ip.parse().ok()?, 53, 0, index).into())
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

    /// Whether `name` belongs to a stub domain that is a proper subdomain of `zone`.
    pub fn has_stub_domain_below(&self, zone: &Name, name: &Name) -> bool {
        self.domains.iter().any(|(domain, _)| zone.zone_of(domain) && domain != zone && domain.zone_of(name))
    }

    /// Queries the servers responsible for `name`, with the type, class and flags of `request`.
    pub async fn lookup(&self, client: Client, name: &Name, request: &Message) -> Reply {
        self.relay(client, name, request).await.unwrap_or_else(|| Reply::empty(ResponseCode::ServFail))
    }

    async fn relay(&self, client: Client, name: &Name, request: &Message) -> Option<Reply> {
        let (domain, upstream) = self.domains.iter().find(|(domain, _)| domain.zone_of(name))?;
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
        // A client has a share for each domain, so that unresponsive servers fail only their own names.
        let tenant = Tenant::Named(format!("{} {domain}", client.ip).into());
        let Some(_permit) = self.in_flight.try_acquire(&tenant) else {
            return Some(Reply::empty(ResponseCode::Refused));
        };
        self.cache
            .fetch(&key, Box::pin(upstream.exchange(&query, client.transport)))
            .await
            .map(Reply::relayed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_is_parsed_leniently() {
        let host = Host::parse(
            "options new-option\nnameserver invalid\nnameserver 192.0.2.1 192.0.2.2 # first\n\
             nameserver fe80::1%2\nsearch old\nsearch lan .\nunknown\n",
        );
        let servers: Vec<_> = host.servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["192.0.2.1:53", "[fe80::1%2]:53"]);
        assert_eq!(host.search, [Name::from_ascii("lan").unwrap()]);
    }
}
