//! Tests mixed-version clusters. A member whose highest supported feature level is one lower simulates the
//! previous release.

use store::level::Level;
use store::{Dependencies, Listeners, Options, Server};

use crate::cluster::{Cluster, put_with_retries, wait_for, wait_until};
use crate::single::restart_with;

const BEFORE: Level = Level(Level::KNOWN.0 - 1);

fn knowing(level: Level) -> Dependencies {
    Dependencies { level: Some(level), ..Dependencies::default() }
}

impl Cluster {
    async fn run(&mut self, name: &str, program: Level) {
        self.stop(name).await;
        let server = restart_with(self.options[name].clone(), knowing(program)).await;
        self.servers.insert(name.to_owned(), server);
        put_with_retries(&self.handle(name), name, &program.to_string()).await;
    }

    fn levels(&self) -> Vec<Level> {
        self.servers.values().map(|server| server.handle().level()).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_can_be_rolled_back_before_the_last_member() {
    let adjust = |options: Options| options.configure(|it| it.upgrade_delay_s = 0);
    let mut cluster = Cluster::start_on(adjust, knowing(BEFORE)).await;
    put_with_retries(&cluster.handle("a"), "first", "1").await;
    wait_for("the level before", || (cluster.levels() == [BEFORE; 3]).then_some(())).await;
    for (name, program) in
        [("a", Level::KNOWN), ("b", Level::KNOWN), ("a", BEFORE), ("a", Level::KNOWN), ("b", BEFORE)]
    {
        cluster.run(name, program).await;
        assert_eq!(cluster.levels(), [BEFORE; 3], "{name} runs {program}");
    }
    cluster.run("b", Level::KNOWN).await;
    cluster.run("c", Level::KNOWN).await;
    wait_for("the cluster to rise", || (cluster.levels() == [Level::KNOWN; 3]).then_some(())).await;

    cluster.stop("c").await;
    let options = cluster.options["c"].clone();
    let expected = format!("the cluster is at level {}", Level::KNOWN);
    let start =
        async || Server::start_with(options.clone(), Listeners::bind(&options)?, knowing(BEFORE)).await;
    // Retry, because the data directory may still be locked at first.
    let is_refused = async || Box::pin(start()).await.unwrap_err().to_string().contains(&expected);
    wait_until("it to be refused for its level", is_refused).await;
    cluster.restart("c").await;
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_delay_applies_to_upgraded_clusters_but_not_new_ones() {
    let cluster = Cluster::on_simulated_disk().await;
    wait_for("the cluster to rise", || (cluster.levels() == [Level::KNOWN; 3]).then_some(())).await;

    let adjust = |options: Options| options.configure(|it| it.upgrade_delay_s = 3);
    let mut cluster = Cluster::start_on(adjust, knowing(BEFORE)).await;
    cluster.run("a", Level::KNOWN).await;
    cluster.run("b", Level::KNOWN).await;
    let before = tokio::time::Instant::now();
    cluster.run("c", Level::KNOWN).await;
    wait_for("the cluster to rise", || (cluster.levels() == [Level::KNOWN; 3]).then_some(())).await;
    assert!(before.elapsed().as_secs() >= 3, "until then each can go back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_upgrade_skips_its_delay_when_released() {
    let scratch = tempfile::tempdir().unwrap();
    let hold = scratch.path().join("pending");
    std::fs::write(&hold, "").unwrap();
    let adjust = |options: Options| options.configure(|it| it.upgrade_hold_file = Some(hold.clone()));
    let mut cluster = Cluster::start_on(adjust, knowing(BEFORE)).await;
    let before = cluster.levels();
    for name in ["a", "b", "c"] {
        cluster.run(name, Level::KNOWN).await;
    }
    assert_eq!(cluster.levels(), before);
    std::fs::remove_file(&hold).unwrap();
    wait_for("the cluster to rise", || (cluster.levels() == [Level::KNOWN; 3]).then_some(())).await;
}
