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

use async_recursion::async_recursion as boxed;
use store::Error;
use tokio_util::sync::CancellationToken;

pub use flags::Flags;
pub use ignored_flags::IgnoredFlags;

/// Runs a member until `shutdown`.
#[boxed]
pub async fn run(flags: Flags, shutdown: CancellationToken) -> Result<(), Error> {
    let flags = flags.resolve()?;
    for warning in flags.ignored.check()?.into_iter().chain(flags.limits_exceeded()) {
        tracing::warn!("{warning}");
    }
    let options = flags.options()?;
    for suite in options.tls_versions.unknown_cipher_suites() {
        tracing::warn!(suite, "--cipher-suites: ignoring an unknown cipher suite");
    }
    let (clients, peer) = (options.client_urls.join(", "), options.peer_url.clone());
    let server = tokio::select! {
        started = disk_space::start(options) => started?,
        () = shutdown.cancelled() => return Ok(()),
    };
    tracing::info!(member = %server.handle().member_id(), cluster = format!("{:x}", server.handle().cluster_id()), %clients, %peer, "serving");
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
    server.run(shutdown).await
}

/// Creates the error for an invalid flag.
fn refuse(flag: &'static str, detail: &str) -> Error {
    Error::Options { option: flag, detail: detail.to_owned() }
}
