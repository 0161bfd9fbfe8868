//! Shows the progress and the result of a search, and writes its files.

use std::{
    fs,
    io::{self, IsTerminal as _, Write as _},
    path::PathBuf,
    time::Instant,
};

use chaos::{
    Expected, Injection, Report,
    markup::{self, TestResult},
};

use super::{Chaos, Error, limits::LOG_LINES_SHOWN, plans, run::Record};

const JUNIT: &str = "junit.xml";
const TIMELINE: &str = "timeline.html";
const PLAN: &str = "plan.json";
const RECORDINGS: &str = "recordings.json";
const BAR_WIDTH: usize = 30;

/// The result of one plan.
pub(super) enum Verdict {
    NotRun,
    NotTriggered,
    Passed,
    /// A check failed, but for the given reason the plan is not known to be the cause.
    Unconfirmed(Box<Record>, &'static str),
    Failed(Box<Record>),
    /// The failure has the same cause as one that another plan has confirmed, so it was not replayed.
    Repeated(Box<Record>),
}

pub(super) struct Output<'a> {
    options: &'a Chaos,
    /// The copy of the manifest that `--install -` has read.
    saved_install: Option<PathBuf>,
    started: Instant,
    leftovers: String,
    /// The note that lists the masked objects and fields, if there are any.
    masked: String,
    plans: Vec<(String, Verdict)>,
}

impl<'a> Output<'a> {
    pub(super) fn new(options: &'a Chaos, saved_install: Option<PathBuf>) -> Self {
        // The results of an earlier search must not be mistaken for this one's.
        for entry in fs::read_dir(&options.out).into_iter().flatten().flatten() {
            if is_outdated(&entry.file_name().to_string_lossy(), options.replay.is_some()) {
                _ = fs::remove_file(entry.path());
            }
        }
        announce("Recording runs without faults");
        Self {
            options,
            saved_install,
            started: Instant::now(),
            leftovers: String::new(),
            masked: String::new(),
            plans: Vec::new(),
        }
    }

    pub(super) fn start(&mut self, plans: &[Vec<Injection>], fault_free: &[Record], expected: &Expected) {
        // A likely typo is not an error, because a field may appear only after a fault.
        for rule in &self.options.ignore {
            if !fault_free.iter().any(|record| record.outcome.matched_rules.contains(rule)) {
                announce(&format!("warning: --ignore {rule} matches nothing in those runs"));
            }
        }
        // Nor is this, because many operators keep data on purpose.
        self.leftovers = fault_free[0].outcome.recording.leftovers().join(", ");
        let masked = Vec::from_iter(expected.masked()).join("\n  ");
        if !masked.is_empty() {
            self.masked = format!("not fully compared, because the runs without faults differ:\n  {masked}");
        }
        self.plans = plans.iter().map(|plan| (plans::name(plan), Verdict::NotRun)).collect();
        announce(&format!("Plans to run: {}", plans.len()));
    }

    pub(super) fn add(&mut self, number: usize, verdict: Verdict) {
        self.plans[number].1 = verdict;
        let done = self.count(|verdict| !matches!(verdict, Verdict::NotRun));
        let (all, seconds) = (self.plans.len(), self.started.elapsed().as_secs());
        let line =
            format!("[{:BAR_WIDTH$}] {done}/{all} plans, {seconds} s", "#".repeat(done * BAR_WIDTH / all));
        if io::stderr().is_terminal() {
            _ = write!(io::stderr(), "\r{line}");
        } else if done.is_multiple_of(20) {
            _ = writeln!(io::stderr(), "{line}");
        }
    }

    pub(super) fn has_confirmed(&self, record: &Record) -> bool {
        self.plans.iter().any(
            |(_, it)| matches!(it, Verdict::Failed(other) if other.outcome.cause() == record.outcome.cause()),
        )
    }

    /// Reports a fault-free run that failed. That is a bug, or a program that this command cannot test.
    pub(super) fn finish_without_faults(self, record: &Record) -> Result<u8, Error> {
        let text = self.explain(None, record, &[])?;
        _ = writeln!(
            io::stdout(),
            "\n{text}\nNo plan has run, because the program must first pass without faults."
        );
        self.write(JUNIT, &markup::junit(&[("no faults".to_owned(), TestResult::Error(text))], ""))?;
        Ok(2)
    }

    pub(super) fn finish(self, fault_free: &[Record]) -> Result<u8, Error> {
        self.print_failures(fault_free)?;
        if !self.masked.is_empty() {
            _ = writeln!(io::stdout(), "\n{}", self.masked);
        }
        if !self.leftovers.is_empty() {
            _ = writeln!(
                io::stdout(),
                "\nwarning: left after a deletion, even without faults: {}",
                self.leftovers
            );
        }
        let passed = self.count(|verdict| matches!(verdict, Verdict::Passed));
        let failed = self.count(|verdict| matches!(verdict, Verdict::Failed(_) | Verdict::Repeated(_)));
        let unconfirmed = self.count(|verdict| matches!(verdict, Verdict::Unconfirmed(..)));
        let not_run = self.count(|verdict| matches!(verdict, Verdict::NotRun));
        let status = exit_status(self.plans.len(), passed, failed, unconfirmed, not_run);
        if status == 2 && unconfirmed == 0 {
            _ = writeln!(
                io::stdout(),
                "\nToo many faults were not triggered. If the machine is busy, lower --jobs."
            );
        } else if status == 3 {
            _ = writeln!(
                io::stdout(),
                "\nThe search is unfinished. Continue it with --resume, or raise --budget."
            );
        }
        _ = writeln!(
            io::stdout(),
            "\n{passed} passed, {failed} failed, {unconfirmed} unconfirmed, {} not triggered, {not_run} not run, in {} s",
            self.count(|verdict| matches!(verdict, Verdict::NotTriggered)),
            self.started.elapsed().as_secs(),
        );
        let case = |(number, (name, verdict)): (u64, &(String, Verdict))| {
            let result = match verdict {
                Verdict::NotRun => TestResult::Skipped("not run"),
                Verdict::NotTriggered => TestResult::Skipped("not triggered"),
                Verdict::Passed => TestResult::Passed,
                Verdict::Unconfirmed(record, why) => {
                    TestResult::Error(format!("unconfirmed: {why}\n{}", report(Some(number), record)))
                }
                Verdict::Failed(record) | Verdict::Repeated(record) => TestResult::Failure(format!(
                    "{}\nlog:\n{}",
                    report(Some(number), record),
                    log_tail(record)
                )),
            };
            (format!("plan {number}: {name}"), result)
        };
        self.write(
            JUNIT,
            &markup::junit(&(0..).zip(&self.plans).map(case).collect::<Vec<_>>(), &self.masked),
        )?;
        Ok(status)
    }

    /// Saves the input of a verdict, so that it can be examined and judged again.
    pub(super) fn save_recordings(
        &self,
        prefix: &str,
        fault_free: &[Record],
        run: &Record,
    ) -> Result<(), Error> {
        let fault_free: Vec<_> = fault_free.iter().map(|record| &record.outcome.recording).collect();
        let recordings = serde_json::json!({"fault_free": fault_free, "run": run.outcome.recording});
        self.write(&format!("{prefix}{RECORDINGS}"), &format!("{recordings}\n"))
    }

    /// Explains the first failure, or one for each cause with `--keep-going`. Confirmed failures come first.
    fn print_failures(&self, fault_free: &[Record]) -> Result<(), Error> {
        let alarms = (0..).zip(&self.plans).filter_map(|(number, (_, verdict))| match verdict {
            Verdict::Failed(record) => Some((0, number, record, None)),
            Verdict::Repeated(record) => Some((1, number, record, None)),
            Verdict::Unconfirmed(record, why) => Some((2, number, record, Some(why))),
            Verdict::NotRun | Verdict::NotTriggered | Verdict::Passed => None,
        });
        let mut alarms: Vec<_> = alarms.collect();
        alarms.sort_by_key(|(rank, ..)| *rank);
        while let Some(&(_, number, record, doubt)) = alarms.first() {
            let doubt = doubt.map(|why| format!("This failure is unconfirmed: {why}.\n")).unwrap_or_default();
            _ = write!(io::stdout(), "\n{}{doubt}", self.explain(Some(number), record, fault_free)?);
            if !self.options.keep_going {
                break;
            }
            let equal =
                alarms.extract_if(.., |(_, _, other, _)| other.outcome.cause() == record.outcome.cause());
            let numbers: Vec<_> = equal.map(|(_, number, ..)| number.to_string()).collect();
            _ = writeln!(io::stdout(), "plans with this cause: {}", numbers.join(", "));
        }
        Ok(())
    }

    /// Writes the files of a failure, and returns its description.
    fn explain(&self, plan: Option<u64>, record: &Record, fault_free: &[Record]) -> Result<String, Error> {
        let mut report = report(plan, record);
        let is_numbered = self.options.keep_going && self.options.replay.is_none();
        let prefix = plan.filter(|_| is_numbered).map(|number| format!("{number}-")).unwrap_or_default();
        let [timeline_name, plan_name] = [TIMELINE, PLAN].map(|name| format!("{prefix}{name}"));
        let timeline = self.options.out.join(&timeline_name);
        let mut text = format!("{report}\nlog:\n{}\ntimeline: {}\n", log_tail(record), timeline.display());
        if !record.outcome.triggered.is_empty() {
            if self.options.replay.is_none() {
                self.write(&plan_name, &format!("{:#}\n", serde_json::json!(record.outcome.triggered)))?;
            }
            text += &format!("replay: {}\n", report.replay.insert(self.replay_command(&plan_name)));
        }
        let usual = fault_free.first().map_or(&[][..], |record| &record.outcome.events);
        self.write(&timeline_name, &markup::html(&report, &record.outcome.events, usual, &record.log))?;
        self.save_recordings(&prefix, fault_free, record)?;
        Ok(text)
    }

    fn replay_command(&self, plan_name: &str) -> String {
        let mut words: Vec<_> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
        if self.options.replay.is_none() {
            let program = words.split_off(words.len() - self.options.program.len() - 1);
            // These flags select plans too.
            if let Some(index) = words.iter().position(|word| word == "--shard") {
                words.drain(index..index + 2);
            }
            words.retain(|word| word != "--resume" && !word.starts_with("--shard="));
            words.push(format!("--replay={}", self.options.out.join(plan_name).display()));
            words.extend(program);
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:,".contains(c);
        let quote = |word: String| match !word.is_empty() && word.chars().all(is_plain) {
            true => word,
            false => format!("'{}'", word.replace('\'', r"'\''")),
        };
        let input =
            self.saved_install.as_ref().map(|path| format!(" <{}", quote(path.display().to_string())));
        words.into_iter().map(quote).collect::<Vec<_>>().join(" ") + &input.unwrap_or_default()
    }

    fn count(&self, is_counted: fn(&Verdict) -> bool) -> usize {
        self.plans.iter().filter(|(_, verdict)| is_counted(verdict)).count()
    }

    fn write(&self, name: &str, text: &str) -> Result<(), Error> {
        let path = self.options.out.join(name);
        fs::write(&path, text).map_err(|why| Error::File(path, why.into()))
    }
}

pub(super) fn announce(line: &str) {
    _ = writeln!(io::stderr(), "{line}");
}

/// Returns 0 only if every plan has run, and three quarters of them were triggered.
fn exit_status(plans: usize, passed: usize, failed: usize, unconfirmed: usize, not_run: usize) -> u8 {
    match (failed, unconfirmed, not_run) {
        (1.., _, _) => 1,
        (0, 0, 1..) => 3,
        (0, 0, 0) if 4 * passed >= 3 * plans => 0,
        _ => 2,
    }
}

/// Whether a file is an earlier result. A replay keeps the plans and the numbered timelines of its search.
fn is_outdated(name: &str, is_replay: bool) -> bool {
    let numbered = name.split_once('-').filter(|(number, _)| number.parse::<u64>().is_ok());
    matches!(name, JUNIT | RECORDINGS | TIMELINE)
        || !is_replay && matches!(numbered.map_or(name, |(_, rest)| rest), PLAN | RECORDINGS | TIMELINE)
}

/// Returns the last log lines, without empty and indented ones, which are usually stack traces.
pub(super) fn log_tail(record: &Record) -> String {
    let is_indented =
        |line: &str| line.split_once(": ").is_some_and(|(_, text)| text.is_empty() || text.starts_with(' '));
    let lines: Vec<_> = record.log.iter().filter(|line| !is_indented(line)).collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].iter().map(|line| format!("{line:.200}\n")).collect()
}

fn report(plan: Option<u64>, record: &Record) -> Report {
    let failure = record.outcome.failure.clone().expect("only failed runs are reported");
    let mut report = Report::new(failure, &record.outcome.events);
    report.plan = plan;
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_search_passes() {
        for ([passed, failed, unconfirmed, not_run], status) in
            [([3, 0, 0, 0], 0), ([0, 1, 1, 1], 1), ([1, 0, 1, 1], 2), ([2, 0, 0, 0], 2), ([3, 0, 0, 1], 3)]
        {
            assert_eq!(exit_status(4, passed, failed, unconfirmed, not_run), status);
        }
    }

    #[test]
    fn a_search_removes_earlier_reports_and_a_replay_keeps_them() {
        for name in [PLAN, "12-plan.json", "0-timeline.html"] {
            assert!(is_outdated(name, false) && !is_outdated(name, true), "{name}");
        }
        assert!(is_outdated(JUNIT, true) && !is_outdated("my-plan.json", false));
    }
}
