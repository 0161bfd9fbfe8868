//! Fixed seeds pass, a seed replays, and each known bug is found.

use std::process::Command;

use serde_json::Value;

/// What the program prints, if it succeeds.
fn simulate(arguments: &str) -> String {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kontiki-simulate-cluster"));
    let output = program.args(arguments.split(' ')).output().expect("it starts");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed
}

#[test]
fn three_servers_keep_the_invariants() {
    // Half of them with a short log.
    let printed = simulate("--seed 56 --seeds 16");
    for scenario in
        ["SlowLeader", "KilledLeader", "ManyTerms", "CutServer", "DeadNode", "LossyNode", "SilentNodes"]
    {
        assert!(printed.contains(&format!("scenario: {scenario}")), "{printed}");
    }
}

#[test]
fn a_lone_server_keeps_the_invariants() {
    simulate("--seed 224 --seeds 4");
}

#[test]
fn a_seed_gives_the_same_trace_whatever_ran_before_it() {
    let digest = |line: &str| serde_json::from_str::<Value>(line).unwrap()["digest"].as_u64().unwrap();
    let digests: Vec<u64> = simulate("--worker --seed 14 --seeds 2").lines().map(digest).collect();
    assert_ne!(digests[0], digests[1]);
    assert_eq!(digest(&simulate("--worker --seed 15 --seeds 1")), digests[1]);
    assert!(simulate("--loud --seed 15").ends_with(&format!("seed 15: {:016x}\n", digests[1])));
}

/// Each search begins at a seed that is known to find its bug, and goes on if a change of the code has moved that.
macro_rules! bugs {
    ($($name:ident: $bug:ident from $seed:literal,)*) => {
        $(#[test]
        fn $name() {
            print!("{}", simulate(concat!("--bug ", stringify!($bug), " --seeds 200 --seed ", $seed)));
        })*
    };
}

bugs! {
    a_slow_leader_ends_its_term: K1 from 0,
    terms_leak_their_caches: K2 from 1,
    a_cut_server_keeps_its_watches: K3 from 2,
    all_silent_nodes_are_evicted: K4 from 3,
    a_new_server_knows_no_custom_resources: K5 from 4,
    lists_go_back_in_time: K6 from 10,
    dead_nodes_keep_their_endpoints: K7 from 6,
    former_leaders_write: K8 from 0,
}
