//! Generates the book's performance page and the README's figures from one `kontiki` binary.
//!
//! ```text
//!   tests/bench/page.md  --measure-->  tests/bench/results/*.json  --render-->  page, charts, README
//! ```
//!
//! The template holds the prose and the command line of each section. Each benchmark runs in its own process,
//! because some pin themselves to a core or enter namespaces.

mod chart;
mod page;
mod readme;
mod template;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Instant,
};

use anyhow::{Context, ensure};
use clap::Args;
use harness::process::{Signal, signal};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

use self::template::Benchmark;
use crate::{machine, results::Results};

const TEMPLATE: &str = "tests/bench/page.md";
const RESULTS: &str = "tests/bench/results";
const PAGE: &str = "docs/performance.md";
const README: &str = "README.md";

/// Measure one binary, and generate docs/performance.md and the figures in README.md
///
/// Run this as root in the top directory of the repository.
#[derive(Args)]
pub struct Options {
    /// Measure only these sections, as in `api,net`, and keep the saved results of the others
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Generate the files from the saved results, without measuring
    #[arg(long, conflicts_with = "only")]
    render: bool,
    /// The commit that the binary was built from [default: that of the kept results, or HEAD]
    #[arg(long, conflicts_with = "render")]
    commit: Option<String>,
    /// The page's text, with the command line of each section
    #[arg(long, default_value = TEMPLATE)]
    template: PathBuf,
    /// Keep the results and the generated files under this directory, laid out as in the repository
    #[arg(long, default_value = ".")]
    output: PathBuf,
}

/// The binary and the machine, which all sections of a page must share.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
struct Subject {
    version: String,
    commit: String,
    sha256: String,
    bytes: u64,
    machine: String,
}

/// The saved run of one benchmark.
#[derive(Deserialize, Serialize)]
struct Run {
    subject: Subject,
    command: String,
    /// The CPU usage of other processes just before the run, in cores.
    busy_cores: f64,
    results: Results,
}

/// Runs by benchmark name.
type Runs<'a> = BTreeMap<&'a str, Run>;

/// Measures and renders. If a benchmark fails, the others still run.
pub async fn run(options: Options) -> anyhow::Result<()> {
    let (root, template, readme) = (options.output.clone(), read(&options.template)?, read(README.as_ref())?);
    let failed = if options.render { Vec::new() } else { measure_all(&template, options).await? };
    ensure!(failed.is_empty(), "the page is unchanged; run again with --only {}", failed.join(","));
    let has_results = !load(&root, template::benchmarks(&template))?.is_empty();
    ensure!(has_results, "the page is unchanged, because there are no saved results");
    for (path, text) in render(&root, &template, &readme)? {
        write(&root.join(path), &text)?;
    }
    println!("wrote {}", root.join(PAGE).display());
    Ok(())
}

/// Replaces the results of the selected benchmarks, and returns the names of those that failed.
async fn measure_all(text: &str, options: Options) -> anyhow::Result<Vec<String>> {
    let Options { only, commit, output: root, .. } = options;
    let (selected, kept): (Vec<_>, Vec<_>) = template::benchmarks(text)
        .partition(|benchmark| only.is_empty() || only.iter().any(|name| name == benchmark.name));
    ensure!(selected.len() >= only.len(), "the template lacks one of {only:?}");
    let kept = load(&root, kept)?;
    let subject = Subject::current(commit.or_else(|| Some(kept.values().next()?.subject.commit.clone())))?;
    subject.check(&kept)?;
    // Remove old results first, so that an interrupted run can be resumed with --only.
    for path in
        selected.iter().map(|benchmark| root.join(results_path(benchmark))).filter(|path| path.exists())
    {
        fs::remove_file(path)?;
    }
    let mut failed = Vec::new();
    for benchmark in selected {
        let begin = Instant::now();
        match measure(benchmark.command, &subject).await {
            Ok(run) => write(&root.join(results_path(&benchmark)), &(serde_json::to_string(&run)? + "\n"))?,
            Err(error) => {
                eprintln!("{}: {error:#}", benchmark.name);
                failed.push(benchmark.name.to_owned());
            }
        }
        println!("{} took {:.0?}\n", benchmark.name, begin.elapsed());
    }
    Ok(failed)
}

async fn measure(command: &str, subject: &Subject) -> anyhow::Result<Run> {
    let (busy_cores, file) = (machine::busy_cores().await?, tempfile::NamedTempFile::new()?);
    let mut process = Command::new(std::env::current_exe()?);
    process.arg("--json").arg(file.path()).args(command.split_whitespace()).stdin(Stdio::null());
    let status = Terminating(process.spawn()?).0.wait().await?;
    ensure!(status.success(), "the benchmark failed with {status}");
    let results: Results = serde_json::from_str(&read(file.path())?)?;
    check_complete(command, &results)?;
    ensure!(sha256(&harness::kontiki()?)? == subject.sha256, "the binary has changed during the run");
    Ok(Run { subject: subject.clone(), command: command.to_owned(), busy_cores, results })
}

/// Rejects results without a peer, because a missing peer would hide the rows that it wins.
fn check_complete(command: &str, results: &Results) -> anyhow::Result<()> {
    ensure!(!results.metrics.is_empty(), "the benchmark measured nothing");
    let has_no_peer = command.split(' ').any(|word| ["idle", "--no-peer"].contains(&word));
    for metric in &results.metrics {
        ensure!(has_no_peer || !metric.peer.is_empty(), "the peer for {:?} is not installed", metric.what);
    }
    Ok(())
}

/// A process that gets SIGTERM on drop. SIGKILL would leave a benchmark's servers running.
struct Terminating(Child);

impl Drop for Terminating {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.0.id().map(|pid| signal(pid, Signal::TERM)) {
            eprintln!("{error:#}");
        }
    }
}

/// Returns the contents of each generated file, by its path under `root`.
fn render(root: &Path, text: &str, readme: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let runs = load(root, template::benchmarks(text))?;
    if let Some(first) = runs.values().next() {
        first.subject.check(&runs)?;
    }
    let mut files = BTreeMap::from([
        (PAGE.to_owned(), page::render(text, &runs)),
        (README.to_owned(), readme::update(readme, &runs)),
    ]);
    for (name, run) in runs.iter().filter(|(_, run)| run.results.peer.is_some()) {
        files.insert(format!("docs/{}", chart::path(name)), chart::draw(&run.results.metrics)?);
    }
    Ok(files)
}

/// Reads the saved runs that exist.
fn load<'a>(root: &Path, benchmarks: impl IntoIterator<Item = Benchmark<'a>>) -> anyhow::Result<Runs<'a>> {
    let mut runs = Runs::new();
    for benchmark in benchmarks {
        let (name, path) = (benchmark.name, root.join(results_path(&benchmark)));
        if path.exists() {
            let run: Run =
                serde_json::from_str(&read(&path)?).with_context(|| format!("parsing {}", path.display()))?;
            ensure!(
                run.command == benchmark.command,
                "{name} ran with other options than the template has; measure it again"
            );
            runs.insert(name, run);
        }
    }
    Ok(runs)
}

impl Subject {
    fn current(commit: Option<String>) -> anyhow::Result<Self> {
        let kontiki = harness::kontiki()?;
        ensure!(commit.is_some() || std::env::var_os("KONTIKI").is_none(), "KONTIKI requires --commit");
        let commit = commit.map_or_else(|| harness::process::run("git describe --always --dirty"), Ok)?;
        Ok(Self {
            version: machine::first_line(&kontiki, "version")?,
            commit: commit.trim().to_owned(),
            sha256: sha256(&kontiki)?,
            bytes: fs::metadata(&kontiki)?.len(),
            machine: machine::describe(),
        })
    }

    fn check(&self, runs: &Runs) -> anyhow::Result<()> {
        for (name, Run { subject, .. }) in runs {
            ensure!(
                subject == self,
                "{name} ran with another binary or machine; measure all sections\n{subject:?}\n{self:?}"
            );
        }
        Ok(())
    }
}

fn sha256(path: &Path) -> anyhow::Result<String> {
    let line = harness::process::output(std::process::Command::new("sha256sum").arg(path))?;
    Ok(line.split(' ').next().unwrap_or_default().to_owned())
}

fn results_path(benchmark: &Benchmark) -> String {
    format!("{RESULTS}/{}.json", benchmark.name)
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created.and_then(|()| fs::write(path, text)).with_context(|| format!("writing {}", path.display()))
}
