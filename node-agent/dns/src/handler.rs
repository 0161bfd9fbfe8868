//! Resolves a query from the cluster zone, through the client's search path, or by forwarding.

use std::{net::IpAddr, sync::Arc, time::Instant};

use hickory_server::proto::{
    op::{Header, Message, MessageType, OpCode, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::CNAME},
    serialize::binary::BinDecodable,
};
use tokio::sync::watch;
use tracing::debug;

use crate::{
    autopath, cluster_set,
    config::Config,
    forward::{Forwarder, Host},
    limits::{ALIASES_MAX, TTL_S, UDP_BYTES_MAX},
    metrics::Metrics,
    reply::{self, Reply},
    table::Table,
    zone::{Answer, Zone, addresses},
};

/// State that is rebuilt when the configuration changes.
pub struct Configured {
    pub config: Config,
    pub host: Host,
    pub forwarder: Forwarder,
}

/// The protocol over which a query arrived.
#[derive(Clone, Copy)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The origin of a query.
#[derive(Clone, Copy)]
pub struct Client {
    pub ip: IpAddr,
    pub transport: Transport,
}

/// Handles DNS queries.
pub struct Handler {
    pub zone: Zone,
    pub table: watch::Sender<Table>,
    pub configured: watch::Sender<Arc<Configured>>,
    pub metrics: Metrics,
}

impl Handler {
    /// Returns the encoded response, or `None` if the message is not a query.
    pub async fn answer(&self, client: IpAddr, message: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let Header { metadata: header, counts } = Header::from_bytes(message).ok()?;
        if header.message_type != MessageType::Query {
            return None;
        }
        // Records are much larger once decoded, so accept only as many as a query can need.
        let is_small =
            counts.queries == 1 && counts.answers.max(counts.authorities).max(counts.additionals) <= 2;
        let request = is_small.then(|| Message::from_vec(message).ok()).flatten();
        let mut request = request.unwrap_or_else(Message::query);
        request.metadata = header;
        // Do not retain EDNS options and records while the query is in flight.
        let (version, udp_bytes_max) = (request.version(), request.max_payload().min(UDP_BYTES_MAX));
        request.edns = reply::edns(&request);
        drop(request.take_all_sections());
        let (protocol, bytes_max) = match transport {
            Transport::Udp => ("udp", udp_bytes_max),
            Transport::Tcp => ("tcp", u16::MAX),
        };
        let reply = match &request.queries[..] {
            _ if header.op_code != OpCode::Query => Reply::empty(ResponseCode::NotImp),
            _ if version > 0 => Reply::empty(ResponseCode::BADVERS),
            [query] if matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR) => {
                Reply::empty(ResponseCode::Refused)
            }
            [query] => {
                let (begin, kind) = (Instant::now(), query.query_type());
                let name = query.name().to_lowercase();
                let mut reply = self.reply(Client { ip: client, transport }, &name, kind, &request).await;
                reply.shuffle();
                self.metrics.record_request(kind, protocol, client);
                self.metrics.record_response(reply.code, reply.authoritative, begin.elapsed());
                debug!(%client, name = %query.name(), %kind, code = %reply.code, "answered");
                reply
            }
            _ => Reply::empty(ResponseCode::FormErr),
        };
        let encode = |reply: Reply| reply.encode(&request, bytes_max);
        let answer = encode(reply).or_else(|| encode(Reply::empty(ResponseCode::ServFail)))?;
        self.metrics.record_sizes(protocol, message.len(), answer.len());
        Some(answer)
    }

    async fn reply(&self, client: Client, name: &Name, kind: RecordType, request: &Message) -> Reply {
        let configured = Arc::clone(&self.configured.borrow());
        let reply = self.resolve(&configured.forwarder, client, name, kind, request).await;
        if !configured.config.autopath || reply.code != ResponseCode::NXDomain {
            return reply;
        }
        let next_names = self.table.borrow().namespace_of(client.ip).and_then(|namespace| {
            autopath::next_names(name, namespace, &self.zone.domain, &configured.host.search)
        });
        for next in next_names.unwrap_or_default() {
            let mut found = self.resolve(&configured.forwarder, client, &next, kind, request).await;
            match found.code {
                ResponseCode::NXDomain => {}
                ResponseCode::NoError => {
                    self.metrics.autopath.inc();
                    // The added record is not signed.
                    found.upstream.iter_mut().for_each(|header| header.authentic_data = false);
                    found
                        .answers
                        .insert(0, Record::from_rdata(name.clone(), TTL_S, RData::CNAME(CNAME(next))));
                    return found;
                }
                // On any other result, stop resolving the search path for the client. It then tries the
                // remaining names and handles the failure itself.
                _ => break,
            }
        }
        reply
    }

    async fn resolve(
        &self,
        forwarder: &Forwarder,
        client: Client,
        name: &Name,
        kind: RecordType,
        request: &Message,
    ) -> Reply {
        let is_imported = self.is_imported(forwarder, name);
        // Respond with SERVFAIL until the initial snapshot arrives. Clients retry after SERVFAIL, whereas
        // they would cache NXDOMAIN.
        if !self.table.borrow().is_complete
            && (is_imported || self.zone.domain.zone_of(name) || name.parse_arpa_name().is_ok())
        {
            return Reply::empty(ResponseCode::ServFail);
        }
        let zone = if is_imported { &*cluster_set::ZONE } else { &self.zone };
        match self.look_up(forwarder, name, kind) {
            Some(answer) => self.reply_from_zone(forwarder, client, zone, answer, kind, request).await,
            None => forwarder.lookup(client, name, request).await,
        }
    }

    /// Whether this server resolves the name in `clusterset.local`. A stub domain can delegate that zone to
    /// another implementation.
    fn is_imported(&self, forwarder: &Forwarder, name: &Name) -> bool {
        let set = &cluster_set::ZONE.domain;
        set.zone_of(name) && !self.zone.domain.zone_of(name) && !forwarder.has_stub_domain(set, name)
    }

    fn look_up(&self, forwarder: &Forwarder, name: &Name, kind: RecordType) -> Option<Answer> {
        if self.is_imported(forwarder, name) {
            return Some(cluster_set::answer(&self.table.borrow(), name, kind));
        }
        if forwarder.has_stub_domain_below(&self.zone.domain, name) {
            return None;
        }
        let table = self.table.borrow();
        self.zone.answer(&*table, name, kind).or_else(|| {
            let ips = table.node(name.to_ascii().trim_end_matches('.'))?;
            (kind.is_ip_addr() && !forwarder.has_stub_domain(name, name))
                .then(|| addresses(name, kind, ips.iter().copied()))
        })
    }

    async fn reply_from_zone(
        &self,
        forwarder: &Forwarder,
        client: Client,
        zone: &Zone,
        answer: Answer,
        kind: RecordType,
        request: &Message,
    ) -> Reply {
        let (mut answers, mut alias) = (answer.answers, answer.resolve);
        let mut is_dead_end = alias.is_some();
        while let Some(target) = alias.take()
            && answers.len() <= ALIASES_MAX
            && answers.iter().all(|record| record.name != target)
        {
            answers.extend(match self.look_up(forwarder, &target, kind) {
                Some(inside) => {
                    alias = inside.resolve;
                    inside.answers
                }
                None => {
                    // The CNAMEs alone are a valid answer; the client may resolve the target itself.
                    is_dead_end = false;
                    forwarder.lookup(client, &target, request).await.answers
                }
            });
        }
        if is_dead_end && answers.iter().all(|record| record.record_type() != kind) {
            answers.clear();
        }
        let code = if answer.exists { ResponseCode::NoError } else { ResponseCode::NXDomain };
        let authorities = if answers.is_empty() { vec![zone.soa()] } else { Vec::new() };
        Reply {
            code,
            authoritative: true,
            upstream: None,
            answers,
            authorities,
            additionals: answer.additionals,
        }
    }
}
