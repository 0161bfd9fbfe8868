//! Compares a run with fault-free runs. Anything that differs between those runs is masked.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Failure, Summary, limits::DIFFERENCES_MAX, summary::Group};

const FINAL_STATE: &str = "final state";
const COUNTS: &str = "creations and deletions";
const GENERATED: &str = "generated values";

/// The results of fault-free runs. While there are none, every run matches.
#[derive(Clone, Default)]
pub struct Expected(Vec<Summary>);

/// A sign that a fault-free run ended early.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lag {
    /// A field is missing or has an earlier value. A counter, or the outcome of a race, looks the same.
    Field,
    /// An object is missing or left over.
    Object,
}

impl Expected {
    /// Adds the result of a fault-free run.
    pub fn add(&mut self, summary: Summary) {
        self.0.push(summary);
    }

    /// Whether a failure is a difference from the fault-free runs, which a further such run may explain.
    pub fn is_difference(failure: &Failure) -> bool {
        [FINAL_STATE, COUNTS, GENERATED].contains(&failure.check.as_str())
    }

    /// Compares the result of a run.
    pub fn check(&self, run: &Summary) -> Result<(), Failure> {
        self.check_counts(run).and_then(|()| self.check_state(run))
    }

    /// Returns the objects and fields that are masked, because they differ between the fault-free runs.
    pub fn masked(&self) -> Vec<String> {
        self.variations().into_iter().map(|(name, _)| name).collect()
    }

    /// Returns what differs between the fault-free runs, and the sign of an unfinished run in it, if any.
    pub(crate) fn variations(&self) -> Vec<(String, Option<Lag>)> {
        let mut found = Vec::new();
        for (name, groups) in self.align(&Summary::default()) {
            let runs = &groups[1..];
            if varies(runs, |run| (run.creations, run.deletions)) && !varies(runs, |run| run.objects.len()) {
                let lag = varies(runs, Group::removed_existing).then_some(Lag::Object);
                found.push((format!("{name} ({COUNTS})"), lag));
            }
            let labels: Vec<_> = runs.iter().map(|run| edited_labels(run, &groups)).collect();
            for path in varying_paths(&labels) {
                // A random label has a different value in each run.
                let values: BTreeSet<_> = labels.iter().filter_map(|run| run.values(path)).collect();
                found.push((format!("{name} {path}"), (values.len() < runs.len()).then_some(Lag::Field)));
            }
            if runs.iter().all(Group::is_unchanged) {
                continue;
            }
            if varies(runs, |run| run.objects.len()) {
                found.push((name, Some(Lag::Object)));
                continue;
            }
            // Random keys of a map differ between runs, but their number does not.
            let lacks_fields = varies(runs, |run| run.paths().len());
            for path in varying_paths(runs) {
                let is_behind = |run: &Group| match run.values(path) {
                    None => lacks_fields,
                    Some(_) => runs.iter().any(|other| run.is_behind(other, path)),
                };
                found.push((format!("{name} {path}"), runs.iter().any(is_behind).then_some(Lag::Field)));
            }
        }
        found
    }

    /// Fails if an object was created or deleted, or a value was generated, more often than in any fault-free
    /// run. Fewer times is correct, because a controller may skip intermediate states.
    pub(crate) fn check_counts(&self, run: &Summary) -> Result<(), Failure> {
        self.compare(COUNTS, run, |group, expected| {
            let excess = |verb: &str, count: fn(&Group) -> usize| {
                // A fault can let a creation precede the deletion of its owner.
                let allowed = |other: &Group| count(other) + other.garbage.len();
                let (found, most) = (count(group), expected.iter().map(allowed).max()?);
                (found > most && expected.iter().all(|other| count(other) == count(&expected[0])))
                    .then(|| format!("was {verb} {}, but {} without faults", times(found), times(most)))
            };
            let deletions = excess("deleted", |group| group.deletions);
            deletions.or_else(|| excess("created", |group| group.creations)).into_iter().collect()
        })?;
        self.compare(GENERATED, run, regenerated_values)
    }

    pub(crate) fn check_state(&self, run: &Summary) -> Result<(), Failure> {
        self.compare(FINAL_STATE, run, |group, expected| {
            match (group.objects.len(), expected[0].objects.len()) {
                _ if group.is_unchanged() && expected.iter().all(Group::is_unchanged) => Vec::new(),
                (_, wanted) if expected.iter().any(|other| other.objects.len() != wanted) => Vec::new(),
                (0, 0) if !group.removed_existing() && expected.iter().all(Group::removed_existing) => {
                    vec!["is left over".to_owned()]
                }
                (found, wanted) if found == wanted => field_differences(group, expected),
                // The summary omits objects that predate the run and did not change.
                (0, _) if group.deletions + expected[0].creations == 0 => vec!["was not updated".to_owned()],
                (_, 0) if group.creations + expected[0].deletions == 0 => vec!["was updated".to_owned()],
                (0, _) => vec!["is missing".to_owned()],
                (_, 0) => vec!["is left over".to_owned()],
                (found, wanted) => vec![format!("matches {found} objects, but {wanted} without faults")],
            }
        })?;
        self.compare(FINAL_STATE, run, label_differences)?;
        self.check_copies(run)
    }

    /// Fails if a random value in a Secret is missing from another value, such as a copy or a connection URL,
    /// that contains it in each fault-free run.
    fn check_copies(&self, run: &Summary) -> Result<(), Failure> {
        let mut random = Vec::new();
        for (name, groups) in self.align(run).iter().filter(|(name, _)| name.starts_with("Secret ")) {
            for path in groups[0].paths().into_iter().filter(|path| path.starts_with(".data.")) {
                let values: Option<Vec<_>> = groups.iter().map(|group| group.decoded(path)).collect();
                let values = values.filter(|values| is_random_text(&values[1..]));
                random.extend(values.map(|values| (format!("{name} {path}"), values)));
            }
        }
        for (original, parts) in &random {
            for (copy, wholes) in &random {
                let mut contains =
                    wholes.iter().zip(parts).map(|(whole, part)| whole.contains(part.as_str()));
                if contains.next() == Some(false) && contains.all(|is_copy| is_copy) {
                    let detail = format!("{copy} differs from {original}, but not without faults");
                    return Err(Failure::new(FINAL_STATE, detail));
                }
            }
        }
        Ok(())
    }

    fn compare(
        &self,
        check: &str,
        run: &Summary,
        differences: impl Fn(&Group, &[Group]) -> Vec<String>,
    ) -> Result<(), Failure> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut lines = Vec::new();
        for (name, groups) in self.align(run) {
            lines.extend(differences(&groups[0], &groups[1..]).iter().map(|text| format!("{name} {text}")));
        }
        // A missing object says more than the status fields that result from it.
        lines.sort_by_key(|line| line.contains(" ."));
        if lines.len() > DIFFERENCES_MAX {
            let omitted = lines.split_off(DIFFERENCES_MAX).len();
            lines.push(format!("and {omitted} more"));
        }
        if lines.is_empty() { Ok(()) } else { Err(Failure::new(check, lines.join("\n  "))) }
    }

    /// Returns each group in `run`, followed by the same group in each fault-free run. Names that vary between
    /// fault-free runs are random, so those objects are grouped by kind.
    fn align(&self, run: &Summary) -> BTreeMap<String, Vec<Group>> {
        let is_stable = |name: &str| self.0.iter().all(|other| other.0.contains_key(name));
        let kind = |name: &str| name.split(' ').next().unwrap_or_default().to_owned();
        let names = self.0.iter().flat_map(|other| other.0.keys());
        let random: BTreeSet<_> = names.filter(|name| !is_stable(name)).map(|name| kind(name)).collect();
        let mut aligned = BTreeMap::new();
        for (index, summary) in std::iter::once(run).chain(&self.0).enumerate() {
            for (name, group) in &summary.0 {
                let is_random = !is_stable(name) && random.contains(&kind(name));
                let name = if is_random { format!("{} *", kind(name)) } else { name.clone() };
                let groups = aligned.entry(name).or_insert_with(|| vec![Group::default(); self.0.len() + 1]);
                groups[index].creations += group.creations;
                groups[index].deletions += group.deletions;
                groups[index].garbage.extend(group.garbage.clone());
                groups[index].objects.extend(group.objects.clone());
                groups[index].originals.extend(group.originals.clone());
                groups[index].replaced.extend(group.replaced.clone());
                groups[index].pod_labels.extend(group.pod_labels.clone());
                groups[index].edited_labels.extend(group.edited_labels.clone());
                for (path, values) in &group.history {
                    groups[index].history.entry(path.clone()).or_default().extend(values.clone());
                }
            }
        }
        aligned
    }
}

/// Whether the values differ in more than their digits. Two readings of a clock can be equal by chance.
fn is_random_text(values: &[String]) -> bool {
    let texts: BTreeSet<_> =
        values.iter().map(|value| value.replace(|c: char| c.is_ascii_digit(), "")).collect();
    texts.len() > 1
}

/// Describes the fields with random values that had more values than in the fault-free runs.
fn regenerated_values(group: &Group, expected: &[Group]) -> Vec<String> {
    let excess = |(path, found): (&String, &BTreeSet<String>)| {
        let wanted: Vec<_> = expected.iter().map(|other| other.history.get(path)).collect::<Option<_>>()?;
        let (found, usual) = (found.len(), wanted[0].len());
        let is_random = wanted.iter().any(|values| *values != wanted[0]);
        let is_regular = wanted.iter().all(|values| values.len() == usual);
        let garbage = expected.iter().map(|other| other.garbage.len()).max()?;
        (is_random && is_regular && found > usual + garbage)
            .then(|| format!("{path} was generated {}, but {} without faults", times(found), times(usual)))
    };
    group.history.iter().filter_map(excess).collect()
}

/// Compares the labels that were edited in any run. It does not matter which pod has which value, because a
/// fault can change the choice of a primary.
fn label_differences(group: &Group, expected: &[Group]) -> Vec<String> {
    let all = || expected.iter().chain([group]);
    let wanted: Vec<_> = expected.iter().map(|run| edited_labels(run, all())).collect();
    field_differences(&edited_labels(group, all()), &wanted)
}

/// Returns the pods of `run`, with the labels that were edited in any of `runs` as their only fields.
fn edited_labels<'a>(run: &Group, runs: impl IntoIterator<Item = &'a Group>) -> Group {
    let edited: BTreeSet<_> = runs.into_iter().flat_map(|run| &run.edited_labels).collect();
    let mut pods = Group::default();
    pods.objects.clone_from(&run.pod_labels);
    for labels in pods.objects.values_mut() {
        labels.retain(|path, _| edited.contains(path));
    }
    pods
}

fn varies<T: PartialEq>(runs: &[Group], property: impl Fn(&Group) -> T) -> bool {
    runs.windows(2).any(|pair| property(&pair[0]) != property(&pair[1]))
}

fn varying_paths(runs: &[Group]) -> impl Iterator<Item = &str> {
    let paths: BTreeSet<_> = runs.iter().flat_map(Group::paths).collect();
    paths.into_iter().filter(move |path| varies(runs, |run| run.values(path)))
}

fn field_differences(group: &Group, expected: &[Group]) -> Vec<String> {
    let known: BTreeSet<_> = expected.iter().flat_map(Group::paths).collect();
    // If a key is missing from some fault-free runs, its map may have random keys.
    let optional = known.iter().filter(|path| expected.iter().any(|other| other.values(path).is_none()));
    let open_maps: Vec<_> = optional.filter_map(|path| enclosing_map(path, expected)).collect();
    let difference = |path: &&str| {
        let (found, wanted) = (group.values(path), expected[0].values(path));
        // A random value may differ, but must not be missing.
        let is_masked = expected.iter().any(|other| match other.values(path) {
            None => wanted.is_some(),
            value => value != wanted && found.is_some(),
        }) || wanted.is_none() && open_maps.iter().any(|map| path.starts_with(map));
        let [found, wanted] = [found, wanted].map(|value| value.unwrap_or_else(|| "unset".to_owned()));
        (found != wanted && !is_masked)
            .then(|| format!("{path} is {found:.80}, but {wanted:.80} without faults"))
    };
    known.union(&group.paths()).filter_map(difference).collect()
}

/// Returns the longest prefix of a path that all runs have, but at least its first field. A key can contain
/// dots, and its value can be a map.
fn enclosing_map<'a>(path: &'a str, runs: &[Group]) -> Option<&'a str> {
    let is_common = |map: &str| runs.iter().all(|run| run.paths().iter().any(|path| path.starts_with(map)));
    let mut maps = path.rmatch_indices('.').map(|(index, _)| &path[..=index]);
    // The fields of the metadata are unrelated to each other.
    let dots_min = if path.starts_with(".metadata.") { 3 } else { 2 };
    maps.find(|map| map.matches('.').count() <= dots_min || is_common(map)).filter(|map| *map != ".metadata.")
}

fn times(count: usize) -> String {
    match count {
        0 => "never".to_owned(),
        1 => "once".to_owned(),
        _ => format!("{count} times"),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Objects;

    /// Summarizes writes of a name and a status. A null status deletes the object.
    pub(crate) fn summarize(writes: &Value) -> Summary {
        let (mut objects, mut summary) = (Objects::default(), Summary::default());
        for write in writes.as_array().unwrap().chunks(2) {
            let metadata = json!({"name": write[0], "uid": write[0]});
            let object = json!({"kind": "App", "metadata": metadata, "status": write[1]});
            let value = if write[1].is_null() { String::new() } else { format!("KTJ10000{object}") };
            let change = objects.apply(&write[0].to_string().into(), value.as_bytes(), 1).unwrap();
            summary.record(&change, &["App.status.attempts".to_owned(), "Ap".to_owned()]);
        }
        summary
    }

    #[test]
    fn only_what_all_fault_free_runs_agree_on_is_compared() {
        let [ab, ba] = [["A", "B"], ["B", "A"]].map(
            |[x, y]| json!({"conditions": [{"type": x}, {"type": y}], "ports": [{"name": x}, {"name": y}]}),
        );
        let [monday, friday] = ["2027-01-04T10:00:00Z", "2027-01-08T11:00:00Z"];
        let rows = json!([
            [["a", 1], ["a", 1], ["a", 2], "App a .status is 2, but 1 without faults"],
            [["a", 1], ["a", 3], ["a", 2], null],
            [["a", 1], ["a", 3], ["a", {}], "App a .status is unset, but 1 without faults"],
            [["a", 1, "b", 1], ["a", 1, "b", 1], ["a", 2], "App b is missing\n  App a .status is 2, but 1 without faults"],
            [["a", 1], ["a", 1], [], "App a is missing"],
            [["a", 1, "a", null], ["a", 1, "a", null], ["a", 1], "App a is left over"],
            [["a", 1, "a", null], ["a", 1, "a", null], [], null],
            [["a", 1], ["a", 1], ["a", 1, "a", null, "a", 1], "App a was deleted once, but never without faults"],
            [["x", 1], ["y", 1], ["z", 1], null],
            [["x", 1], ["y", 1], ["v", 1, "w", 1], "App * was created 2 times, but once without faults"],
            [["a", {"x": 1}], ["a", {"y": 1}], ["a", {"z": 1}], null],
            [["a", {"x.yaml": 1}], ["a", {"y.yaml": 1}], ["a", {"z.yaml": 1}], null],
            [["a", {"m": {"x": 1}}], ["a", {"m": {"y": 1}}], ["a", {"z": 1}], "App a .status.z is 1, but unset without faults"],
            [["a", {}], ["a", {}], ["a", {"z": 1}], "App a .status.z is 1, but unset without faults"],
            [["a", {}], ["a", {}], ["a", {"attempts": 1}], null],
            [["a", ab], ["a", ab], ["a", ba], null],
            [["a", monday], ["a", monday], ["a", friday], null],
        ]);
        for row in rows.as_array().unwrap() {
            let (expected, run) =
                (Expected(vec![summarize(&row[0]), summarize(&row[1])]), summarize(&row[2]));
            let failure = expected.check(&run).err();
            assert_eq!(failure.map(|failure| failure.detail).as_deref(), row[3].as_str(), "{row}");
        }
    }

    #[test]
    fn only_the_last_value_of_an_existing_object_matters() {
        let run = |values: &[u8]| {
            let (mut objects, mut summary) = (Objects::default(), Summary::default());
            for (index, value) in values.iter().enumerate() {
                let stored = format!("KTJ10000{}", json!({"kind": "App", "status": value}));
                let change = objects.apply(&"a".into(), stored.as_bytes(), 1).unwrap();
                if index > 0 {
                    summary.record(&change, &[]);
                }
            }
            summary
        };
        let histories: [&[u8]; 5] = [&[0], &[0, 1], &[0, 1, 0], &[0, 2], &[0, 2, 1]];
        for (wanted, found) in histories.iter().flat_map(|a| histories.map(|b| (a, b))) {
            let result = Expected(vec![run(wanted)]).check(&run(found));
            assert_eq!(result.is_ok(), wanted.last() == found.last(), "{wanted:?} {found:?}");
        }
    }
}
