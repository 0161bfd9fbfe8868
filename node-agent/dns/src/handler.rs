//! Resolves a query from the cluster zone, through the client's search path, or by forwarding.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use hickory_server::proto::{
    op::{Header, Message, MessageType, Metadata, OpCode, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::CNAME},
    serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder},
};
use tokio::sync::watch;
use tracing::debug;

use crate::{
    autopath, cluster_set,
    config::Config,
    forward::{Forwarder, Host},
    limits::TTL_S,
    metrics::Metrics,
    reply::Reply,
    table::Table,
    zone::{Answer, Zone, addresses},
};

/// State that is rebuilt when the configuration changes.
pub struct Configured {
    pub config: Config,
    pub host: Host,
    pub forwarder: Forwarder,
}

/// Handles DNS queries.
pub struct Handler {
    /// Round-robin counter for responses with multiple addresses.
    pub rotation: AtomicUsize,
    pub zone: Zone,
    pub table: watch::Sender<Table>,
    pub configured: watch::Sender<Arc<Configured>>,
    pub metrics: Metrics,
}

impl Handler {
    /// Returns the encoded response, truncated to `bytes_max`, or `None` if the message is not a query.
    pub async fn answer(&self, client: IpAddr, message: &[u8], bytes_max: u16) -> Option<Vec<u8>> {
        let query_header = Header::read(&mut BinDecoder::new(message)).ok()?.metadata;
        if query_header.message_type != MessageType::Query {
            return None;
        }
        // Infer the protocol from the size limit: only TCP allows the maximum message length.
        let protocol = if bytes_max == u16::MAX { "tcp" } else { "udp" };
        let mut response = Message::response(query_header.id, query_header.op_code);
        response.metadata = Metadata::response_from_request(&query_header);
        response.queries = Message::from_vec(message).map(|message| message.queries).unwrap_or_default();
        let reply = match &response.queries[..] {
            [query] if query_header.op_code == OpCode::Query => {
                let (begin, kind) = (Instant::now(), query.query_type());
                let reply = self.reply(client, &query.name().to_lowercase(), kind).await;
                self.metrics.record_request(kind, protocol, client);
                self.metrics.record_response(reply.code, reply.authoritative, begin.elapsed());
                debug!(%client, name = %query.name(), %kind, code = %reply.code, "answered");
                reply
            }
            [_] => Reply::empty(ResponseCode::NotImp),
            _ => Reply::empty(ResponseCode::FormErr),
        };
        response.metadata.response_code = reply.code;
        response.metadata.authoritative = reply.authoritative;
        response.metadata.recursion_available = true;
        (response.answers, response.authorities) = (reply.answers, reply.authorities);
        response.additionals = reply.additionals;
        let answer = encode(&response, bytes_max).or_else(|| {
            encode(
                &Message::error_msg(query_header.id, query_header.op_code, ResponseCode::ServFail),
                bytes_max,
            )
        })?;
        self.metrics.exchanged(protocol, message.len(), answer.len());
        Some(answer)
    }

    async fn reply(&self, client: IpAddr, name: &Name, kind: RecordType) -> Reply {
        let configured = Arc::clone(&self.configured.borrow());
        let reply = self.resolve(&configured.forwarder, name, kind).await;
        if !configured.config.autopath || reply.code != ResponseCode::NXDomain {
            return reply;
        }
        let next_names = self.table.borrow().namespace_of(client).and_then(|namespace| {
            autopath::next_names(name, namespace, &self.zone.domain, &configured.host.search)
        });
        for next in next_names.unwrap_or_default() {
            let mut found = self.resolve(&configured.forwarder, &next, kind).await;
            match found.code {
                ResponseCode::NXDomain => {}
                ResponseCode::NoError => {
                    self.metrics.autopath.inc();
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

    async fn resolve(&self, forwarder: &Forwarder, name: &Name, kind: RecordType) -> Reply {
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
            Some(answer) => self.inside(forwarder, zone, answer, kind).await,
            None => forwarder.lookup(name, kind).await,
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
        let table = self.table.borrow();
        self.zone.answer(&*table, name, kind).or_else(|| {
            let ips = table.node(name.to_ascii().trim_end_matches('.'))?;
            (kind.is_ip_addr() && !forwarder.has_stub_domain(name, name))
                .then(|| addresses(name, kind, ips.iter().copied()))
        })
    }

    async fn inside(&self, forwarder: &Forwarder, zone: &Zone, answer: Answer, kind: RecordType) -> Reply {
        let mut answers = answer.answers;
        if let Some(target) = answer.resolve {
            // The CNAME alone is a valid answer; the client may be able to resolve the target itself.
            answers.extend(match self.look_up(forwarder, &target, kind) {
                Some(inside) => inside.answers,
                None => forwarder.lookup(&target, kind).await.answers,
            });
        } else if kind.is_ip_addr() && answers.len() > 1 {
            // Rotate the addresses, because many clients use only the first.
            let first = self.rotation.fetch_add(1, Ordering::Relaxed) % answers.len();
            answers.rotate_left(first);
        }
        let code = if answer.exists { ResponseCode::NoError } else { ResponseCode::NXDomain };
        let authorities = if answers.is_empty() { vec![zone.soa()] } else { Vec::new() };
        Reply { code, authoritative: true, answers, authorities, additionals: answer.additionals }
    }
}

/// Encodes a message. Omits records beyond `bytes_max` and sets the truncation flag.
fn encode(message: &Message, bytes_max: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(bytes_max);
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}
