//! The task that owns the [`Importer`]. It polls the image directories and serves [`admin`] requests.

use std::sync::Arc;

use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use super::Runtime;
use crate::error::Result;
use crate::image::admin::{self, InUse};
use crate::image::imports::Importer;
use crate::limits::IMAGE_DIRECTORY_POLL;
use crate::sys::blocking;

/// Imports the archives that are present at startup, and removes unused layers.
pub async fn start(runtime: Arc<Runtime>) -> Result<Importer> {
    let mut importer = Importer::new(runtime.images.clone(), runtime.options.image_dirs.clone());
    blocking(move || {
        importer.scan(false, &|| runtime.layers_in_use());
        runtime.images.sweep(&runtime.layers_in_use()).map(|()| importer)
    })
    .await
}

/// Runs until `shutdown` is canceled, and cancels it on failure. An import in progress is completed.
pub async fn serve(
    runtime: &Arc<Runtime>,
    mut importer: Importer,
    listener: &UnixListener,
    shutdown: CancellationToken,
) -> Result<()> {
    let _stop_on_failure = shutdown.clone().drop_guard();
    loop {
        let client = tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(IMAGE_DIRECTORY_POLL) => None,
            (stream, _) = listener::accept_unlimited(listener) => stream.into_std().ok(),
        };
        let runtime = runtime.clone();
        let step = move || {
            // A request observes every archive that was added before it.
            importer.scan(client.is_none(), &|| runtime.layers_in_use());
            if let Some(client) = client
                && let Err(error) = admin::respond(&mut importer, &client, &|| in_use(&runtime))
            {
                tracing::warn!(%error, "cannot respond to an image request");
            }
            Ok(importer)
        };
        importer = blocking(step).await?;
    }
}

fn in_use(runtime: &Runtime) -> InUse {
    let layers = runtime.layers_in_use();
    let containers = runtime.containers.lock();
    let running = containers.values().filter(|container| container.pid().is_ok());
    InUse { images: running.map(|container| container.record.image_id.clone()).collect(), layers }
}
