//! Members of different versions: one that knows a level less stands for the program before.

use std::time::Duration;

use store::level::Level;
use store::{Listeners, Options, Seams, Server};
use store_client::testing::DEADLINE;

use crate::cluster::{Cluster, put_surely, undisturbed, wait_for};
use crate::single::restart_with;

const BEFORE: Level = Level(Level::KNOWN.0 - 1);

fn knowing(level: Level) -> Seams {
    Seams { level: Some(level), ..Seams::default() }
}

impl Cluster {
    async fn run(&mut self, name: &str, program: Level) {
        self.servers.remove(name).unwrap().stop().await.unwrap();
        let server = restart_with(self.options[name].clone(), knowing(program)).await;
        self.servers.insert(name.to_owned(), server);
        put_surely(&self.handle(name), name, &program.to_string()).await;
    }

    fn levels(&self) -> Vec<Level> {
        self.servers.values().map(|server| server.handle().level()).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_upgraded_one_at_a_time_and_can_go_back_before_the_last() {
    let scratch = tempfile::tempdir().unwrap();
    let adjust = |options| Options { upgrade_delay_s: 0, ..options };
    let mut cluster = Cluster::start_on(scratch.path(), adjust, knowing(BEFORE)).await;
    put_surely(&cluster.handle("a"), "first", "1").await;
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

    cluster.servers.remove("c").unwrap().stop().await.unwrap();
    let options = cluster.options["c"].clone();
    let expected = format!("the cluster is at level {}", Level::KNOWN);
    let refused = async {
        let start =
            async || Server::start_with(options.clone(), Listeners::bind(&options)?, knowing(BEFORE)).await;
        // Until then its directory may still be in use.
        while !start().await.unwrap_err().to_string().contains(&expected) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, refused).await.expect("it is refused for its level");
    let newest = restart_with(cluster.options["c"].clone(), Seams::default()).await;
    cluster.servers.insert("c".to_owned(), newest);
    cluster.agree().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_waits_for_nothing_and_an_upgraded_one_for_its_delay() {
    let scratch = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_on(&scratch.path().join("new"), |options| options, undisturbed()).await;
    wait_for("the cluster to rise", || (cluster.levels() == [Level::KNOWN; 3]).then_some(())).await;

    let adjust = |options| Options { upgrade_delay_s: 3, ..options };
    let mut cluster = Cluster::start_on(&scratch.path().join("old"), adjust, knowing(BEFORE)).await;
    cluster.run("a", Level::KNOWN).await;
    cluster.run("b", Level::KNOWN).await;
    let before = tokio::time::Instant::now();
    cluster.run("c", Level::KNOWN).await;
    wait_for("the cluster to rise", || (cluster.levels() == [Level::KNOWN; 3]).then_some(())).await;
    assert!(before.elapsed().as_secs() >= 3, "until then each can go back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_cluster_rises_without_its_delay_when_it_is_released() {
    let scratch = tempfile::tempdir().unwrap();
    let hold = scratch.path().join("pending");
    std::fs::write(&hold, "").unwrap();
    let adjust = |options| Options { upgrade_hold_file: Some(hold.clone()), ..options };
    let mut cluster = Cluster::start_on(scratch.path(), adjust, knowing(BEFORE)).await;
    let before = cluster.levels();
    for name in ["a", "b", "c"] {
        cluster.run(name, Level::KNOWN).await;
    }
    assert_eq!(cluster.levels(), before);
    std::fs::remove_file(&hold).unwrap();
    wait_for("the cluster to rise", || (cluster.levels() == [Level::KNOWN; 3]).then_some(())).await;
}
