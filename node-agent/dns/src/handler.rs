//! Finds the answer to one question: in the cluster's zone, along the client's search path, or at other servers.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use async_trait::async_trait;
use hickory_server::{
    net::runtime::Time,
    proto::{
        op::{Header, HeaderCounts, Metadata, OpCode, ResponseCode},
        rr::{Name, RData, Record, RecordType, rdata::CNAME},
    },
    server::{Request, RequestHandler, ResponseHandler, ResponseInfo},
    zone_handler::MessageResponseBuilder,
};
use tokio::sync::watch;
use tracing::debug;

use crate::{
    autopath::Autopath,
    forward::Forwarder,
    limits::TTL_S,
    metrics::Metrics,
    reply::Reply,
    source::Cached,
    zone::{Answer, Zone},
};

/// What is made anew when the configuration changes.
pub struct Configured {
    pub forwarder: Forwarder,
    pub autopath: Option<Autopath>,
}

/// Answers questions.
pub struct Handler {
    /// How often several addresses were answered.
    pub turn: AtomicUsize,
    pub zone: Zone,
    pub source: Arc<Cached>,
    pub configured: watch::Receiver<Arc<Configured>>,
    pub metrics: Metrics,
}

impl Handler {
    async fn reply(&self, client: IpAddr, name: &Name, kind: RecordType) -> Reply {
        let configured = Arc::clone(&self.configured.borrow());
        let reply = self.resolve(&configured.forwarder, name, kind).await;
        let autopath = configured.autopath.as_ref().filter(|_| reply.code == ResponseCode::NXDomain);
        for next in autopath.map(|autopath| autopath.next_names(client, name)).unwrap_or_default() {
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
                // The client goes on by itself, and decides what a failure means.
                _ => break,
            }
        }
        reply
    }

    async fn resolve(&self, forwarder: &Forwarder, name: &Name, kind: RecordType) -> Reply {
        match self.zone.answer(self.source.as_ref(), name, kind) {
            Some(answer) => self.inside(forwarder, answer, kind).await,
            None => forwarder.lookup(name, kind).await,
        }
    }

    async fn inside(&self, forwarder: &Forwarder, answer: Answer, kind: RecordType) -> Reply {
        let mut answers = answer.answers;
        if let Some(target) = answer.resolve {
            // Without more, the alias itself is a valid answer; the client may know how to go on.
            answers.extend(match self.zone.answer(self.source.as_ref(), &target, kind) {
                Some(inside) => inside.answers,
                None => forwarder.lookup(&target, kind).await.answers,
            });
        } else if kind.is_ip_addr() && answers.len() > 1 {
            // Many clients take the first.
            let first = self.turn.fetch_add(1, Ordering::Relaxed) % answers.len();
            answers.rotate_left(first);
        }
        let code = if answer.exists { ResponseCode::NoError } else { ResponseCode::NXDomain };
        let authorities = if answers.is_empty() { vec![self.zone.soa()] } else { Vec::new() };
        Reply { code, authoritative: true, answers, authorities, additionals: answer.additionals }
    }
}

#[async_trait]
impl RequestHandler for Handler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut handle: R,
    ) -> ResponseInfo {
        let reply = match request.request_info() {
            Ok(info) if info.metadata.op_code == OpCode::Query => {
                let (begin, kind) = (Instant::now(), info.query.query_type());
                let reply = self.reply(request.src().ip(), &Name::from(info.query.name()), kind).await;
                self.metrics.answered(kind, reply.code, reply.authoritative, begin.elapsed());
                reply
            }
            Ok(_) => Reply::empty(ResponseCode::NotImp),
            Err(_) => Reply::empty(ResponseCode::FormErr),
        };
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = reply.code;
        metadata.authoritative = reply.authoritative;
        metadata.recursion_available = true;
        let response = MessageResponseBuilder::from_message_request(request).build(
            metadata,
            &reply.answers,
            &reply.authorities,
            std::iter::empty(),
            &reply.additionals,
        );
        match handle.send_response(response).await {
            Ok(info) => info,
            Err(why) => {
                debug!(error = %why, "DNS answer was not delivered");
                let mut failed = Metadata::response_from_request(&request.metadata);
                failed.response_code = ResponseCode::ServFail;
                ResponseInfo::from(Header { metadata: failed, counts: HeaderCounts::default() })
            }
        }
    }
}
