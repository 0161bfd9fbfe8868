//! `cargo xtask fuzz`: runs each fuzz target under coverage-guided libFuzzer for a given time.
//!
//! The instrumentation needs only stable compiler options. It finds panics, failed assertions, hangs and
//! excessive memory use. It does not detect undefined behavior, which safe code does not have.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

/// Command-line options of the `fuzz` task.
#[derive(clap::Args)]
pub struct Options {
    /// Time per target, in seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Targets to run. Defaults to all.
    #[arg(long)]
    target: Vec<String>,
    /// Directory that stores the corpus between runs.
    #[arg(long, default_value = "target/fuzz-corpus")]
    corpus: PathBuf,
}

/// Memory limit per target, in MiB.
const MEMORY_MIB_MAX: u32 = 512;
/// Timeout per input, in seconds.
const INPUT_S_MAX: u32 = 5;
/// Compiler flags that report edge coverage and comparisons to libFuzzer.
const INSTRUMENTED: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Cdebug-assertions -Coverflow-checks -Ccodegen-units=1";

/// Runs the targets in sequence. Returns an error if any of them finds a failing input.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let root = crate::cargo::root()?;
    let known = seeds(&root, &root.join(&options.corpus))?;
    for name in &options.target {
        ensure!(known.contains(name), "unknown target {name}; valid targets: {}", known.join(", "));
    }
    let program = build(&root)?;
    let mut failed = Vec::new();
    for name in known.iter().filter(|name| options.target.is_empty() || options.target.contains(name)) {
        println!("{name}: {} s", options.seconds);
        if !fuzz(&root, &program, name, options)? {
            failed.push(name.as_str());
        }
    }
    ensure!(
        failed.is_empty(),
        "failing targets: {}. The inputs are in tests/fuzz/corpus/TARGET; `cargo test -p fuzz-tests` \
         replays them",
        failed.join(", ")
    );
    Ok(())
}

/// Writes the seeds of all targets into the corpus, and returns the names of the targets.
fn seeds(root: &Path, corpus: &Path) -> anyhow::Result<Vec<String>> {
    let arguments = ["run", "--release", "--quiet", "--package", "fuzz-tests", "--bin", "fuzz-seeds", "--"];
    let mut cargo = Command::new(env!("CARGO"));
    let output = cargo.current_dir(root).args(arguments).arg(corpus).stderr(Stdio::inherit()).output();
    let output = output.context("running cargo run")?;
    ensure!(output.status.success(), "failed to write the seed corpus");
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

/// Builds the instrumented fuzzer in a separate target directory.
fn build(root: &Path) -> anyhow::Result<PathBuf> {
    let host = host()?;
    let target = root.join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(root).env("RUSTFLAGS", INSTRUMENTED).env("CARGO_TARGET_DIR", target.join("fuzz"));
    cargo.args(["build", "--release", "--package", "fuzz-tests", "--features", "coverage"]);
    // With an explicit `--target`, build scripts and macros are not instrumented.
    cargo.args(["--bin", "kontiki-fuzz", "--target", &host]);
    if let Some(engine) = compiled_engine(&target) {
        cargo.env("ROCKSDB_LIB_DIR", engine).env("ROCKSDB_STATIC", "1");
    }
    ensure!(cargo.status().context("running cargo build")?.success(), "the fuzz targets do not compile");
    Ok(target.join("fuzz").join(host).join("release/kontiki-fuzz"))
}

/// Finds the release build's RocksDB library, so that the fuzzer can reuse it. RocksDB takes ten minutes to
/// compile and is not fuzzed.
fn compiled_engine(target: &Path) -> Option<PathBuf> {
    let builds = std::fs::read_dir(target.join("release/build")).ok()?;
    let outputs = builds.filter_map(|build| Some(build.ok()?.path().join("out")));
    outputs.into_iter().find(|out| out.join("librocksdb.a").exists())
}

fn host() -> anyhow::Result<String> {
    let output = Command::new("rustc").arg("-vV").output().context("running rustc")?;
    let text = String::from_utf8(output.stdout)?;
    let host = text.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("rustc did not report a host triple")?.to_owned())
}

/// Runs one target and returns whether it passed.
fn fuzz(root: &Path, program: &Path, name: &str, options: &Options) -> anyhow::Result<bool> {
    let found = root.join("tests/fuzz/corpus").join(name);
    let corpus = root.join(&options.corpus).join(name);
    std::fs::create_dir_all(&found)?;
    let status = Command::new(program)
        .env("KONTIKI_FUZZ_TARGET", name)
        .args([&corpus, &found])
        .arg(format!("-max_total_time={}", options.seconds))
        .arg(format!("-timeout={INPUT_S_MAX}"))
        .arg(format!("-rss_limit_mb={MEMORY_MIB_MAX}"))
        .arg(format!("-artifact_prefix={}/", found.display()))
        .args(["-print_final_stats=1", "-verbosity=1"])
        .status()
        .with_context(|| format!("running {}", program.display()))?;
    // Remove the directory if it is empty.
    let _not_empty = std::fs::remove_dir(&found);
    Ok(status.success())
}
