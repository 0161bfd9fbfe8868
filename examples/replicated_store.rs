//! Runs one of three replicas of a persistent store. Start it on the machines `a.example`, `b.example` and
//! `c.example`, in any order:
//!
//! ```console
//! NAME=a SECRET=... cargo run --release -p kontiki --example replicated_store
//! ```
//!
//! Generate the secret once, with `openssl rand -hex 32`. A service that needs only the store depends on
//! `kontiki-store`, and imports the same names from there.

use std::env;

use kontiki::store::{CancellationToken, Options, Peer, Replicas};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let (name, secret) = (env::var("NAME")?, env::var("SECRET")?);

    // ANCHOR: start
    let peers = ["a", "b", "c"].map(|name| Peer::new(name, format!("https://{name}.example:2380")));
    let server = Replicas::new(peers, secret).start(Options::replica(&name, "/var/lib/example")).await?;
    let store = server.handle();
    store.put("greeting", "hello").await?;
    // ANCHOR_END: start

    let shutdown = CancellationToken::new();
    let interrupted = shutdown.clone();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            interrupted.cancel();
        }
    });
    // This also returns if the member fails, for example because of its disk.
    Ok(server.run(shutdown).await?)
}
