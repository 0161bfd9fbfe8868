//! Runs openraft's storage test suite against the state machine on each engine.

use std::path::Path;
use std::sync::Arc;

use raft::disk::RealDisk;
use raft::{Environment, StateMachine, suite};
use store::engine::{memory::MemoryEngine, rocks::RocksEngine};
use store::machine::Machine;

#[tokio::test(flavor = "multi_thread")]
async fn the_storage_suite_of_openraft_passes_in_memory() {
    let make = |_directory: &Path| -> Arc<dyn StateMachine> {
        Arc::new(Machine::open(Arc::new(MemoryEngine::new())).unwrap())
    };
    suite(Environment::default(), make).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_storage_suite_of_openraft_passes_on_disk() {
    let make = |directory: &Path| -> Arc<dyn StateMachine> {
        Arc::new(Machine::open(Arc::new(RocksEngine::open(directory).unwrap())).unwrap())
    };
    suite(Environment::default(), make).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_storage_suite_of_openraft_passes_with_checkpoints() {
    let make = |directory: &Path| -> Arc<dyn StateMachine> {
        Arc::new(Machine::open(Arc::new(MemoryEngine::open(Arc::new(RealDisk), directory).unwrap())).unwrap())
    };
    suite(Environment::default(), make).await;
}
