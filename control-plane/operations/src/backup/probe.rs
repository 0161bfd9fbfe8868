//! Finds out whether the members of a store are running.
//!
//! A member counts as off only if the network says so. A failed TLS handshake does not show that: the CA may have been rotated, or a
//! clock may be wrong. Neither does silence, which may be a firewall.

use std::{io, path::Path, time::Duration};

use async_recursion::async_recursion as boxed;
use client::error::chain;
use futures::future::join_all;
use proto::etcd::etcdserverpb::{MemberListRequest, ResponseHeader, cluster_client::ClusterClient};
use tokio::{net::TcpStream, time::timeout};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::{
    pki::{self, Pki},
    presence::Connect,
};

/// How long a member has to answer. Linux needs three seconds to report an absent neighbor.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Attempts at a silent address. Linux needs up to a minute to report a lost neighbor: 53 s until its
/// cache entry fails, 3 s for a new lookup, and timer slack.
const SILENT_ATTEMPTS: usize = 15;

/// How members are reached.
#[derive(Clone)]
pub enum Dialer {
    /// Over this machine's network, with a certificate of the store CA.
    Tls(Box<ClientTlsConfig>),
    /// Over the network of a simulation.
    Hosted {
        /// Opens a connection.
        connect: Connect,
        /// Opens a gRPC channel.
        dial: store::raft::Dial,
    },
}

impl Dialer {
    async fn connect(&self, address: &str) -> io::Result<()> {
        match self {
            Self::Tls(_) => TcpStream::connect(address).await.map(drop),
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
    Unknown(Doubt),
}

/// Why a probe is inconclusive.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Doubt {
    /// The connection was neither accepted nor refused.
    #[error("the connection timed out")]
    Silent,
    /// This machine cannot try the address.
    #[error("{0}")]
    Network(io::Error),
    /// A process listens, and does not respond in time.
    #[error("it accepts connections and does not respond")]
    Stalled,
    /// A process listens, and the TLS handshake or the request failed.
    #[error("it accepts connections, but perhaps has another CA: {0}")]
    Rejected(String),
}

/// Whether some of these members run, and all of those reject the keys in `pki_dir`.
#[boxed]
pub async fn is_rejected(pki_dir: &Path, urls: &[String]) -> Result<bool, pki::Error> {
    let tls = tls_of(&Pki::load(pki_dir)?)?;
    let outcomes = ask_all(urls, &tls, false, ANSWER_TIMEOUT).await;
    let is_rejected =
        outcomes.iter().any(|(_, outcome)| matches!(outcome, Outcome::Unknown(Doubt::Rejected(_))));
    Ok(is_rejected && running(&outcomes).next().is_none())
}

pub(super) fn tls(ca: &str, certificate: &str, key: &str) -> Dialer {
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca));
    Dialer::Tls(Box::new(tls.identity(Identity::from_pem(certificate, key))))
}

pub(super) fn tls_of(pki: &Pki) -> Result<Dialer, pki::Error> {
    let own = pki.store_member("probe", &[])?;
    Ok(tls(pki.store_ca(), &own.certificate, &own.key))
}

/// The members that have answered.
pub(super) fn running(outcomes: &[(String, Outcome)]) -> impl Iterator<Item = (&String, &ResponseHeader)> {
    outcomes.iter().filter_map(|(url, outcome)| match outcome {
        Outcome::Running(header) => Some((url, header)),
        Outcome::Off | Outcome::Unknown(_) => None,
    })
}

/// Probes all members. With `is_patient`, repeats that while an address is silent.
pub(super) async fn survey(urls: &[String], dialer: &Dialer, is_patient: bool) -> Vec<(String, Outcome)> {
    let mut retries = 1..SILENT_ATTEMPTS;
    loop {
        let outcomes = ask_all(urls, dialer, false, ANSWER_TIMEOUT).await;
        let is_silent =
            outcomes.iter().any(|(_, outcome)| matches!(outcome, Outcome::Unknown(Doubt::Silent)));
        if !is_patient || !is_silent || retries.next().is_none() {
            return outcomes;
        }
    }
}

/// Probes all members once. With `needs_quorum`, only those that have a majority answer.
pub(super) async fn ask_all(
    urls: &[String],
    dialer: &Dialer,
    needs_quorum: bool,
    limit: Duration,
) -> Vec<(String, Outcome)> {
    let mut asked = Vec::new();
    for url in urls {
        asked.push(Box::pin(ask(url, dialer, needs_quorum, limit)));
    }
    let outcomes = join_all(asked).await;
    urls.iter().cloned().zip(outcomes).collect()
}

async fn ask(url: &str, dialer: &Dialer, linearizable: bool, limit: Duration) -> Outcome {
    let address = url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/');
    match timeout(limit, dialer.connect(address)).await {
        Ok(Ok(())) => {}
        Ok(Err(why))
            if matches!(why.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::HostUnreachable) =>
        {
            return Outcome::Off;
        }
        Ok(Err(why)) => return Outcome::Unknown(Doubt::Network(why)),
        Err(_elapsed) => return Outcome::Unknown(Doubt::Silent),
    }
    match timeout(limit, header(url, dialer, linearizable)).await {
        Ok(answer) => answer.map_or_else(Outcome::Unknown, Outcome::Running),
        Err(_elapsed) => Outcome::Unknown(Doubt::Stalled),
    }
}

async fn header(url: &str, dialer: &Dialer, linearizable: bool) -> Result<ResponseHeader, Doubt> {
    let endpoint = Endpoint::from_shared(url.to_owned()).map_err(rejected)?;
    let channel = match dialer {
        Dialer::Tls(tls) => {
            endpoint.tls_config((**tls).clone()).map_err(rejected)?.connect().await.map_err(rejected)?
        }
        Dialer::Hosted { dial, .. } => dial(endpoint),
    };
    let answer = ClusterClient::new(channel).member_list(MemberListRequest { linearizable }).await;
    Ok(answer.map_err(rejected)?.into_inner().header.unwrap_or_default())
}

fn rejected(why: impl std::error::Error) -> Doubt {
    Doubt::Rejected(chain(&why))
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
