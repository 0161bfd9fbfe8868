//! `cargo xtask bench NAME`: builds the binaries and runs a benchmark.

use crate::cargo::cargo;

/// Command-line options of the `bench` task.
#[derive(clap::Args)]
pub struct Options {
    /// The build profile. `dist` is what `make dist` publishes; `release-incremental` rebuilds fastest.
    #[arg(long, default_value = "release", value_parser = ["release", "dist", "release-incremental"])]
    profile: String,
    /// A benchmark from tests/bench/README.md, `timing`, or `report` to generate docs/performance.md.
    name: String,
    /// Arguments for the benchmark, such as --quick or --help.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Builds and runs the benchmark.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let profile = ["--profile", options.profile.as_str()];
    if options.name == "timing" {
        // These measurements are part of integration tests, whose fault injection they need.
        let tests = "-p kontiki-raft -p kontiki-store --test * -- nightly::timing:: --nocapture";
        return cargo(&["test"].into_iter().chain(profile).chain(tests.split(' ')).collect::<Vec<_>>());
    }
    // Use one target directory, so that the benchmark finds `kontiki` next to its own binary.
    let mut packages = vec!["--package", "kontiki-cli", "--package", "bench", "--bins"];
    if options.name == "scheduler" {
        packages.extend(["--package", "kontiki-scheduler-bin"]);
    }
    if ["console", "idle", "overhead", "report"].contains(&options.name.as_str()) {
        anyhow::ensure!(crate::console::build()?, "failed to build the console assets");
    }
    cargo(&[&["build"], &profile[..], &packages].concat())?;
    let program = ["--quiet", "--package", "bench", "--bin", "kontiki-bench", "--"];
    let mut run = [&["run"], &profile[..], &program].concat();
    run.push(&options.name);
    run.extend(options.arguments.iter().map(String::as_str));
    cargo(&run)
}
