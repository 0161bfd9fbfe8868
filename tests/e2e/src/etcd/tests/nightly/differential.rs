//! Our store and etcd respond identically to random requests.

use crate::etcd::guarded::AuthPair;
use crate::etcd::pair::Pair;
use test_support::skip;

async fn compare(seed: u64) {
    let Some(mut pair) = Pair::start().await.expect("both start") else { return skip("etcd") };
    let compared = pair.compare(seed, 2000).await.unwrap_or_else(|difference| {
        panic!("{difference:#}\nagain: cargo xtask etcd --calls 2000 --seed {seed}")
    });
    assert!(compared.events > 400 && compared.refused > 100, "too little was compared: {compared:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_match_etcd() {
    compare(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_match_etcd_with_another_seed() {
    compare(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorization_of_random_users_matches_etcd() {
    let Some(mut guarded) = AuthPair::start().await.expect("both start") else { return skip("etcd") };
    let compared = guarded.compare(1, 3000).await.unwrap_or_else(|difference| {
        panic!("{difference:#}\nagain: cargo xtask etcd --users --calls 3000 --seed 1")
    });
    let counted = compared.logins > 30 && compared.allowed > 500 && compared.denied > 200;
    assert!(counted, "too little was compared: {compared:?}");
}
