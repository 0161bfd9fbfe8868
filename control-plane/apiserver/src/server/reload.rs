//! Configuration reloading.
//!
//! Files of configuration that are read again while the server runs.

use std::path::PathBuf;

use tokio_util::sync::CancellationToken;

use crate::limits;

/// Gives `apply` the text of a file whenever it has changed, until shutdown. One that cannot be used changes nothing.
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
            Ok(()) => tracing::info!(path = %path.display(), "a configuration has changed"),
            Err(why) => {
                tracing::error!(path = %path.display(), why, "a configuration has changed and cannot be used")
            }
        }
        known = text;
    }
}
