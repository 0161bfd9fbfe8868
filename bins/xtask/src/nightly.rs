//! `cargo xtask nightly`: every test that `make test` omits, in named parts.

use std::process::{Command, ExitCode};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use clap::builder::PossibleValuesParser;

use crate::cargo::{root, target_directory};
use crate::nextest;
use crate::summary::Summary;
use crate::verify::{self, Step};
use Suite::{Other, Seeded, SeededAndTests, SeededTests, Tests};

/// Command-line options of the `nightly` task.
#[derive(clap::Args)]
pub struct Options {
    /// The parts to run. Defaults to all.
    #[arg(value_parser = PossibleValuesParser::new(PARTS.iter().map(|(name, ..)| *name)))]
    parts: Vec<String>,
    /// Print the names of the parts instead of running them.
    #[arg(long)]
    list: bool,
    /// The first seed of the randomized parts. Defaults to the current time.
    #[arg(long)]
    seed: Option<u64>,
}

enum Suite {
    /// The tests in `nightly` modules that match this nextest filter, unless an earlier part has them.
    Tests(&'static str),
    /// The randomized tests of `make test`, with a fresh seed.
    SeededTests,
    /// Command lines to run with a fresh seed.
    Seeded(&'static [&'static str]),
    /// `Seeded`, followed by `Tests`.
    SeededAndTests(&'static [&'static str], &'static str),
    Other(Step),
}

/// Each part's name, the groups of `setup.sh` that it needs in addition to `test`, and its tests.
const PARTS: &[(&str, &str, Suite)] = &[
    // Requires the simulations to detect each bug in tests/bugs.
    ("known-bugs", "", Other(|_| run_script("tests/bugs/run.sh"))),
    ("fixed-seeds", "", Tests("package(simulation-tests)")),
    ("fresh-seeds", "", Seeded(SIMULATIONS)),
    ("pairs", "", Seeded(PAIRS)),
    ("randomized", "", SeededTests),
    ("stress", "", Seeded(STRESS)),
    ("store-faults", "", Tests("test(/^store_faults::/)")),
    ("crashes", "", Tests("test(/^(crash|crashes)::/)")),
    ("settings", "machines containerd", Tests("test(/^settings::/)")),
    ("book", "machines dist", Tests("test(/^book::/)")),
    ("chaos", "go", Tests("test(/^chaos::/)")),
    ("operator-bugs", "", Other(|_| operator_bugs())),
    ("timing", "", Tests("test(nightly::timing::)")),
    ("console", "browser", Tests("test(nightly::console::)")),
    ("lifecycle", "machines", Tests("test(nightly::lifecycle::)")),
    ("upgrade", "machines", Other(upgrade)),
    ("disaster-recovery", "machines", Tests("test(nightly::disaster_recovery::)")),
    ("volume-recovery", "machines", Tests("test(nightly::volume_recovery::)")),
    ("matrix", "machines", SeededAndTests(MATRIX, "test(nightly::matrix::)")),
    ("container", "machines container", Tests("test(nightly::container::)")),
    ("parity", "containerd parity", Tests("test(nightly::parity::)")),
    ("kubelet", "containerd parity", Tests("test(nightly::kubelet::)")),
    ("controllers", "parity", Tests("test(nightly::controller_manager::)")),
    ("updates", "parity", Tests("test(nightly::api_server::)")),
    ("upstream", "upstream", Tests("test(nightly::upstream::)")),
    // This must follow all other filters. It ensures that every test has a part.
    ("other", "machines software", Tests("all()")),
    ("emulated", "machines", Other(|_| emulated())),
    ("doctests", "", Other(|_| verify::quick("test", "--doc --no-fail-fast"))),
    ("rustdoc", "", Other(verify::rustdoc)),
    ("advisories", "check", Other(verify::advisories)),
    ("macos", "macos", Other(|_| run_script("bins/xtask/macos.sh"))),
    ("arm64", "arm64", Other(|_| run_script("tests/e2e/machines/arm64.sh"))),
    ("external-crate", "", Other(|_| run_script("bins/xtask/embedder.sh"))),
];

const SIMULATIONS: &[&str] = &[
    "kontiki-simulate --seeds 400",
    "kontiki-simulate-cluster --seeds 200",
    "kontiki-simulate-cluster --recovery --seeds 300",
    "kontiki-simulate-cluster --sets --seeds 100",
];

const PAIRS: &[&str] = &["kontiki-simulate-cluster --recovery --pairs"];

const MATRIX: &[&str] = &["kontiki-simulate-cluster --matrix"];

const STRESS: &[&str] = &[
    "kontiki-stress faults --runs 50",
    "kontiki-stress chaos --minutes 5",
    "kontiki-stress fuzz --minutes 15",
    "kontiki-stress etcd --calls 10000",
    "kontiki-stress etcd --users --calls 10000",
];

/// Runs or lists the selected parts.
pub fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let is_selected = |name: &str| options.parts.is_empty() || options.parts.iter().any(|part| part == name);
    let parts = PARTS.iter().enumerate().map(|(at, (name, ..))| (*name, at));
    let parts: Vec<_> = parts.filter(|(name, _)| is_selected(name)).collect();
    if options.list {
        parts.iter().for_each(|(name, _)| println!("{name}"));
        return Ok(ExitCode::SUCCESS);
    }
    let seed = options.seed.unwrap_or(fresh_seed()?).to_string();
    println!("to repeat this run with the same seeds, add SEED={seed}");
    Ok(verify::run_steps(&parts, |at, summary| run_part(*at, &seed, summary)))
}

/// Returns a seed that no earlier run has used.
pub fn fresh_seed() -> anyhow::Result<u64> {
    Ok(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())
}

/// The names and positions of the parts that run the binaries of `make test` on this machine's kernel.
pub fn instrumented_parts() -> impl Iterator<Item = (&'static str, usize)> {
    let parts = PARTS.iter().enumerate().filter(|(_, (.., suite))| !matches!(suite, Other(_)));
    parts.map(|(at, (name, ..))| (*name, at))
}

/// Installs the tools of the part at this position, and runs it.
pub fn run_part(at: usize, seed: &str, summary: &mut Summary) -> anyhow::Result<bool> {
    let (_, tools, suite) = &PARTS[at];
    let mut setup = Command::new(root()?.join("bins/xtask/setup.sh"));
    setup.arg(target_directory()?.join("peers")).arg("test").args(tools.split_whitespace());
    ensure!(setup.status().context("running setup.sh")?.success(), "setup.sh failed");
    match suite {
        Tests(filter) => nextest::run("nightly", &without_earlier(at, filter), &[], summary),
        SeededTests => nextest::run("soak", "all()", &[("KONTIKI_SOAK", seed)], summary),
        Seeded(lines) => run_seeded(lines, seed, summary),
        SeededAndTests(lines, filter) => {
            let have_passed = run_seeded(lines, seed, summary)?;
            Ok(nextest::run("nightly", &without_earlier(at, filter), &[], summary)? && have_passed)
        }
        Other(step) => step(summary),
    }
}

/// Removes the tests of the parts before `at` from a filter.
fn without_earlier(at: usize, filter: &str) -> String {
    PARTS[..at].iter().fold(format!("({filter})"), |filter, (.., suite)| match suite {
        Tests(earlier) | SeededAndTests(_, earlier) => format!("{filter} - ({earlier})"),
        SeededTests | Seeded(_) | Other(_) => filter,
    })
}

/// Uses the binaries of `make test`, because a release build has no assertions.
fn run_seeded(lines: &[&str], seed: &str, summary: &mut Summary) -> anyhow::Result<bool> {
    nextest::build_tests()?;
    for line in lines {
        let line = format!("{line} --seed {seed}");
        println!("{line}");
        let (name, arguments) = line.split_once(' ').expect("the line has a seed");
        let binary = target_directory()?.join("quick").join(name);
        let status = nextest::privileged_env()?.arg(binary).args(arguments.split(' ')).status()?;
        summary.add_step(&line, status.success(), Summary::default());
    }
    Ok(!summary.has_failures())
}

/// Runs `emulated.sh`, which repeats the node's tests on Debian's kernel and therefore needs their binaries.
fn emulated() -> anyhow::Result<bool> {
    const PACKAGES: [&str; 3] = ["kontiki-runtime", "kontiki-network", "kontiki-node-agent"];
    let listed: serde_json::Value = serde_json::from_slice(&nextest::build_tests()?)?;
    let binaries = listed["rust-binaries"].as_object().context("nextest listed no binaries")?.iter();
    let binaries = binaries.filter(|(id, _)| PACKAGES.contains(&id.split("::").next().unwrap_or(id)));
    let tests: Vec<_> = binaries.filter_map(|(_, binary)| binary["binary-path"].as_str()).collect();
    ensure!(!tests.is_empty(), "nextest listed no test binary of {PACKAGES:?}");
    let quick = target_directory()?.join("quick");
    let mut script = nextest::privileged_env()?;
    script.arg(root()?.join("tests/e2e/machines/emulated.sh")).args(tests).arg(quick.join("kontiki-cri"));
    Ok(script.env("KONTIKI", quick.join("kontiki")).status().context("running emulated.sh")?.success())
}

/// Runs the tests that need the previous release, which is built unless `PREVIOUS` names its binary.
fn upgrade(summary: &mut Summary) -> anyhow::Result<bool> {
    let previous = match std::env::var_os("PREVIOUS") {
        Some(binary) => binary.into(),
        None => {
            ensure!(run_script("tests/e2e/release/previous.sh")?, "cannot build the previous release");
            target_directory()?.join("previous/kontiki")
        }
    };
    nextest::build_tests()?;
    for path in ["tests/e2e/machines/upgrade.sh", "tests/e2e/release/mixed-store.sh"] {
        let mut script = nextest::privileged_env()?;
        script.arg(root()?.join(path)).env("PREVIOUS", &previous);
        let status = script.env("KONTIKI", target_directory()?.join("quick/kontiki")).status()?;
        summary.add_step(path, status.success(), Summary::default());
    }
    Ok(!summary.has_failures())
}

/// Requires `kontiki chaos` to find the bugs of the corpus, and to pass their fixed twins.
fn operator_bugs() -> anyhow::Result<bool> {
    nextest::build_tests()?;
    let (target, mut script) =
        (target_directory()?, Command::new(root()?.join("tests/e2e/chaos/corpus/run.py")));
    script.env("KONTIKI", target.join("quick/kontiki")).args(["--searches", "3", "--out"]);
    Ok(script.arg(target.join("operator-bugs")).status().context("running the corpus")?.success())
}

/// Runs a script whose argument is the target directory.
fn run_script(path: &str) -> anyhow::Result<bool> {
    let mut script = Command::new(root()?.join(path));
    // `cargo run` adds its toolchain's libraries. Another rustc of the same version would load them, and then
    // look for the standard library in the wrong toolchain.
    script.env_remove("LD_LIBRARY_PATH");
    Ok(script.arg(target_directory()?).status().with_context(|| format!("running {path}"))?.success())
}
