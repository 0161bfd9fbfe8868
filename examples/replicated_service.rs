//! A service of three members that survives its leader: an elected plugin counts, and another member goes on where it stopped.
//!
//! Run it with `cargo run --release -p kontiki --example replicated_service`.

use std::time::Duration;

use kontiki::{
    Context, ControlPlane, Plugin, PluginError, Rights, async_trait, k8s_openapi::api::core::v1::ConfigMap,
};
use tokio::{sync::mpsc, time::timeout};

// ANCHOR: plugin
/// Counts in a ConfigMap, and reports each number that it has stored together with the name of its server.
struct Counter(mpsc::Sender<(String, u64)>);

#[async_trait]
impl Plugin for Counter {
    fn name(&self) -> &str {
        "counter"
    }

    fn rights(&self) -> Rights {
        Rights::new().in_namespace("default", Rights::new().read::<ConfigMap>().write::<ConfigMap>())
    }

    /// Runs on one server at a time. After an error it is called again.
    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let mut map = match context.client.find::<ConfigMap>("default", "counter").await? {
            Some(map) => map,
            None => {
                let mut map = ConfigMap::default();
                map.metadata.namespace = Some("default".into());
                map.metadata.name = Some("counter".into());
                context.client.create(&map).await?
            }
        };
        while !context.shutdown.is_cancelled() {
            let data = map.data.get_or_insert_default();
            let count = data.get("count").map_or(Ok(0), |count| count.parse::<u64>())? + 1;
            data.insert("count".into(), count.to_string());
            // The write is fenced: it is refused once another server leads.
            map = context.client.update(&map).await?;
            self.0.send((context.instance().to_owned(), count)).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}
// ANCHOR_END: plugin

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let (sender, mut counts) = mpsc::channel(16);
    let mut next = async || {
        let received = timeout(Duration::from_secs(60), counts.recv()).await?;
        received.ok_or_else(|| anyhow::anyhow!("all servers have ended"))
    };

    // ANCHOR: start
    let builder = ControlPlane::builder().in_memory().generic().plugin(Counter(sender));
    let mut servers = builder.start_cluster(3).await?;
    // ANCHOR_END: start

    let (leader, mut last) = next().await?;
    println!("{leader} counted to {last}, and is killed");
    // To drop a server is to kill it.
    servers.retain(|server| server.name() != leader);
    loop {
        let (server, count) = next().await?;
        anyhow::ensure!(count > last, "{server} counted {count} after {last}");
        if server != leader {
            println!("{server} went on with {count}");
            return Ok(());
        }
        last = count;
    }
}
