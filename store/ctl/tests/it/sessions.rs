//! Tests that locks and elections outlive the member that the command first connected to.

use std::time::Duration;

use store_client::testing::DEADLINE;
use tokio::net::{TcpListener, TcpStream};

use crate::{Store, start};

/// Puts a proxy first among the endpoints. The returned future serves one connection until `fails` holds.
async fn failing_endpoint<F: Fn() -> bool>(store: &mut Store, fails: F) -> impl Future<Output = ()> + use<F> {
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let back = store.url.trim_start_matches("http://").to_owned();
    store.url = format!("http://{},{}", front.local_addr().unwrap(), store.url);
    async move {
        let (mut from, mut to) = (front.accept().await.unwrap().0, TcpStream::connect(back).await.unwrap());
        tokio::select! {
            ended = tokio::io::copy_bidirectional(&mut from, &mut to) => panic!("{ended:?}"),
            () = until(fails) => {}
        }
    }
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_moves_to_the_next_endpoint() {
    let (mut store, scratch) = (start().await, tempfile::tempdir().unwrap());
    let (held, failed) = (scratch.path().join("held"), scratch.path().join("failed"));
    let script = format!("touch {}; until [ -e {} ]; do sleep 0.01; done", held.display(), failed.display());
    let proxy = failing_endpoint(&mut store, || held.exists()).await;
    let failure = async {
        proxy.await;
        std::fs::write(&failed, "").unwrap();
    };
    let words = ["lock", "l", "sh", "-c", &script];
    let both = async { tokio::join!(store.run_ctl_with(&words, ""), failure) };
    tokio::time::timeout(DEADLINE, both).await.unwrap().0.unwrap();
    store.check("get l/ --prefix", "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_observer_moves_to_the_next_endpoint() {
    let (mut store, shown) = (start().await, crate::Shared::default());
    store.check("put e/1 first", "OK\n").await;
    let proxy = failing_endpoint(&mut store, || shown.text().contains("first")).await;
    let failure = async {
        proxy.await;
        store.check("put e/1 second", "OK\n").await;
        until(|| shown.text().ends_with("second\n")).await;
    };
    let mut out = shown.clone();
    tokio::select! {
        done = tokio::time::timeout(DEADLINE, failure) => done.unwrap(),
        ended = store.run(&["elect", "--listen", "e"], "", &mut out) => panic!("{ended:?}"),
    }
    assert_eq!(shown.text(), "e/1\nfirst\ne/1\nsecond\n");
}
