//! Tests that injected faults take effect and that the cluster recovers without data loss.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tokio::time::{sleep, timeout};

use super::{
    Cluster, Error, limits,
    tests::{create_map, deploy},
    wait_for,
};
use crate::{Context, ControlPlane, Permissions, Plugin, PluginError};

fn bare() -> crate::Builder {
    ControlPlane::builder().without_controllers().without_scheduler()
}

/// Returns a ConfigMap client that uses a new connection.
fn maps(cluster: &Cluster) -> Api<ConfigMap> {
    Api::default_namespaced(cluster.client().unwrap())
}

async fn write(cluster: &Cluster, name: &str) -> store::Revision {
    let map = create_map(&maps(cluster), name).await.unwrap();
    store::Revision(map.metadata.resource_version.unwrap().parse().unwrap())
}

fn revision(cluster: &Cluster, name: &str) -> store::Revision {
    cluster.servers().iter().find(|server| server.name() == name).unwrap().store().unwrap().revision()
}

#[tokio::test]
async fn a_single_server_restarts_with_its_data_address_and_nodes() {
    let control_plane = ControlPlane::builder().configure(|options| options.leadership_s = 3);
    let mut cluster = Cluster::builder().control_plane(control_plane).nodes(1).start().await.unwrap();
    write(&cluster, "before").await;
    let has_ended = cluster.servers()[0].tasks.exit_signal().clone();
    cluster.restart("server-1").await.unwrap();
    assert!(has_ended.is_cancelled());
    maps(&cluster).get("before").await.unwrap();
    deploy(cluster.client().unwrap(), "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_faulty_leader_misses_writes_and_catches_up() {
    let mut cluster = Cluster::builder().control_plane(bare()).servers(3).start().await.unwrap();
    let killed = cluster.kill_leader().await.unwrap();
    let written = write(&cluster, "kill").await;
    cluster.restart(&killed).await.unwrap();
    assert!(revision(&cluster, &killed) >= written);

    for fault in ["pause", "partition"] {
        let leader = cluster.leader().await.unwrap().name().to_owned();
        match fault {
            "pause" => cluster.pause(&leader).await.unwrap(),
            _ => cluster.partition(&[&leader]).await.unwrap(),
        }
        assert_ne!(cluster.leader().await.unwrap().name(), leader);
        let written = write(&cluster, fault).await;
        // The load balancer must not send new connections to the faulty server.
        for _ in 0..3 {
            timeout(limits::WAIT_MAX, maps(&cluster).get(fault)).await.unwrap().unwrap();
        }
        assert!(revision(&cluster, &leader) < written, "{fault}");
        cluster.heal().await.unwrap();
        assert!(revision(&cluster, &leader) >= written, "{fault}");
    }

    cluster.partition(&["server-1"]).await.unwrap();
    cluster.pause("server-2").await.unwrap();
    assert!(matches!(cluster.leader().await, Err(Error::NoMajority)));
    cluster.restart("server-2").await.unwrap();
    maps(&cluster).get("kill").await.unwrap();
}

struct Ticker(Arc<AtomicU64>);

#[async_trait::async_trait]
impl Plugin for Ticker {
    fn name(&self) -> &str {
        "ticker"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new()
    }

    async fn run(&self, _context: Context) -> Result<(), PluginError> {
        loop {
            self.0.fetch_add(1, Ordering::Relaxed);
            sleep(limits::POLL).await;
        }
    }
}

#[tokio::test]
async fn a_pause_freezes_requests_and_plugins() {
    let ticks = Arc::new(AtomicU64::new(0));
    let count = || ticks.load(Ordering::Relaxed);
    let control_plane = bare().plugin(Ticker(Arc::clone(&ticks)));
    let mut cluster = Cluster::builder().control_plane(control_plane).start().await.unwrap();
    wait_for("a tick", || std::future::ready((count() > 0).then_some(()))).await.unwrap();
    cluster.pause("server-1").await.unwrap();
    let (frozen, maps) = (count(), maps(&cluster));
    let mut request = Box::pin(create_map(&maps, "delayed"));
    assert!(timeout(Duration::from_millis(300), &mut request).await.is_err());
    assert_eq!(count(), frozen);
    cluster.heal().await.unwrap();
    request.await.unwrap();
    wait_for("another tick", || std::future::ready((count() > frozen).then_some(()))).await.unwrap();
}

#[tokio::test]
async fn a_server_that_fails_by_itself_ends_the_run_with_its_error() {
    let mut cluster = Cluster::builder().control_plane(bare()).start().await.unwrap();
    cluster.restart("server-1").await.unwrap();
    cluster.servers[0].tasks.spawn_essential("a task", async { Err(crate::Error::NotGeneric) });
    let ended = timeout(limits::WAIT_MAX, cluster.run()).await.unwrap();
    assert!(matches!(ended, Err(Error::ControlPlane(crate::Error::NotGeneric))), "{ended:?}");
}
