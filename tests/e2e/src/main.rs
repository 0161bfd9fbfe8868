//! Long randomized runs: `cargo xtask faults`, `chaos` and `etcd`, and the system fuzzer.

use clap::Parser;
use e2e::{cluster_faults, etcd, fuzz, store_faults};

#[derive(Parser)]
enum Command {
    Faults(store_faults::stress::Arguments),
    Chaos(cluster_faults::Arguments),
    Etcd(etcd::stress::Arguments),
    Fuzz(fuzz::Arguments),
}

fn main() -> anyhow::Result<()> {
    match Command::parse() {
        Command::Faults(arguments) => store_faults::isolated(store_faults::stress::run(&arguments)),
        Command::Chaos(arguments) => cluster_faults::run(&arguments),
        Command::Etcd(arguments) => etcd::stress::run(arguments),
        Command::Fuzz(arguments) => fuzz::run(&arguments),
    }
}
