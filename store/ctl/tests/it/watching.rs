//! `watch`, from the command line and from standard input.

use clap::Parser;
use tokio::io::{AsyncWriteExt, BufReader, duplex};

use super::{DEADLINE, Shared, start};
use crate::members::{put_with_retries, start_three};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_runs_a_command_for_each_change() {
    let store = start().await;
    let scratch = tempfile::tempdir().unwrap();
    let log = scratch.path().join("log").display().to_string();
    store.check("put w 1", "OK\n").await;
    store.check("del w", "1\n").await;
    let script = format!("echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE >> {log}");
    let words = ["watch", "w", "--rev", "1", "--", "sh", "-c", &script];
    let lines = |_: &str| std::fs::read_to_string(&log).is_ok_and(|text| text.lines().count() == 2);
    assert_eq!(store.see(&words, lines).await, "PUT\nw\n1\nDELETE\nw\n\n");
    assert_eq!(std::fs::read_to_string(&log).unwrap(), "\"PUT\" \"w\" \"1\"\n\"DELETE\" \"w\" \"\"\n");
    let output =
        store.see(&["watch", "w", "--rev", "1", "-w", "fields"], |text| text.matches("Lease").count() == 2);
    assert!(output.await.contains("\"Type\" : DELETE\n\"Key\" : \"w\"\n\"CreateRevision\" : 0\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_are_typed() {
    let store = start().await;
    let scratch = tempfile::tempdir().unwrap();
    let log = scratch.path().join("log").display().to_string();
    store.check("put a 1", "OK\n").await;
    let (mut keyboard, input) = duplex(1 << 10);
    let shared = Shared::default();
    let mut out = shared.clone();
    let typing = async {
        let mut seen = String::new();
        let mut until = async |line: String, expected: &str| {
            keyboard.write_all(line.as_bytes()).await.unwrap();
            seen += expected;
            while shared.text() != seen {
                assert!(seen.starts_with(&shared.text()), "{seen}\nbut\n{}", shared.text());
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        // Invalid lines are reported on stderr, and the command continues.
        until("progress\nget a\nwatch 'a\n\nwatch a --rev 1\n".to_owned(), "PUT\na\n1\n").await;
        until(format!("watch b --prefix --rev 1 -- sh -c 'echo $ETCD_WATCH_KEY >> {log}'\n"), "").await;
        store.check("put b1 2", "OK\n").await;
        until(String::new(), "PUT\nb1\n2\n").await;
        store.check("put a 3", "OK\n").await;
        until(String::new(), "PUT\na\n3\n").await;
        until("progress\n".to_owned(), "progress notify: 4\n").await;
        // A watch on a compacted revision is canceled without affecting the others.
        store.check("compact 4", "compacted revision 4\n").await;
        until("watch a --rev 1\nwatch c --prev-kv\nprogress\n".to_owned(), "progress notify: 4\n").await;
        store.check("put c 4", "OK\n").await;
        until(String::new(), "PUT\nc\n4\n").await;
        keyboard.shutdown().await.unwrap();
        std::future::pending::<()>().await;
    };
    let watch = store.attempt(&["watch", "-i"], BufReader::new(input), &mut out);
    let ended = tokio::select! {
        ended = watch => ended.unwrap().unwrap_err(),
        () = typing => unreachable!("it waits for the end of the watch"),
        () = tokio::time::sleep(DEADLINE) => panic!("it took too long: {}", shared.text()),
    };
    assert_eq!((ended.exit_code(), ended.to_string().contains("EOF")), (3, true), "{ended}");
    assert_eq!(std::fs::read_to_string(&log).unwrap(), "\"b1\"\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_watch_reports_an_error() {
    let store = start().await;
    for value in ["1", "2"] {
        store.check(&format!("put a {value}"), "OK\n").await;
    }
    store.check("compact 3", "compacted revision 3\n").await;
    let error = store.run_ctl("watch a --rev 1").await.unwrap_err();
    // The error omits the cancellation reason, which the command already printed on stderr.
    assert!(error.contains("watch is canceled by the server"), "{error}");
    assert_eq!(store.exit_code(&["watch", "a", "--rev", "1"], "").await, 5);
    store.refuse("watch a -i", "cannot be used with").await;
}

/// Repeatedly puts a value until the watch prints it.
async fn told(shared: &Shared, kv: &store::Handle, value: &str) {
    while !shared.text().lines().any(|line| line == value) {
        put_with_retries(kv, "k", value).await;
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_resumes_after_losing_its_member() {
    let scratch = tempfile::tempdir().unwrap();
    let (mut servers, urls) = start_three(scratch.path()).await;
    // Wait for a leader first, because a leaderless member rejects the watch.
    put_with_retries(&servers["a"].handle(), "other", "").await;
    let all = urls.join(",");
    let arguments = super::Arguments::try_parse_from(["kontiki", "watch", "k", "--endpoints", &all]);
    let shared = Shared::default();
    let (mut out, mut nothing) = (shared.clone(), &b""[..]);
    let watching = store_ctl::run_with(arguments.unwrap().command, &mut nothing, &mut out);
    let story = async {
        told(&shared, &servers["a"].handle(), "before").await;
        // Stop the member at the first endpoint, which the watch is connected to.
        drop(servers.remove("a"));
        told(&shared, &servers["b"].handle(), "after").await;
    };
    tokio::select! {
        ended = watching => panic!("the watch ended: {ended:?}"),
        told = tokio::time::timeout(DEADLINE, story) => told.unwrap(),
    }
}
