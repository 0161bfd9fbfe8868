//! Probes whether the members of a store are running.
//!
//! A member counts as stopped only if the connection is refused or the host is unreachable. A failed TLS
//! handshake is inconclusive: the CA may have been rotated, or a clock may be wrong. A timeout is also
//! inconclusive, because a firewall may be dropping packets.

use std::{io, path::Path, sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use client::error::chain;
use futures::future::join_all;
use http_client::tls::{Roots, Trust};
use proto::etcd::etcdserverpb::{MemberListRequest, ResponseHeader, cluster_client::ClusterClient};
use tokio::{net::TcpStream, time::timeout};
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

use crate::{
    pki::{self, Pki},
    presence::Connect,
};

/// Probe timeout. Linux takes three seconds to report an unreachable neighbor.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of attempts for an address that times out. Linux takes up to a minute to report a host on the local
/// network as unreachable: 53 s until its neighbor cache entry fails, 3 s for a new lookup, and timer slack.
const SILENT_ATTEMPTS: usize = 15;

/// The transport for connecting to members.
#[derive(Clone)]
pub enum Dialer {
    /// The host network, with a certificate from the store CA.
    Tls(Box<ClientTlsConfig>, Arc<Roots>),
    /// A simulated network.
    Hosted {
        /// Opens a connection.
        connect: Connect,
        /// Opens a gRPC channel.
        dial: raft::Dial,
    },
}

impl Dialer {
    async fn connect(&self, address: &str) -> io::Result<()> {
        match self {
            Self::Tls(..) => TcpStream::connect(address).await.map(drop),
            Self::Hosted { connect, .. } => {
                connect(address.parse().map_err(io::Error::other)?).await.map(drop)
            }
        }
    }
}

/// The result of probing a peer URL.
#[derive(Debug)]
pub(super) enum Outcome {
    Running(ResponseHeader),
    /// The connection was refused, or the host does not exist.
    Off,
    Unknown(ProbeError),
}

/// Why a probe is inconclusive.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProbeError {
    /// The connection was neither accepted nor refused.
    #[error("the connection timed out")]
    Silent,
    /// The connection attempt failed with another network error.
    #[error("{0}")]
    Network(io::Error),
    /// The connection was accepted, but the request timed out.
    #[error("it accepts connections but does not respond")]
    Stalled,
    /// The connection was accepted, but the TLS handshake or the request failed.
    #[error("it accepts connections, but may have a different CA: {0}")]
    Rejected(String),
}

/// Returns whether at least one of the store members at `urls` rejects the TLS credentials in `pki_dir`, and
/// none accepts them.
#[boxed]
pub async fn is_rejected(pki_dir: &Path, urls: &[String]) -> Result<bool, pki::Error> {
    let tls = tls_of(&Pki::load(pki_dir)?)?;
    let outcomes = probe_all(urls, &tls, false, RESPONSE_TIMEOUT).await;
    let is_rejected =
        outcomes.iter().any(|(_, outcome)| matches!(outcome, Outcome::Unknown(ProbeError::Rejected(_))));
    Ok(is_rejected && running(&outcomes).next().is_none())
}

pub(super) fn tls(ca: &str, certificate: &str, key: &str) -> Dialer {
    let tls = ClientTlsConfig::new().identity(Identity::from_pem(certificate, key));
    Dialer::Tls(Box::new(tls), Roots::from_pem(ca.as_bytes()).into())
}

pub(super) fn tls_of(pki: &Pki) -> Result<Dialer, pki::Error> {
    let own = pki.store_member("probe", &[])?;
    Ok(tls(pki.store_ca(), &own.certificate, &own.key))
}

/// Returns the members that responded.
pub(super) fn running(outcomes: &[(String, Outcome)]) -> impl Iterator<Item = (&String, &ResponseHeader)> {
    outcomes.iter().filter_map(|(url, outcome)| match outcome {
        Outcome::Running(header) => Some((url, header)),
        Outcome::Off | Outcome::Unknown(_) => None,
    })
}

/// Probes all members. With `retry_timeouts`, retries while any connection times out.
pub(super) async fn survey(urls: &[String], dialer: &Dialer, retry_timeouts: bool) -> Vec<(String, Outcome)> {
    let mut retries = 1..SILENT_ATTEMPTS;
    loop {
        let outcomes = probe_all(urls, dialer, false, RESPONSE_TIMEOUT).await;
        let is_silent =
            outcomes.iter().any(|(_, outcome)| matches!(outcome, Outcome::Unknown(ProbeError::Silent)));
        if !retry_timeouts || !is_silent || retries.next().is_none() {
            return outcomes;
        }
    }
}

/// Probes all members once. With `needs_quorum`, only members that have a quorum respond.
pub(super) async fn probe_all(
    urls: &[String],
    dialer: &Dialer,
    needs_quorum: bool,
    limit: Duration,
) -> Vec<(String, Outcome)> {
    let mut probes = Vec::new();
    for url in urls {
        probes.push(Box::pin(probe_member(url, dialer, needs_quorum, limit)));
    }
    let outcomes = join_all(probes).await;
    urls.iter().cloned().zip(outcomes).collect()
}

async fn probe_member(url: &str, dialer: &Dialer, linearizable: bool, limit: Duration) -> Outcome {
    let address = url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/');
    match timeout(limit, dialer.connect(address)).await {
        Ok(Ok(())) => {}
        Ok(Err(why))
            if matches!(why.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::HostUnreachable) =>
        {
            return Outcome::Off;
        }
        Ok(Err(why)) => return Outcome::Unknown(ProbeError::Network(why)),
        Err(_elapsed) => return Outcome::Unknown(ProbeError::Silent),
    }
    match timeout(limit, header(url, dialer, linearizable)).await {
        Ok(response) => response.map_or_else(Outcome::Unknown, Outcome::Running),
        Err(_elapsed) => Outcome::Unknown(ProbeError::Stalled),
    }
}

async fn header(url: &str, dialer: &Dialer, linearizable: bool) -> Result<ResponseHeader, ProbeError> {
    let endpoint = Endpoint::from_shared(url.to_owned()).map_err(rejected)?;
    let channel = match dialer {
        Dialer::Tls(tls, roots) => {
            let verifier = Trust::roots(Arc::clone(roots)).verifier();
            let endpoint = endpoint.tls_config_with_verifier((**tls).clone(), verifier);
            endpoint.map_err(rejected)?.connect().await.map_err(rejected)?
        }
        Dialer::Hosted { dial, .. } => dial(endpoint),
    };
    let response = ClusterClient::new(channel).member_list(MemberListRequest { linearizable }).await;
    Ok(response.map_err(rejected)?.into_inner().header.unwrap_or_default())
}

fn rejected(why: impl std::error::Error) -> ProbeError {
    ProbeError::Rejected(chain(&why))
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use tokio::time::{Instant, sleep_until};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_survey_outlasts_the_neighbor_cache() {
        static UNREACHABLE_AT: LazyLock<Instant> = LazyLock::new(|| Instant::now() + Duration::from_secs(62));
        let connect: Connect = |_| {
            Box::pin(async {
                sleep_until(*UNREACHABLE_AT).await;
                Err(io::ErrorKind::HostUnreachable.into())
            })
        };
        let dialer = Dialer::Hosted { connect, dial: |endpoint| endpoint.connect_lazy() };
        let outcomes = survey(&["https://192.0.2.1:2380".to_owned()], &dialer, true).await;
        assert!(matches!(outcomes[..], [(_, Outcome::Off)]), "{outcomes:?}");
    }
}
