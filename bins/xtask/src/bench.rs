//! `cargo xtask bench NAME`: builds the binaries and runs a benchmark.

use crate::cargo::cargo;

/// Command-line options of the `bench` task.
#[derive(clap::Args)]
pub struct Options {
    /// The build profile. `dist` is what `make dist` publishes; `release-incremental` rebuilds fastest.
    #[arg(long, default_value = "release", value_parser = ["release", "dist", "release-incremental"])]
    profile: String,
    /// A benchmark from tests/bench/README.md, `timing`, or `report` to generate docs/performance.md, followed
    /// by its arguments, such as --quick or --help.
    #[arg(required = true, trailing_var_arg = true, value_name = "NAME")]
    command: Vec<String>,
}

/// Builds and runs the benchmark.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let profile = ["--profile", options.profile.as_str()];
    let name = options.command[0].as_str();
    if name == "timing" {
        anyhow::ensure!(options.command.len() == 1, "`timing` takes no arguments");
        // These measurements are part of integration tests, whose fault injection they need.
        let tests = "-p kontiki-raft -p kontiki-store --test * -- nightly::timing:: --nocapture";
        return cargo(&["test"].into_iter().chain(profile).chain(tests.split(' ')).collect::<Vec<_>>());
    }
    // Use one target directory, so that the benchmark finds `kontiki` next to its own binary.
    let mut packages = vec!["--package", "kontiki-cli", "--package", "bench", "--bins"];
    if name == "scheduler" {
        packages.extend(["--package", "kontiki-scheduler-bin"]);
    }
    if ["console", "idle", "overhead", "report"].contains(&name) {
        anyhow::ensure!(crate::console::build()?, "failed to build the console assets");
    }
    cargo(&[&["build"], &profile[..], &packages].concat())?;
    let program = ["--package", "bench", "--bin", "kontiki-bench", "--"];
    let mut run = [&["run"], &profile[..], &program].concat();
    run.extend(options.command.iter().map(String::as_str));
    cargo(&run)
}
