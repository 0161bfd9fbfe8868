//! Proxies one request: matches a rule, runs access checks, forwards it to a pod and returns the response.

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
    request_body::ClientBody,
    upstream::{Destinations, Pool, Resolver},
};

/// The `tracing` target of the access log. Entries use INFO if the Ingress or route enables access logging,
/// and DEBUG otherwise.
const ACCESS_LOG: &str = "kontiki_ingress::access";

/// State shared by all requests.
pub struct Proxy {
    /// Traffic metrics.
    pub counters: Counters,
    /// The allowed destinations of backend connections.
    pub destinations: Destinations,
    /// The proxies trusted to report client addresses.
    pub trusted: TrustedProxies,
    /// The budgets for connections and requests.
    pub capacity: Capacity,
    pool: Pool,
    resolver: Resolver,
    limiter: RateLimiter,
    passwords: Passwords,
    /// Limits concurrent mirrored requests.
    mirrors: Arc<Semaphore>,
    /// Stands in for the Ingress or route in the metrics of requests that match no rule.
    no_owner: Arc<Owner>,
}

impl Proxy {
    /// Creates a proxy with a memory budget of `memory_bytes`.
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
            no_owner: Arc::default(),
        }
    }

    /// Evicts idle connections, expired DNS entries and idle rate limit entries.
    pub fn sweep(&self) {
        self.pool.sweep();
        self.resolver.sweep();
        self.limiter.sweep(Instant::now());
    }

    /// Handles a request according to the port's rules. Errors are returned as HTTP responses.
    ///
    /// From here to the pool, the request is boxed or borrowed. Each async function that took it by value
    /// would add two copies to the future.
    pub async fn serve_http(
        &self,
        port: &Port,
        client: &Arc<Client>,
        request: Box<Request<Incoming>>,
    ) -> Reply {
        let forwarded = self.trusted.forwarded_client(&client.peer, request.headers());
        let sender = forwarded.as_ref().unwrap_or(&client.peer);
        // Send no body, because an HTTP/2 client could leave it unread to hold the stream open.
        let overloaded = || {
            self.no_route_reply(StatusCode::SERVICE_UNAVAILABLE, Instant::now()).map(|_| ReplyBody::text(""))
        };
        let Some(capacity_permit) = self.capacity.admit_request(&client.permit, sender.address, &request)
        else {
            return overloaded();
        };
        let is_http2 = request.version() == http::Version::HTTP_2;
        // Omit the proxy's error text. Some gRPC clients parse any body as gRPC messages, and then report a
        // malformed message instead of the status. Over HTTP/2, hyper would even send it in response to HEAD.
        let wants_no_text = headers::is_grpc(request.headers()) || request.method() == http::Method::HEAD;
        let mut reply = self.route(port, client, sender, request).await;
        if is_http2 {
            // hyper removes connection headers, so none of them may be the one that holds the permit.
            reply.headers_mut().remove(http::header::TE);
            headers::strip(reply.headers_mut());
            if !capacity_permit.charge_headers(reply.headers_mut()) {
                return overloaded();
            }
        }
        reply.body_mut().capacity_permit = Some(capacity_permit);
        if wants_no_text {
            reply.body_mut().drop_text();
        }
        reply
    }

    async fn route(
        &self,
        port: &Port,
        client: &Arc<Client>,
        sender: &Sender,
        request: Box<Request<Incoming>>,
    ) -> Reply {
        let started = Instant::now();
        let (mut head, body) = request.into_parts();
        let body = ClientBody::new(&head, body);
        let unmerged = path::normalize_keeping_slashes(head.uri.path());
        let Some(host) = target::normalize(&mut head) else {
            return self.no_route_reply(StatusCode::BAD_REQUEST, started);
        };
        if headers::has_unknown_coding(&head.headers) {
            return self.no_route_reply(StatusCode::NOT_IMPLEMENTED, started);
        }
        let upgrade = headers::upgrade_of(&head.headers);
        // `X-Forwarded-Proto` is accepted from any client here. Forging it only skips that client's own
        // redirect to HTTPS.
        let claims_tls = head.headers.get(headers::X_FORWARDED_PROTO).is_some_and(|by| by == "https");
        headers::forward(&mut head.headers, sender, &host.authority);
        let (listener, rule) = match find(port, client, &host, &head) {
            Ok(found) => found,
            // Load balancers that were set up for ingress-nginx probe this path.
            Err(StatusCode::NOT_FOUND)
                if head.uri.path() == "/healthz"
                    && client.listener(port, &host.name).is_ok_and(|found| !found.belongs_to_gateway) =>
            {
                return self.no_route_reply(StatusCode::OK, started);
            }
            Err(code) => return self.no_route_reply(code, started),
        };
        let target = rule.target(&head.headers, rand::random());
        let behavior = target.and_then(|target| target.behavior.as_deref()).unwrap_or(&rule.behavior);
        if let Some(path) = unmerged.filter(|_| behavior.rewrite.is_none() && behavior.redirect.is_none()) {
            target::restore_slashes(&mut head, &path, &host, &listener.table, rule);
        }
        if behavior.follows_nginx {
            headers::add_request_id(&mut head.headers);
        }
        let granted = behavior.cors.as_ref().map(|cors| cors.grant(&head.method, &head.headers));
        let (method, uri) = (head.method.clone(), head.uri.clone());

        let exchange = Exchange {
            proxy: self,
            client,
            sender,
            host: &host,
            listener,
            rule,
            behavior,
            target,
            started,
            upgrade,
            claims_tls,
        };
        let mut reply = exchange.run(&mut head, body).await;
        if let Some(granted) = granted {
            cors::apply(granted, reply.headers_mut());
        }
        behavior.response_headers.iter().for_each(|changes| changes.apply(reply.headers_mut()));
        if behavior.adds_hsts && sender.is_secure {
            headers::add_hsts(reply.headers_mut());
        }

        let (code, took) = (reply.status().as_u16(), started.elapsed());
        self.counters.count_request(&rule.owner, code, took);
        // Omit the query string, which often contains secrets.
        let (client, host, path, Owner { kind, key: (namespace, name) }) =
            (sender.address, &host.name, uri.path(), &*rule.owner);
        match behavior.logs_access {
            true => {
                tracing::info!(target: ACCESS_LOG, %client, host, %method, path, code, ?took, kind, namespace, name, "request")
            }
            false => {
                tracing::debug!(target: ACCESS_LOG, %client, host, %method, path, code, ?took, kind, namespace, name, "request")
            }
        }
        reply
    }

    /// Counts and logs a connection that is relayed without HTTP processing.
    pub fn record_connection(&self, rule: &Rule, client: IpAddr, pod: SocketAddr) {
        self.counters.count_connection(&rule.owner);
        let Owner { kind, key: (namespace, name) } = &*rule.owner;
        match rule.behavior.logs_access {
            true => tracing::info!(target: ACCESS_LOG, %client, %pod, kind, namespace, name, "connection"),
            false => tracing::debug!(target: ACCESS_LOG, %client, %pod, kind, namespace, name, "connection"),
        }
    }

    fn no_route_reply(&self, code: StatusCode, started: Instant) -> Reply {
        self.counters.count_request(&self.no_owner, code.as_u16(), started.elapsed());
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
    let request_head =
        RequestHead { host: &host.name, path, query, method: &head.method, headers: &head.headers };
    let rule = listener.table.find(&request_head).ok_or(StatusCode::NOT_FOUND)?;
    if target::is_ambiguous(&listener.table, &request_head, rule) {
        Err(StatusCode::BAD_REQUEST)
    } else {
        Ok((listener, rule))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_future_of_a_request_fits_into_a_page() {
        fn output_bytes<A, B, C, D, Output>(_: impl Fn(A, B, C, D) -> Output) -> usize {
            size_of::<Output>()
        }
        let bytes = output_bytes(Proxy::serve_http);
        assert!(bytes <= 4096, "{bytes} bytes: box or borrow large arguments");
    }
}
