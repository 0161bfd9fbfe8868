//! Tests `check` and the compatibility commands `defrag` and `downgrade`.

use super::{Shared, start};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_is_judged_and_cleaned_up() {
    let store = start().await;
    let shared = Shared::default();
    let words = ["check", "perf", "--duration", "1s", "--auto-compact", "--auto-defrag"];
    // The check may fail on a busy machine, but it prints its report either way.
    let outcome = store.run(&words, "", &mut shared.clone()).await;
    let text = shared.text();
    for part in
        ["Compacted with revision", "nothing to defragment", "Throughput", "Slowest request", "Stddev"]
    {
        assert!(text.contains(part), "{text}");
    }
    match outcome {
        Ok(()) => assert!(text.ends_with("\nPASS\n"), "{text}"),
        Err(error) => assert!(text.ends_with("\nFAIL\n") && error.contains("too slow"), "{error}: {text}"),
    }
    store.check("get --prefix --count-only", "0\n").await;
    store.check("put /etcdctl-check-perf/mine 1", "OK\n").await;
    assert_eq!(store.exit_code(&["check", "perf"], "").await, 3);
    store.check("get --prefix --count-only", "1\n").await;
    assert_eq!(store.exit_code(&["check", "perf", "--prefix", ""], "").await, 128);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datascale_reports_memory_use() {
    let store = start().await;
    let text = store.run_ctl("check datascale --keys 300").await.unwrap();
    let (begin, end) = text.split_once('\n').unwrap();
    assert_eq!(
        begin,
        "Start data scale check for work load [300 key-value pairs, 1024 bytes per key-value, 50 concurrent clients]."
    );
    assert!(end.starts_with("PASS: Approximate system memory used : ") && end.ends_with(" MB.\n"), "{end}");
    store.check("get --prefix --count-only", "0\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compatibility_commands_explain_their_result() {
    let store = start().await;
    store
        .check(
            "defrag --cluster",
            "There is nothing to defragment: space is reclaimed when revisions are compacted.\n",
        )
        .await;
    store.refuse("downgrade validate 3.5", "invalid downgrade target version").await;
    store.refuse("downgrade enable older", "wrong downgrade target version format").await;
    store.check("downgrade cancel", "Downgrade cancel success, cluster version 3.6\n").await;
}
