//! Tests commands against a store that requires mutual TLS.

use std::path::Path;

use super::{Store, start};
use crate::members::{self, Files, TestCa};

/// Starts a store with a certificate issued by the CA `ours`. Returns the store and valid client credentials.
async fn start_with_tls(scratch: tempfile::TempDir, ours: &TestCa) -> (Store, Files) {
    let [member, client] = ["member", "client"].map(|name| ours.issue(&scratch.path().join(name)));
    let (server, url) = members::start_with_tls(&scratch.path().join("data"), member.tls()).await;
    (Store { _server: server, _scratch: scratch, url }, client)
}

fn word(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_are_verified_by_default() {
    let scratch = tempfile::tempdir().unwrap();
    let (ours, other) = (TestCa::new("ours"), TestCa::new("other"));
    let stranger = other.issue(&scratch.path().join("stranger"));
    let (mut store, Files { ca, cert, key }) = start_with_tls(scratch, &ours).await;
    let tls_flags = ["--cert", word(&cert), "--key", word(&key)];
    let run_ctl = async |store: &Store, words: &[&str]| store.run_ctl_with(words, "").await;
    let base = [&["put", "k", "v"], &tls_flags[..]].concat();

    let known = [&base[..], &["--cacert", word(&ca)]].concat();
    assert_eq!(run_ctl(&store, &known).await.as_deref(), Ok("OK\n"));
    let unknown = [&base[..], &["--cacert", word(&stranger.ca)]].concat();
    assert!(run_ctl(&store, &unknown).await.unwrap_err().starts_with("cannot reach https://"));
    let insisting = [&unknown[..], &["--insecure-skip-tls-verify"]].concat();
    assert_eq!(run_ctl(&store, &insisting).await.as_deref(), Ok("OK\n"));
    // The flag only skips server verification. The client still needs a certificate.
    let nobody = ["get", "k", "--insecure-skip-tls-verify"];
    run_ctl(&store, &nobody).await.unwrap_err();

    store.url = store.url.replace("https://", "");
    assert_eq!(run_ctl(&store, &insisting).await.as_deref(), Ok("OK\n"), "TLS is meant without saying https");
    let plain = [&insisting[..], &["--insecure-transport"]].concat();
    run_ctl(&store, &plain).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_is_kept_over_tls() {
    let source = start().await;
    let ours = TestCa::new("ours");
    let (destination, Files { ca, cert, key }) = start_with_tls(tempfile::tempdir().unwrap(), &ours).await;
    source.check("put app/a 1", "OK\n").await;
    let tls = ["--dest-cacert", word(&ca), "--dest-cert", word(&cert), "--dest-key", word(&key)];
    let mirror = [&["make-mirror", &destination.url][..], &tls].concat();
    let watch = ["watch", "--prefix", "app/", "--rev", "1"];
    let tls_flags = ["--cacert", word(&ca), "--cert", word(&cert), "--key", word(&key)];
    let watch = [&watch[..], &tls_flags].concat();
    tokio::select! {
        ended = source.run_ctl_with(&mirror, "") => panic!("the mirror ended: {ended:?}"),
        copied = destination.see(&watch, |text| text == "PUT\napp/a\n1\n") => drop(copied),
    }
}
