//! Fences the old servers of a restored cluster.
//!
//! A restored store has a new cluster ID, so old members cannot join it. However, two of three old servers
//! can still form their own quorum, with valid certificates and the virtual IP. Each server therefore probes
//! the other members.
//!
//! This cluster has been superseded if a member presents a certificate from the store CA, reports a different
//! cluster ID, and has a revision that indicates a later restore. The server then stops and writes a marker
//! file that prevents it from restarting. A server that cannot reach such a member cannot detect the restore.

use std::{fs, path::Path, time::Duration};

use client::error::chain;
use proto::etcd::etcdserverpb::ResponseHeader;
use store::backup::restore::BUMP_DEFAULT;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::probe::{Dialer, probe_all, running, tls};
use crate::{ServerOptions, certificates::CertificateRole, files::write_private, pki::Pki};

/// Marker file in the data directory, containing the peer URL of the member that superseded this cluster.
const MARKER: &str = "store/superseded";
/// Interval between probe rounds.
const INTERVAL: Duration = Duration::from_secs(5);
/// Probe timeout. A powered-off member delays the startup of the others by this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster was restored without this server.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster was restored at {by} without this server, whose data is out of date: run `kontiki reset-server` here"
)]
pub struct Superseded {
    /// The peer URL of a member of the restored cluster.
    pub by: String,
}

/// Fails if the data directory is marked as superseded by a restore.
pub fn check_marker(data_dir: &Path) -> Result<(), Superseded> {
    match fs::read_to_string(data_dir.join(MARKER)) {
        Ok(by) => Err(Superseded { by }),
        Err(_) if data_dir.join(MARKER).exists() => Err(Superseded { by: "another server".to_owned() }),
        Err(_) => Ok(()),
    }
}

/// Probes the other members periodically until `stop` is canceled or this cluster is superseded.
pub async fn watch(
    options: ServerOptions,
    store: store::Handle,
    dialer: Option<Dialer>,
    stop: CancellationToken,
) -> Result<(), Superseded> {
    while stop.run_until_cancelled(sleep(INTERVAL)).await.is_some() {
        stop.run_until_cancelled(Box::pin(check(&options, &store, dialer.clone()))).await.transpose()?;
    }
    Ok(())
}

/// Probes the other members once. Without a `dialer`, uses TLS with the server's certificate.
pub async fn check(
    options: &ServerOptions,
    store: &store::Handle,
    dialer: Option<Dialer>,
) -> Result<(), Superseded> {
    let members = store.raft().status().members;
    let others = members.iter().filter(|(id, _)| **id != store.member_id());
    let urls: Vec<String> = others.map(|(_, (member, _))| member.peer_url.clone()).collect();
    if urls.is_empty() {
        return Ok(());
    }
    // The files are read each time, because certificates are renewed and CAs rotated.
    let ca = fs::read_to_string(Pki::store_ca_path(&options.pki_dir));
    let (Ok(ca), Ok((certificate, key))) = (ca, CertificateRole::Members.files(options).read()) else {
        return Ok(());
    };
    let dialer = dialer.unwrap_or_else(|| tls(&ca, &certificate, &key));
    let outcomes = probe_all(&urls, &dialer, false, RESPONSE_TIMEOUT).await;
    let (cluster_id, revision) = (store.cluster_id(), store.revision().0);
    let Some((by, _)) = running(&outcomes).find(|(_, theirs)| supersedes(theirs, cluster_id, revision))
    else {
        return Ok(());
    };
    if let Err(why) = write_private(&options.data_dir.join(MARKER), by.as_bytes()) {
        warn!(error = chain(&why), "cannot record that this cluster was replaced");
    }
    Err(Superseded { by: by.clone() })
}

/// Returns whether the responding member belongs to a later restore of this cluster. Every restore raises the
/// revision above all earlier ones, so two clusters never supersede each other.
fn supersedes(theirs: &ResponseHeader, cluster_id: u64, revision: i64) -> bool {
    theirs.cluster_id != cluster_id && theirs.revision >= BUMP_DEFAULT && theirs.revision > revision
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_restore_supersedes_a_cluster() {
        const RESTORED: i64 = 17_000_000_000_000;
        for (cluster_id, revision, ours, expected) in [
            (2, RESTORED, 900, true),
            (2, RESTORED + 5000, RESTORED, true),
            (1, RESTORED, 900, false),
            (2, 1000, 900, false),
            (2, RESTORED, RESTORED + 5000, false),
        ] {
            let theirs = ResponseHeader { cluster_id, revision, ..ResponseHeader::default() };
            assert_eq!(supersedes(&theirs, 1, ours), expected, "{cluster_id} {revision} {ours}");
        }
    }
}
