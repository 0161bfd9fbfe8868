//! The verdict: a pure function of a run's recording and of the recordings of fault-free runs.
//!
//! The rules are numbered as in the book's page "What a pass means" (`docs/chaos-verdict.md`).
//!
//! 1. Only what clients wrote is compared.
//! 2. What the cluster assigns is not compared.
//! 3. Whatever differs between finished fault-free runs is masked, and listed.
//! 4. After each step, the state equals that of the fault-free runs.
//! 5. Nothing is created, deleted, rolled out or generated more often, and none of that is skipped.
//! 6. Each step comes to rest.

mod facts;
mod fields;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, prelude::BASE64_STANDARD};

use self::{
    facts::{Act, Count, Facts},
    fields::{Path, dotted, fields, identity},
};
use crate::{
    Failure, Recording,
    limits::{DIFFERENCES_MAX, LOOP_EXITS},
    recording::Write,
};

const FINAL_STATE: &str = "final state";
const COUNTS: &str = "creations and deletions";
const ROLLOUTS: &str = "rollouts";
const GENERATED: &str = "generated values";

/// A path, and the rest of a sentence about it.
type Difference = (Path, String);

/// The results of fault-free runs. Without any, only rule 6 applies.
#[derive(Default)]
pub struct Expected {
    /// The facts of each step in each run.
    steps: Vec<Vec<Facts>>,
    /// The kinds and maps that have random names or keys, with the ones that all runs have.
    random_keys: BTreeMap<Path, BTreeSet<String>>,
}

impl Expected {
    /// Summarizes fault-free runs. A step that not all of them have reached is not compared.
    pub fn of<'a>(fault_free: impl IntoIterator<Item = &'a Recording>) -> Self {
        let runs: Vec<_> = fault_free.into_iter().map(Facts::of).collect();
        let mut expected = Self::default();
        expected.find_random_keys(&runs);
        let step =
            |index: usize| runs.iter().map(|run| run[index].renamed(|path| expected.rename(path))).collect();
        let steps = (0..runs.iter().map(Vec::len).min().unwrap_or(0)).map(step).collect();
        Self { steps, ..expected }
    }

    /// Judges the last step of a run.
    pub fn check(&self, run: &Recording) -> Result<(), Failure> {
        let (Some(step), Some(facts)) = (run.steps.last(), Facts::of(run).pop()) else { return Ok(()) };
        if let Some(how) = step.exits.get(LOOP_EXITS - 1) {
            return Err(Failure::new(
                "crash loop",
                format!("{how}, {LOOP_EXITS} times since the last fault"),
            ));
        }
        let mut writes = BTreeMap::<_, usize>::new();
        step.writes.iter().for_each(|write| *writes.entry(identity(write.object())).or_default() += 1);
        let busiest = writes.into_iter().max_by_key(|(_, count)| *count).filter(|_| step.is_endless);
        report(
            "writes stop",
            busiest.map(|(path, count)| (path, format!("keeps changing, {count} times so far"))),
        )?;

        let facts = facts.renamed(|path| self.rename(path));
        let wanted = self.steps.get(run.steps.len() - 1).map_or(&[][..], Vec::as_slice);
        let acts = |is_wrong: fn(&Facts, &[Facts], &(Path, Act)) -> bool| {
            let wrong = act_differences(&facts, wanted, is_wrong);
            let check = wrong.first().map_or("", |(act, _)| words(*act).0);
            report(check, wrong.into_iter().filter(|(act, _)| words(*act).0 == check).map(|(_, it)| it))
        };
        acts(is_excessive).map_err(Failure::permanent)?;
        let stuck = facts.stuck.iter().cloned();
        report(
            "finalizers",
            stuck.map(|(path, name)| (path, format!("is terminating, but still has the finalizer {name}"))),
        )?;
        report(FINAL_STATE, state_differences(&facts, wanted))?;
        report(FINAL_STATE, broken_copies(&facts, wanted))?;
        acts(is_skipped)
    }

    /// Whether a failure is a difference from the fault-free runs, which a further such run may explain.
    pub fn is_difference(failure: &Failure) -> bool {
        [FINAL_STATE, COUNTS, ROLLOUTS, GENERATED].contains(&failure.check.as_str())
    }

    /// Returns what is not fully compared, because it differs between the fault-free runs.
    pub fn masked(&self) -> BTreeSet<String> {
        let mut masked = BTreeSet::from_iter(self.random_keys.keys().map(|path| describe(path) + " (names)"));
        for runs in &self.steps {
            masked.extend(varying_paths(runs).map(|path| describe(path)));
            masked.extend(
                varying_acts(runs).map(|(path, act)| format!("{} (times {})", describe(path), words(*act).1)),
            );
        }
        masked
    }

    /// Returns the index of each fault-free run that is a prefix of another, and a place where that shows: it has
    /// done less, or has only values that the other has had, but not its last ones. A counter, or the outcome of
    /// a race, looks the same.
    pub fn unfinished(&self) -> BTreeMap<usize, String> {
        let mut found = BTreeMap::new();
        for runs in &self.steps {
            let (paths, acts) = (Vec::from_iter(varying_paths(runs)), Vec::from_iter(varying_acts(runs)));
            for ((index, run), other) in
                runs.iter().enumerate().flat_map(|run| runs.iter().map(move |it| (run, it)))
            {
                let has_earlier_value = |path: &&Path| {
                    let has_had = |value| other.past.get(*path).is_some_and(|past| past.contains(value));
                    run.values(path) != other.values(path) && run.values(path).iter().all(has_had)
                };
                let fewer =
                    acts.iter().filter(|key| count(run, key).deliberate < count(other, key).deliberate);
                if let Some(path) =
                    paths.iter().copied().filter(has_earlier_value).chain(fewer.map(|key| &key.0)).next()
                {
                    found.entry(index).or_insert_with(|| describe(path));
                }
            }
        }
        found
    }

    /// Returns the objects that only some fault-free runs have. Masking them would leave too little to compare.
    pub fn disputed_objects(&self) -> BTreeSet<String> {
        let paths = self.steps.iter().flat_map(|runs| varying_paths(runs));
        paths.filter(|path| path.len() == 2).map(|path| describe(path)).collect()
    }

    /// Finds the parents under which every run has a name or key that another run lacks.
    fn find_random_keys(&mut self, runs: &[Vec<Facts>]) {
        let paths = |run: &'_ [Facts]| -> Vec<Path> {
            let acts = run.iter().flat_map(|facts| &facts.acts).filter(|(_, count)| count.deliberate > 0);
            let past = run.last().into_iter().flat_map(|facts| facts.past.keys());
            past.chain(acts.map(|((path, _), _)| path)).cloned().collect()
        };
        let runs: Vec<_> = runs.iter().map(|run| paths(run)).collect();
        for depth in 1..runs.iter().flatten().map(Vec::len).max().unwrap_or(0) {
            let mut children = BTreeMap::new();
            for (index, paths) in runs.iter().enumerate() {
                for path in paths.iter().filter(|path| path.len() > depth) {
                    let keys = children.entry(self.rename(&path[..depth]));
                    keys.or_insert_with(|| vec![BTreeSet::new(); runs.len()])[index]
                        .insert(path[depth].clone());
                }
            }
            for (parent, keys) in children {
                let common = keys.iter().fold(keys[0].clone(), |common, own| &common & own);
                if keys.iter().all(|own| own.len() > common.len()) {
                    self.random_keys.insert(parent, common);
                }
            }
        }
    }

    /// Replaces the random names and keys in a path with `*`.
    fn rename(&self, path: &[String]) -> Path {
        let mut renamed = Path::new();
        for key in path {
            let is_random = self.random_keys.get(&renamed).is_some_and(|common| !common.contains(key));
            renamed.push(if is_random { "*".to_owned() } else { key.clone() });
        }
        renamed
    }
}

/// Whether a write counts as activity: it does unless it changes ignored fields and nothing else.
pub(crate) fn is_activity(write: &Write, ignored: &[String]) -> bool {
    let is_update = write.before.is_null() == write.after.is_null();
    let changes = |rules| Some(fields(&write.before, rules)? != fields(&write.after, rules)? || !is_update);
    ignored.is_empty()
        || changes(ignored).is_some_and(|changes_any| changes_any || changes(&[]) == Some(false))
}

/// Returns the name under which an object is compared.
pub(crate) fn group(object: &serde_json::Value) -> String {
    describe(&identity(object))
}

/// Whether a rule ignores the object or any of its fields.
pub(crate) fn is_matched(rule: &String, object: &serde_json::Value) -> bool {
    fields(object, std::slice::from_ref(rule)) != fields(object, &[])
}

/// Rule 4. A masked field may have any value, but must not be missing if all fault-free runs have it.
fn state_differences(run: &Facts, wanted: &[Facts]) -> Vec<Difference> {
    let (Some(first), mut differences) = (wanted.first(), Vec::<Difference>::new()) else {
        return Vec::new();
    };
    for path in BTreeSet::from_iter(run.state.keys().chain(first.state.keys())) {
        let (found, usual) = (run.values(path), first.values(path));
        let is_missing = found.is_empty() && wanted.iter().all(|other| !other.values(path).is_empty());
        let is_masked = !is_missing && varies(wanted, |other| other.values(path));
        // A controller that skips an intermediate state need not patch what the cluster creates afterwards.
        let is_given =
            is_missing && usual.iter().all(|value| run.given.contains(&(path.clone(), value.clone())));
        let is_reported =
            differences.last().is_some_and(|(object, _)| path.starts_with(object) && object.len() == 2);
        let show = |values: &[String]| if values.is_empty() { "unset".to_owned() } else { values.join(", ") };
        let text = match (path.len(), found.len(), usual.len()) {
            _ if found == usual || is_masked || is_given || is_reported => continue,
            (2, 0, _) => "is missing".to_owned(),
            (2, _, 0) => "is left over".to_owned(),
            (2, found, usual) => format!("matches {found} objects, but {usual} without faults"),
            _ => format!("is {:.80}, but {:.80} without faults", show(found), show(usual)),
        };
        differences.push((path.clone(), text));
    }
    // A missing object says more than the status fields that result from it.
    differences.sort_by_key(|(path, _)| path.len() > 2);
    differences
}

/// Rule 4. A masked value in a Secret must stay part of each other one that contains it in all fault-free runs.
/// Secrets with random names share a path, and their values are in no useful order, so the copies are counted.
fn broken_copies(run: &Facts, wanted: &[Facts]) -> Vec<Difference> {
    let decode = |value: &String| {
        let bytes = BASE64_STANDARD.decode(value.trim_matches('"')).ok()?;
        // Two readings of a clock can be equal by chance.
        Some(String::from_utf8_lossy(&bytes).replace(|c: char| c.is_ascii_digit(), ""))
    };
    let keys = varying_paths(wanted)
        .filter(|path| path[0] == "Secret" && path.get(2).is_some_and(|key| key == "data"));
    let texts = |path: &Path| -> Vec<Vec<String>> {
        let runs = std::iter::once(run).chain(wanted);
        runs.map(|facts| facts.values(path).iter().filter_map(decode).collect()).collect()
    };
    let values: Vec<_> =
        keys.map(|path| (path, texts(path))).filter(|(_, runs)| !runs[0].is_empty()).collect();
    let pairs = values.iter().flat_map(|original| values.iter().map(move |copy| (original, copy)));
    let broken = pairs.filter(|((_, parts), (_, wholes))| {
        let copies = |run: usize| -> usize {
            parts[run].iter().map(|part| wholes[run].iter().filter(|it| it.contains(part)).count()).sum()
        };
        (1..=wanted.len()).all(|other| copies(0) < copies(other))
    });
    let text = |original: &Path| format!("differs from {}, but not without faults", describe(original));
    broken.map(|((original, _), (copy, _))| ((*copy).clone(), text(original))).collect()
}

/// Rule 5. Each further write of the workload is an intermediate state, which a controller may roll out too.
fn is_excessive(run: &Facts, wanted: &[Facts], key: &(Path, Act)) -> bool {
    let follows_inputs = key.1 == Act::RolledOut && count(&wanted[0], key).deliberate > 0;
    let inputs = if follows_inputs { run.inputs } else { 0 };
    wanted.iter().all(|other| count(run, key).deliberate > count(other, key).all.max(inputs))
}

/// Rule 5. Fewer acts are correct as long as there is one, because a controller may skip intermediate states.
fn is_skipped(run: &Facts, wanted: &[Facts], key: &(Path, Act)) -> bool {
    count(run, key).all == 0 && wanted.iter().all(|other| count(other, key).lasting > 0)
}

fn act_differences(
    run: &Facts,
    wanted: &[Facts],
    is_wrong: fn(&Facts, &[Facts], &(Path, Act)) -> bool,
) -> Vec<(Act, Difference)> {
    let Some(first) = wanted.first() else { return Vec::new() };
    let is_compared = |key| is_counted(wanted, key) && !varies(wanted, |other| count(other, key).deliberate);
    let keys = BTreeSet::from_iter(run.acts.keys().chain(first.acts.keys()));
    let describe = |key @ (path, act): &(Path, Act)| {
        let [found, usual] = [run, first].map(|facts| times(count(facts, key).deliberate));
        let scope = if [&found, &usual].contains(&&times(0)) { " in this step" } else { "" };
        (*act, (path.clone(), format!("was {} {found}{scope}, but {usual} without faults", words(*act).1)))
    };
    keys.into_iter().filter(|key| is_compared(key) && is_wrong(run, wanted, key)).map(describe).collect()
}

/// Only a random value in a Secret counts as generated. Any other is derived, and rule 4 compares it.
fn is_counted(runs: &[Facts], (path, act): &(Path, Act)) -> bool {
    *act != Act::Generated || varies(runs, |run| run.past.get(path))
}

fn count(run: &Facts, key: &(Path, Act)) -> Count {
    run.acts.get(key).copied().unwrap_or_default()
}

fn varies<'a, T: PartialEq>(runs: &'a [Facts], property: impl Fn(&'a Facts) -> T) -> bool {
    runs.windows(2).any(|pair| property(&pair[0]) != property(&pair[1]))
}

fn varying_paths(runs: &[Facts]) -> impl Iterator<Item = &Path> {
    let paths = BTreeSet::from_iter(runs.iter().flat_map(|run| run.state.keys()));
    paths.into_iter().filter(move |path| varies(runs, |run| run.values(path)))
}

fn varying_acts(runs: &[Facts]) -> impl Iterator<Item = &(Path, Act)> {
    let keys = runs.iter().flat_map(|run| run.acts.keys());
    keys.filter(|key| is_counted(runs, key) && varies(runs, |run| count(run, key).deliberate))
}

fn report(check: &str, differences: impl IntoIterator<Item = Difference>) -> Result<(), Failure> {
    let (subjects, mut lines): (Vec<_>, Vec<_>) = differences
        .into_iter()
        .map(|(path, text)| (describe(&path), format!("{} {text}", describe(&path))))
        .unzip();
    if lines.len() > DIFFERENCES_MAX {
        let omitted = lines.split_off(DIFFERENCES_MAX).len();
        lines.push(format!("and {omitted} more"));
    }
    if lines.is_empty() {
        Ok(())
    } else {
        Err(Failure { subjects, ..Failure::new(check, lines.join("\n  ")) })
    }
}

/// Returns a description such as `Job default/backup .spec.suspend`.
fn describe(path: &[String]) -> String {
    let (object, keys) = path.split_at(path.len().min(2));
    format!("{} {}", object.join(" "), dotted(keys)).trim_end().to_owned()
}

/// Returns the name of the check that counts an act, and its verb.
fn words(act: Act) -> (&'static str, &'static str) {
    match act {
        Act::Created => (COUNTS, "created"),
        Act::Deleted => (COUNTS, "deleted"),
        Act::RolledOut => (ROLLOUTS, "rolled out"),
        Act::Generated => (GENERATED, "generated"),
    }
}

fn times(count: usize) -> String {
    if count == 1 { "once".to_owned() } else { format!("{count} times") }
}
