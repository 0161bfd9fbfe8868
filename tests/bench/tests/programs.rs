//! Smoke tests for the benchmarks. The measured values are not checked.

use std::{
    path::Path,
    process::{Command, Stdio},
};

fn bench() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki-bench"));
    command.stdin(Stdio::null());
    command
}

/// Runs a benchmark with its temporary files in `dir`, and returns its output.
fn measure(dir: &Path, arguments: &[&str]) -> String {
    harness::isolate().expect("the test can be isolated");
    harness::process::output(bench().args(arguments).env("TMPDIR", dir)).expect("the benchmark succeeds")
}

#[test]
fn every_benchmark_has_help() {
    for program in [
        "start",
        "fixture",
        "pod",
        "failover",
        "api",
        "scheduler",
        "store",
        "net",
        "node",
        "scale",
        "three-servers",
        "idle",
        "overhead",
        "console",
    ] {
        let output = bench().args([program, "--help"]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("--quick"), "{program}: {text}");
    }
}

#[test]
fn three_servers_reject_a_run_that_cannot_succeed() {
    for (arguments, error) in [
        ("--nodes=1 --pods=91", "must not exceed 90"),
        ("--nodes=3 --steps=2 --pods=300", "must not exceed 180"),
        ("--pods=0 --churn=10", "--churn must not exceed --pods"),
        ("--rounds=0", "invalid value"),
        ("--idle-seconds=0", "invalid value"),
        ("--upstream --peer=/missing", "the peer /missing is incomplete"),
        ("--upstream", "--upstream requires"),
    ] {
        let mut command = bench();
        // A run that is wrongly accepted fails at once, because this binary is no server.
        command.arg("three-servers").args(arguments.split(' ')).env("KONTIKI", "/bin/false");
        for variable in ["PATH", "KONTIKI_PEERS", "KUBE_APISERVER"] {
            command.env_remove(variable);
        }
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && text.contains(error), "{arguments}: {text}");
    }
}

#[test]
fn a_store_is_benchmarked_and_cleaned_up() {
    let dir = tempfile::tempdir().unwrap();
    let only = "put-cpu,syncs,reads,txn,in-process,events,watchers,full-range,replication";
    let text = measure(dir.path(), &["store", "--quick", "--seconds", "0.1", "--no-peer", "--only", only]);
    for row in ["fdatasync of", "a call, 1 client"].into_iter().chain(only.split(',')) {
        assert!(text.lines().any(|line| line.trim_start().starts_with(row)), "no {row:?} in: {text}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "something is left behind");
}

#[test]
fn an_api_server_is_benchmarked_and_cleaned_up() {
    let dir = tempfile::tempdir().unwrap();
    let only = "write-cpu,apply,get,list,list-memory,events,fresh-list,delete,restart,leases";
    let text =
        measure(dir.path(), &["api", "--quick", "--pods", "50", "--no-peer", "--no-pin", "--only", only]);
    for row in only.split(',') {
        assert!(
            text.lines().any(|line| line.trim_start().split(':').next() == Some(row)),
            "no {row:?} in: {text}"
        );
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "something is left behind");
}

#[test]
fn a_node_is_benchmarked_and_cleaned_up() {
    use harness::Need::{Kubectl, Program, Root};
    if harness::missing(&[Root, Kubectl, Program("python3"), Program("busybox")]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let text = measure(dir.path(), &["node", "--quick", "--no-peer"]);
    for (target, rows) in
        [("streams:", 3), ("execs:", 1), ("pull:", 1), ("logs:", 1), ("job:", 1), ("pods:", 5)]
    {
        assert_eq!(text.lines().filter(|line| line.trim_start().starts_with(target)).count(), rows, "{text}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "something is left behind");
}

#[test]
fn a_small_cluster_is_measured_and_drawn() {
    let dir = tempfile::tempdir().unwrap();
    let picture = dir.path().join("scale.svg");
    let text =
        measure(dir.path(), &["scale", "--quick", "--no-peer", "--picture", picture.to_str().unwrap()]);
    let targets = ["pods:", "updates:", "memory:", "idle:", "restart:", "latency:"];
    let is_target = |line: &&str| targets.iter().any(|target| line.trim_start().starts_with(target));
    let rows: Vec<_> = text.lines().filter(is_target).collect();
    assert!(
        rows.len() > 10 && rows.iter().all(|row| !row.split_whitespace().any(|cell| cell == "-")),
        "{text}"
    );
    assert!(std::fs::read_to_string(picture).unwrap().contains("<circle"));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "something is left behind");
}

#[test]
fn three_servers_are_measured_for_the_report() {
    harness::isolate().unwrap();
    let root = tempfile::tempdir().unwrap();
    let template = "\n## Servers\n{{bench small: three-servers --quick --no-peer --churn=10}}\n";
    std::fs::create_dir_all(root.path().join("tests/bench")).unwrap();
    std::fs::write(root.path().join("tests/bench/page.md"), template).unwrap();
    std::fs::write(root.path().join("README.md"), "").unwrap();
    harness::process::output(bench().args(["report", "--commit=test"]).current_dir(&root)).unwrap();
    let page = std::fs::read_to_string(root.path().join("docs/performance.md")).unwrap();
    for row in [
        "| CPU per pod until Ready |",
        "| idle disk writes ",
        " after churn |",
        "| size of a backup |",
        "| failover ",
    ] {
        assert!(page.contains(row), "no {row:?} in: {page}");
    }
    assert!(root.path().join("tests/bench/results/small.json").exists());
}
