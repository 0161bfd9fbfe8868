//! The join address and token, and a machine's first contact with the cluster.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use client::Client;
use http_client::tls::Trust;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tracing::info;

use super::{
    Error, SERVER_PORT, Token, address,
    cluster_info::{self, Settings},
    pinning,
};

/// How long to retry an unreachable or unready server during a join or leave. It may still be starting.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The address and token needed to join a cluster.
#[derive(Clone, Debug)]
pub struct Invitation {
    /// Any server of the cluster, or its virtual IP: a host, optionally with `https://` and a port.
    pub address: String,
    /// Join token from `kontiki token create`.
    pub token: Token,
}

/// Decides whether a failed request is retried.
type Retry = fn(&crate::http::Error) -> bool;

/// A retrying cluster client, authenticated by token or certificate.
pub(super) struct Session {
    pub(super) http: crate::http::Client,
    /// Server addresses as `host:port`, tried in order.
    pub(super) servers: Vec<String>,
}

impl Invitation {
    /// The address as `HOST:PORT`.
    pub fn server(&self) -> String {
        host_and_port(&self.address)
    }

    /// Reads a non-resource endpoint with the token, without joining. Returns `None` if the server lacks it.
    #[boxed]
    pub async fn find(&self, path: &str) -> Result<Option<serde_json::Value>, Error> {
        let (session, _) = self.accept().await?;
        match session.request_json(http::Method::GET, path).await {
            Err(why) if why.is(404) => Ok(None),
            response => Ok(Some(response?)),
        }
    }

    /// Authenticates with the token and reads the cluster settings. The CAs come from the TLS handshake,
    /// never from the ConfigMap.
    pub(super) async fn accept(&self) -> Result<(Session, Settings), Error> {
        let pinned = self.token.authority.clone();
        let trust = Trust::custom(move |presented| pinning::verify(&pinned, presented));
        let http = crate::http::Client::with_token(self.token.bearer(), trust);
        let session = Session { http, servers: vec![self.server()] };
        // A server that has just started may not have the RBAC roles or the ConfigMap yet.
        let is_early = |why: &crate::http::Error| why.is_transient() || why.is(403) || why.is(404);
        let read = |api: Client| async move { cluster_info::get(&api).await };
        let mut settings = match session.call_while(is_early, read).await {
            Ok(found) => Settings::of(&found)?,
            Err(why) if why.is(401) => return Err(Error::TokenRejected(self.token.id.clone())),
            Err(why) => return Err(why.into()),
        };
        let stream =
            Box::pin(session.retry(crate::http::Error::is_transient, |server| session.http.connect(server)))
                .await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        settings.ca = pinning::authorities(&self.token.authority, chain);
        Ok((session, settings))
    }

    /// Detects the source address of the route to the cluster. On failure, the error suggests setting `flag`.
    pub(super) async fn own_address(&self, settings: &Settings, flag: &'static str) -> Result<IpAddr, Error> {
        let source = |server: SocketAddr| address::source_towards(server.ip());
        let named = tokio::net::lookup_host(self.server()).await;
        let mut sources =
            named.into_iter().flatten().chain(settings.servers.iter().copied()).filter_map(source);
        let found = sources.find(|own| !own.is_loopback() && Some(*own) != settings.virtual_ip);
        found.ok_or(Error::NoAddress(flag))
    }
}

impl Session {
    /// Makes a call with the typed client. Servers that are unreachable or not ready are retried for a while.
    pub(super) async fn call<T, F>(&self, call: impl Fn(Client) -> F) -> Result<T, crate::http::Error>
    where
        F: Future<Output = Result<T, client::Error>>,
    {
        self.call_while(crate::http::Error::is_transient, call).await
    }

    /// Sends a request to a non-resource endpoint, retrying transient errors.
    pub(super) async fn request_json<T: DeserializeOwned>(
        &self,
        method: http::Method,
        path: &str,
    ) -> Result<T, crate::http::Error> {
        self.retry(crate::http::Error::is_transient, |server| {
            self.http.request_json(method.clone(), server, path)
        })
        .await
    }

    async fn call_while<T, F>(
        &self,
        again: Retry,
        call: impl Fn(Client) -> F,
    ) -> Result<T, crate::http::Error>
    where
        F: Future<Output = Result<T, client::Error>>,
    {
        let call = &call;
        self.retry(again, |server| async move { Ok(call(self.http.objects(server).await?).await?) }).await
    }

    async fn retry<'a, T, F>(
        &'a self,
        again: Retry,
        attempt: impl Fn(&'a str) -> F,
    ) -> Result<T, crate::http::Error>
    where
        F: Future<Output = Result<T, crate::http::Error>>,
    {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut untrusted = 0;
        let mut backoff = retry::FAILOVER.backoff();
        for (tries, server) in self.servers.iter().cycle().enumerate() {
            let why = match Box::pin(attempt(server)).await {
                Ok(response) => return Ok(response),
                Err(why) => why,
            };
            untrusted = if matches!(why, crate::http::Error::Untrusted { .. }) { untrusted + 1 } else { 0 };
            // An untrusted server at one address must not prevent trying the other addresses.
            let may_retry = again(&why) || (1..self.servers.len()).contains(&untrusted);
            // Try every server at least once, even if a hung server has exhausted the deadline.
            let has_time = tries + 1 < self.servers.len() || Instant::now() < deadline;
            if !(may_retry && has_time) {
                return Err(why);
            }
            if tries + 1 == self.servers.len() {
                info!(%why, "waiting for a server");
            }
            backoff.wait().await;
        }
        Err(crate::http::Error::NoServer)
    }
}

/// Normalizes a user-supplied address to `HOST:PORT`.
pub(super) fn host_and_port(address: &str) -> String {
    let address = address.trim_start_matches("https://").trim_end_matches('/');
    match address.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, SERVER_PORT).to_string(),
        Err(_) if address.contains(':') => address.to_owned(),
        Err(_) => format!("{address}:{SERVER_PORT}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_and_port_may_be_left_out() {
        for (written, meant) in [
            ("10.0.0.1", "10.0.0.1:6443"),
            ("https://10.0.0.1:7000/", "10.0.0.1:7000"),
            ("api.example.com", "api.example.com:6443"),
            ("fd00::1", "[fd00::1]:6443"),
            ("https://[fd00::1]", "[fd00::1]:6443"),
            ("[fd00::1]:7000", "[fd00::1]:7000"),
        ] {
            assert_eq!(host_and_port(written), meant);
        }
    }
}
