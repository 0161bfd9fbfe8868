//! One request: finds its rule, passes the guards, asks a pod, passes the answer on.

mod client;
mod exchange;
mod headers;
mod retry;
mod rewrite;
mod sender;
mod target;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use http::{Request, StatusCode, request::Parts};
use hyper::body::Incoming;
use routes::{
    Owner, cors, path,
    port::{Listener, Port},
    table::{RequestHead, Rule},
};
use tokio::{sync::Semaphore, time::Instant};

pub use self::{
    client::{Client, Session},
    sender::TrustedProxies,
};
use self::{exchange::Exchange, sender::Sender, target::Host};
use crate::{
    capacity::Capacity,
    guards::{Passwords, RateLimiter},
    limits,
    metrics::Counters,
    reply::{self, Reply, ReplyBody},
    upstream::{Destinations, Pool, Resolver},
};

/// The target of the lines of the access log. They have the level INFO where an Ingress or route asks for them, and
/// DEBUG otherwise.
const ACCESS_LOG: &str = "kontiki_ingress::access";

/// What all requests share.
pub struct Proxy {
    /// What was served.
    pub counters: Counters,
    /// Where connections may go.
    pub destinations: Destinations,
    /// Who is believed about the addresses of clients.
    pub trusted: TrustedProxies,
    /// Room for connections and requests.
    pub capacity: Capacity,
    pool: Pool,
    resolver: Resolver,
    limiter: RateLimiter,
    passwords: Passwords,
    /// Places for mirrored requests.
    mirrors: Arc<Semaphore>,
    /// Stands for requests that match no rule.
    nobody: Arc<Owner>,
}

impl Proxy {
    /// Without connections yet.
    pub fn new(trusted: TrustedProxies, memory_bytes: u64) -> Self {
        Self {
            counters: Counters::default(),
            destinations: Destinations::default(),
            resolver: Resolver::default(),
            trusted,
            capacity: Capacity::new(memory_bytes),
            pool: Pool::default(),
            limiter: RateLimiter::default(),
            passwords: Passwords::default(),
            mirrors: Arc::new(Semaphore::new(limits::MIRRORS_MAX)),
            nobody: Arc::default(),
        }
    }

    /// Forgets connections and clients that have not been seen for long.
    pub fn sweep(&self) {
        self.pool.sweep();
        self.resolver.sweep();
        self.limiter.sweep(Instant::now());
    }

    /// Answers a request as its port wants. Never fails: every failure is an answer.
    pub async fn answer(&self, port: &Port, client: &Arc<Client>, request: Request<Incoming>) -> Reply {
        let forwarded = self.trusted.behind(&client.peer, request.headers());
        let sender = forwarded.as_ref().unwrap_or(&client.peer);
        let Some(place) = self.capacity.admit_request(&client.permit, sender.address, &request) else {
            // Without a body, which a client of HTTP/2 could leave unread to keep the stream.
            return self
                .unmatched(StatusCode::SERVICE_UNAVAILABLE, Instant::now())
                .map(|_| ReplyBody::text(""));
        };
        let is_grpc = headers::is_grpc(request.headers());
        let mut reply = self.route(port, client, sender, request).await;
        reply.body_mut().place = Some(place);
        // Some clients of gRPC read any body as messages, and then report a broken one instead of the status.
        if is_grpc {
            reply.body_mut().drop_text();
        }
        reply
    }

    async fn route(
        &self,
        port: &Port,
        client: &Arc<Client>,
        sender: &Sender,
        request: Request<Incoming>,
    ) -> Reply {
        let began = Instant::now();
        let (mut head, body) = request.into_parts();
        let unmerged = path::unmerged(head.uri.path());
        let Some(host) = target::normalize(&mut head) else {
            return self.unmatched(StatusCode::BAD_REQUEST, began);
        };
        let upgrade = headers::upgrade_of(&head.headers);
        // Believing this harms nobody but the client that says it: it only spares a redirect.
        let claims_tls = head.headers.get("x-forwarded-proto").is_some_and(|by| by == "https");
        headers::forward(&mut head.headers, sender, &host.authority);
        let (listener, rule) = match find(port, client, &host, &head) {
            Ok(found) => found,
            Err(code) => return self.unmatched(code, began),
        };
        let target = rule.target(&head.headers, rand::random());
        let behaviour = target.and_then(|target| target.behaviour.as_deref()).unwrap_or(&rule.behaviour);
        if let Some(path) = unmerged.filter(|_| behaviour.rewrite.is_none() && behaviour.redirect.is_none()) {
            target::restore_slashes(&mut head, &path, &host, &listener.table, rule);
        }
        if behaviour.adds_request_id {
            headers::add_request_id(&mut head.headers);
        }
        let granted = behaviour.cors.as_ref().map(|cors| cors.grant(&head.method, &head.headers));
        let (method, uri) = (head.method.clone(), head.uri.clone());

        let exchange = Exchange {
            proxy: self,
            client,
            sender,
            host: &host,
            listener,
            rule,
            behaviour,
            target,
            began,
            upgrade,
            claims_tls,
        };
        let mut reply = exchange.run(head, body).await;
        if let Some(granted) = granted {
            cors::apply(granted, reply.headers_mut());
        }
        behaviour.answer_headers.iter().for_each(|changes| changes.apply(reply.headers_mut()));
        if behaviour.adds_hsts && sender.is_secure {
            headers::add_hsts(reply.headers_mut());
        }

        let (code, took) = (reply.status().as_u16(), began.elapsed());
        self.counters.count_request(&rule.owner, code, took);
        // The query is left out: it often has secrets.
        let (client, host, path, Owner { kind, key: (namespace, name) }) =
            (sender.address, &host.name, uri.path(), &*rule.owner);
        match behaviour.logs_access {
            true => {
                tracing::info!(target: ACCESS_LOG, %client, host, %method, path, code, ?took, kind, namespace, name, "request")
            }
            false => {
                tracing::debug!(target: ACCESS_LOG, %client, host, %method, path, code, ?took, kind, namespace, name, "request")
            }
        }
        reply
    }

    /// Counts and logs a connection whose bytes are passed on as they are.
    pub fn note_connection(&self, rule: &Rule, client: IpAddr, pod: SocketAddr) {
        self.counters.count_connection(&rule.owner);
        let Owner { kind, key: (namespace, name) } = &*rule.owner;
        match rule.behaviour.logs_access {
            true => tracing::info!(target: ACCESS_LOG, %client, %pod, kind, namespace, name, "connection"),
            false => tracing::debug!(target: ACCESS_LOG, %client, %pod, kind, namespace, name, "connection"),
        }
    }

    fn unmatched(&self, code: StatusCode, began: Instant) -> Reply {
        self.counters.count_request(&self.nobody, code.as_u16(), began.elapsed());
        reply::status(code)
    }
}

fn find<'a>(
    port: &'a Port,
    client: &Client,
    host: &Host,
    head: &Parts,
) -> Result<(&'a Listener, &'a Rule), StatusCode> {
    let listener = client.listener(port, &host.name)?;
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    let asked = RequestHead { host: &host.name, path, query, method: &head.method, headers: &head.headers };
    let rule = listener.table.find(&asked).ok_or(StatusCode::NOT_FOUND)?;
    if target::is_ambiguous(&listener.table, &asked, rule) {
        Err(StatusCode::BAD_REQUEST)
    } else {
        Ok((listener, rule))
    }
}
