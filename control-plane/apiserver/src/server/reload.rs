//! Configuration reloading.
//!
//! Polls configuration files for changes while the server runs.

use std::path::PathBuf;

use tokio_util::sync::CancellationToken;

use crate::limits;

/// Calls `apply` with the file's contents after each change, until shutdown. If it fails, the previous
/// configuration stays in effect and the call is retried, because the cause may lie outside the file.
pub(crate) async fn follow<E: std::error::Error, F: Future<Output = Result<(), E>>>(
    path: PathBuf,
    shutdown: CancellationToken,
    apply: impl Fn(String) -> F,
) {
    let mut applied = std::fs::read_to_string(&path).unwrap_or_default();
    let mut last_error = None;
    while shutdown.run_until_cancelled(tokio::time::sleep(limits::CONFIG_RELOAD_PERIOD)).await.is_some() {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        if text == applied {
            last_error = None;
            continue;
        }
        let applying = apply(text.clone());
        match shutdown.run_until_cancelled(applying).await {
            Some(Ok(())) => {
                tracing::info!(path = %path.display(), "reloaded the configuration");
                (applied, last_error) = (text, None);
            }
            Some(Err(why)) if last_error != Some(why.to_string()) => {
                tracing::error!(path = %path.display(), %why, "failed to reload the configuration");
                last_error = Some(why.to_string());
            }
            Some(Err(_)) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use parking_lot::Mutex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_change_is_retried_until_it_is_applied() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let calls = Mutex::new(Vec::new());
        let apply = |text: String| {
            let mut calls = calls.lock();
            calls.push(text);
            std::future::ready(if calls.len() == 1 { Err(std::fmt::Error) } else { Ok(()) })
        };
        let edit = async {
            std::fs::write(file.path(), "new").unwrap();
            tokio::time::sleep(Duration::from_secs(30)).await;
        };
        tokio::select! {
            biased;
            () = follow(file.path().to_owned(), CancellationToken::new(), apply) => {}
            () = edit => {}
        }
        assert_eq!(*calls.lock(), ["new", "new"]);
    }
}
