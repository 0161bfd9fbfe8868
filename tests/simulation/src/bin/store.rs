//! The store simulation, run by `cargo xtask simulate`.

use std::ops::Range;

use clap::Parser;
use rand_of_mad_turmoil::SeedableRng;
use rand_of_mad_turmoil::rngs::StdRng;
use simulation_tests::Report;
use simulation_tests::driver::{Arguments, Simulation};
use simulation_tests::store::plan::plan;
use simulation_tests::store::run::run;

fn main() -> anyhow::Result<()> {
    let simulation =
        Simulation { command: "cargo xtask simulate", flags: &[], batch_seeds: 1, work: &work, cases: None };
    simulation.run(Arguments::parse(), |seed| {
        if std::env::var_os("RUST_LOG").is_some() {
            let filter = tracing_subscriber::EnvFilter::from_default_env();
            tracing_subscriber::fmt().with_env_filter(filter).without_time().init();
        }
        println!("{:#?}", plan(seed));
        Ok(simulate(seed, true))
    })
}

fn work(seeds: Range<u64>) -> anyhow::Result<()> {
    println!("{}", serde_json::to_string(&simulate(seeds.start, false))?);
    Ok(())
}

fn simulate(seed: u64, loud: bool) -> Report {
    let plan = plan(seed);
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(plan.seed));
    run(&plan, loud).unwrap_or_else(|failure| Report::failed(seed, failure))
}
