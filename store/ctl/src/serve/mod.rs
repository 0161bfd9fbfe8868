//! Runs a member with etcd's flags, as the program `etcd` does.
//!
//! Flags can also be set through environment variables (`ETCD_MAX_TXN_OPS` for `--max-txn-ops`), or replaced
//! entirely by a configuration file (`--config-file`).

mod advertised_address;
mod auth_token;
mod config_file;
mod disk_space;
mod flags;
mod ignored_flags;
mod urls;

use async_recursion::async_recursion as boxed;
use store::{Error, Layout};
use tokio_util::sync::CancellationToken;

pub use flags::Flags;
pub(crate) use flags::initial_members;
pub use ignored_flags::IgnoredFlags;

/// Runs a member until `shutdown`.
#[boxed]
pub async fn run(flags: Flags, shutdown: CancellationToken) -> Result<(), Error> {
    let flags = flags.resolve()?;
    for warning in flags.ignored.check()?.into_iter().chain(flags.warnings()) {
        tracing::warn!("{warning}");
    }
    let mut options = flags.options()?;
    flags.persist_certificate(&mut options)?;
    for suite in options.tls_versions.unknown_cipher_suites() {
        tracing::warn!(suite, "--cipher-suites: ignoring a weak cipher suite");
    }
    let (clients, peer) = (options.client_urls.join(", "), options.peer_url.clone());
    let (layout, has_peers) = (Layout(options.data_dir.clone()), options.members.len() > 1);
    let is_restored = layout.database().exists() && !layout.raft().exists();
    let server = tokio::select! {
        started = disk_space::start(options) => started?,
        () = shutdown.cancelled() => return Ok(()),
    };
    let handle = server.handle();
    let (member, cluster) = (handle.member_id(), format!("{:x}", handle.cluster_id()));
    tracing::info!(%member, cluster, %peer, "waiting for a quorum and catching up with the cluster");
    // The members of a new cluster are often started one after another, so `systemctl start` must not wait
    // for a quorum. Any later start waits, so that a rolling restart stops only one member at a time.
    let is_new_cluster = has_peers && (server.has_bootstrapped() || is_restored);
    if is_new_cluster {
        notify_ready();
    }
    let announce = async {
        if handle.ready().await.is_ok() {
            // Scripts that were written for etcd wait for the second half of the message.
            tracing::info!(%member, cluster, %clients, %peer, "serving: ready to serve client requests");
            if !is_new_cluster {
                notify_ready();
            }
        }
    };
    match tokio::join!(server.run(shutdown), announce).0 {
        // Succeed as etcd does, or `Restart=on-failure` would restart the member forever.
        Err(removed @ Error::Removed) => {
            tracing::warn!("{removed}");
            Ok(())
        }
        ended => ended,
    }
}

fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Creates the error for an invalid flag.
fn refuse(flag: &'static str, detail: &str) -> Error {
    Error::Options { option: flag, detail: detail.to_owned() }
}
