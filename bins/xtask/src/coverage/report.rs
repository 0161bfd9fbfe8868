//! Summarizes line counts in LCOV format. Test code is left out, because it would raise the figures.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, fs};

use anyhow::Context;

/// The coverage of the product's sources.
#[derive(Default)]
pub struct Report {
    /// By top-level directory.
    directories: BTreeMap<String, Totals>,
    /// One line for each function that never ran: its location and the start of its signature.
    pub unexecuted: Vec<String>,
}

#[derive(Default)]
struct Totals {
    lines: Ratio,
    functions: Ratio,
}

#[derive(Default)]
struct Ratio {
    executed: u32,
    all: u32,
}

impl Report {
    /// Reads the counts of the files under `root`.
    pub fn from_lcov(lcov: &str, root: &Path) -> anyhow::Result<Self> {
        let mut report = Self::default();
        for record in lcov.split("SF:").skip(1) {
            let (path, counts) = record.split_once('\n').context("an LCOV record is incomplete")?;
            let relative = Path::new(path).strip_prefix(root).ok().and_then(Path::to_str);
            if let Some(relative) = relative.filter(|relative| is_product(relative)) {
                let source = fs::read_to_string(path).with_context(|| format!("reading {path}"))?;
                report.add_file(relative, &source, counts)?;
            }
        }
        Ok(report)
    }

    fn add_file(&mut self, path: &str, source: &str, counts: &str) -> anyhow::Result<()> {
        let source: Vec<_> = source.lines().take_while(|line| !line.ends_with("mod tests {")).collect();
        let totals = self.directories.entry(path.split('/').take(1).collect()).or_default();
        for (number, count) in counts.lines().filter_map(|line| line.strip_prefix("DA:")?.split_once(',')) {
            let Some(line) = source.get(number.parse::<usize>()? - 1) else { continue };
            let is_executed = count != "0";
            totals.lines.add(is_executed);
            // LLVM's own function counts include every closure and generic instance.
            if line.split_whitespace().take(4).any(|word| word == "fn") {
                totals.functions.add(is_executed);
                if !is_executed {
                    self.unexecuted.push(format!("{path}:{number}: {}\n", line.trim()));
                }
            }
        }
        Ok(())
    }
}

fn is_product(path: &str) -> bool {
    path.trim_end_matches(".rs")
        .split('/')
        .all(|part| !matches!(part, "target" | "examples" | "tests" | "fuzzing") && !part.ends_with("_tests"))
}

impl Ratio {
    fn add(&mut self, is_executed: bool) {
        self.executed += u32::from(is_executed);
        self.all += 1;
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1}% of {}", 100.0 * f64::from(self.executed) / f64::from(self.all), self.all)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (directory, Totals { lines, functions }) in &self.directories {
            writeln!(f, "{directory}: {lines} lines, {functions} functions")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_product_code_is_counted() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("raft")).unwrap();
        let source = "fn used() {\n}\npub async fn unused() {}\nmod tests {\nfn test() {}\n}\n";
        fs::write(root.path().join("raft/log.rs"), source).unwrap();
        let lcov = ["raft/log.rs", "raft/tests.rs", "/dependency/lib.rs"].map(|file| {
            format!(
                "SF:{}\nDA:1,7\nDA:2,7\nDA:3,0\nDA:5,1\nend_of_record\n",
                root.path().join(file).display()
            )
        });

        let report = Report::from_lcov(&lcov.concat(), root.path()).unwrap();
        assert_eq!(report.to_string(), "raft: 66.7% of 3 lines, 50.0% of 2 functions\n");
        assert_eq!(report.unexecuted, ["raft/log.rs:3: pub async fn unused() {}\n"]);
    }
}
