//! Runs each target on its seeds, its corpus and mutations of both. The mutations are fixed, except in soak
//! runs.

#![expect(clippy::unwrap_used, reason = "a test may panic")]

use std::path::Path;

use fuzz_tests::TARGETS;

fn corpus(name: &str) -> Vec<Vec<u8>> {
    let here = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    let directory = Path::new(&here).join("corpus").join(name);
    let Ok(files) = std::fs::read_dir(directory) else { return Vec::new() };
    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
}

fn check(name: &str) {
    let target = fuzz_tests::target(name).unwrap();
    let mut seeds = (target.seeds)();
    assert!(!seeds.is_empty(), "{name} has no seeds");
    seeds.extend(corpus(name));
    test_support::fuzz(seeds, &target.run);
}

macro_rules! targets {
    ($($test:ident: $name:literal,)*) => {
        $(#[test] fn $test() { check($name); })*

        #[test]
        fn every_target_is_run() {
            let run = [$($name),*];
            let missing: Vec<_> = TARGETS.iter().map(|target| target.name).filter(|name| !run.contains(name)).collect();
            assert!(missing.is_empty(), "{missing:?}");
        }
    };
}

targets! {
    peer_frames: "peer-frame",
    client_requests: "client-request",
    services: "service",
    tokens: "token",
    certificates: "certificate",
    acquaintances: "acquaintances",
    snapshot_streams: "snapshot-stream",
    log_records: "log-record",
    log_segments: "log-segment",
    commands: "command",
    state_records: "state-record",
    state_content: "state-content",
    images: "image",
    images_of_the_engine: "engine-image",
    manifests_of_backups: "backup-manifest",
    snapshots_of_etcd: "etcd-snapshot",
    settings: "settings",
    machines: "machine",
    cel: "cel",
    protobuf: "protobuf",
    json_patch: "json-patch",
    merge_patch: "merge-patch",
    strategic_merge_patch: "strategic-merge-patch",
    server_side_apply: "server-side-apply",
    label_selector: "label-selector",
    field_selector: "field-selector",
    ingress_path: "ingress-path",
}
