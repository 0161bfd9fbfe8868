//! Configuration reloading.
//!
//! Polls configuration files for changes while the server runs.

use std::path::PathBuf;

use tokio_util::sync::CancellationToken;

use crate::limits;

/// Calls `apply` with the file's contents after each change, until shutdown. An invalid file leaves the
/// previous configuration in effect.
pub(crate) async fn follow(
    path: PathBuf,
    shutdown: CancellationToken,
    apply: impl Fn(&str) -> Result<(), String>,
) {
    let mut known = std::fs::read_to_string(&path).ok();
    while shutdown.run_until_cancelled(tokio::time::sleep(limits::CONFIG_RELOAD_PERIOD)).await.is_some() {
        let text = std::fs::read_to_string(&path).ok();
        if text == known {
            continue;
        }
        match apply(text.as_deref().unwrap_or_default()) {
            Ok(()) => tracing::info!(path = %path.display(), "reloaded the configuration"),
            Err(why) => {
                tracing::error!(path = %path.display(), why, "failed to reload the configuration")
            }
        }
        known = text;
    }
}
