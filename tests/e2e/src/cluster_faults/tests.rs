//! A short run of `cargo xtask chaos`. `make soak` runs a longer one with all faults enabled.

use anyhow::Context;
use clap::Parser;
use harness::require;

use super::{Arguments, run};

#[test]
fn a_cluster_under_load_keeps_its_invariants_through_faults_and_leaks_nothing() -> anyhow::Result<()> {
    require!(Root);
    let line = "chaos --faults kill-server,kill-agent,cut-peers,pause-majority --seconds-max 5";
    run(&Arguments::try_parse_from(line.split(' '))?)
        .with_context(|| format!("to repeat it: cargo xtask {line}"))
}
