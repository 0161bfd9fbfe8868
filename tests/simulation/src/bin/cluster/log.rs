//! What a loud run prints besides its trace: what hosts log, and what the store has been through.

use std::cell::Cell;
use std::fmt;

use futures::StreamExt;
use simulation_tests::{HostId, ambient};
use store_client::{KeyRange, Kv, Revision, Watch, WatchMessage};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

use crate::cluster::Cluster;
use crate::limits::SAMPLE_MS;

thread_local! {
    static RUNNING: Cell<Option<HostId>> = const { Cell::new(None) };
}

/// Prints from now on what `RUST_LOG` asks for; by default all but the details of Raft.
pub fn start() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,openraft=off"));
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |line| {
        let now_ms = ambient::monotonic().unwrap_or_default().as_millis();
        write!(line, "{now_ms:>6} {}", RUNNING.get().map(|host| format!("{host:?}")).unwrap_or_default())
    };
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_timer(prefix).init();
}

/// Notes which host runs.
pub fn running(host: HostId) {
    RUNNING.set(Some(host));
}

/// Prints every change that the most advanced server has applied. It runs after the run, which it would otherwise change.
pub fn history(cluster: &mut Cluster) {
    let stores = cluster.servers.iter().filter_map(|server| Some((server.host, server.store()?)));
    let Some((host, store)) = stores.max_by_key(|(_, store)| store.revision().0) else { return };
    let print = async move {
        let all = Watch {
            keys: KeyRange::From(Vec::new().into()),
            start: Revision(1),
            prev_kv: false,
            progress: false,
        };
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
