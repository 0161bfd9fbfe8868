//! Prints the store's history after a run with `--loud`.

use futures::StreamExt;
use kontiki::simulation::engine::{Cluster, log::running};
use store_client::{KeyRange, Kv, Revision, Watch, WatchMessage};

use crate::limits::SAMPLE_MS;

/// Prints every change that the most up-to-date server has applied. Call this only after the run, because
/// reading the store would alter the simulation.
pub fn history(cluster: &mut Cluster) {
    let stores = cluster.servers.iter().filter_map(|server| Some((server.host, server.store()?)));
    let Some((host, store)) = stores.max_by_key(|(_, store)| store.revision().0) else { return };
    let print = async move {
        let all = Watch::new(KeyRange::From(Vec::new().into()), Revision(1));
        let Ok(mut messages) = store.watch(all).await else { return };
        while let Some(Ok(message)) = messages.next().await {
            let WatchMessage::Changes { changes, .. } = message else { continue };
            for kv in changes.iter().map(|change| &change.kv) {
                // A binary header comes before the object.
                let value = String::from_utf8_lossy(&kv.value);
                let object = value.find("{\"").map_or("", |start| &value[start..]);
                println!("revision {} {} {object}", kv.mod_revision.0, String::from_utf8_lossy(&kv.key));
            }
        }
    };
    cluster.world.resume(host);
    cluster.world.spawn(host, || Box::pin(print));
    (0..SAMPLE_MS).for_each(|_| cluster.world.step(running));
}
