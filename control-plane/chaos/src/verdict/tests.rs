use std::{fs, io::BufReader, path::PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};

use super::*;
use crate::{Author, Criteria, Objects, Patience, Run};

/// Records a script of writes, separated by `;` within a step and by `|` between steps.
///
/// A write is `[cluster|workload] KIND NAME [PATH=VALUE...]`. It changes those fields, or deletes the object if it ends
/// with `-`. An empty value removes a field. A name such as `web-*1` is generated, and `@` before a value
/// encodes it as in a Secret.
fn record(script: &str) -> Recording {
    let criteria =
        Criteria { ignored: vec!["App.attempts".to_owned(), "Ap".to_owned()], ..Criteria::default() };
    let (run, mut objects, mut current) =
        (Run::start(&[], Vec::new(), criteria), Objects::default(), BTreeMap::new());
    for (number, step) in script.split('|').enumerate() {
        if number > 0 {
            run.lock().next_step(Patience::default());
        }
        for write in step.split(';').filter(|write| !write.trim().is_empty()) {
            let (author, words) = match &write.split_whitespace().collect::<Vec<_>>()[..] {
                ["cluster", rest @ ..] => (Author::Cluster, rest.to_vec()),
                ["workload", rest @ ..] => (Author::Workload, rest.to_vec()),
                all => (Author::Controller, all.to_vec()),
            };
            let key = words[..2].concat();
            let object = current.entry(key.clone()).or_insert_with(|| new_object(words[0], words[1]));
            words[2..]
                .iter()
                .filter_map(|field| field.split_once('='))
                .for_each(|(path, value)| set(object, path, value));
            let mut value = format!("KTJ10000{object}");
            if words.last() == Some(&"-") {
                current.remove(&key);
                value.clear();
            }
            run.lock().observe(&objects.apply(&key.into(), value.as_bytes(), 1).unwrap(), author);
        }
    }
    run.lock().finish(Ok(())).recording
}

fn new_object(kind: &str, name: &str) -> Value {
    let version = if kind == "Deployment" { "apps/v1" } else { "v1" };
    let prefix = name.split_once('*').map(|(prefix, _)| prefix);
    json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "uid": name, "generateName": prefix}})
}

fn set(object: &mut Value, path: &str, value: &str) {
    *path.split('.').fold(object, |parent, key| &mut parent[key]) = match value.strip_prefix('@') {
        Some(text) => BASE64_STANDARD.encode(text).into(),
        None if value.is_empty() => Value::Null,
        None => serde_json::from_str(value).unwrap_or_else(|_| value.into()),
    };
}

/// Judges each step in turn, as a driver does.
fn judge(expected: &Expected, run: &Recording) -> Result<(), Failure> {
    (1..=run.steps.len()).try_for_each(|steps| {
        expected.check(&Recording { steps: run.steps[..steps].to_vec(), ..run.clone() })
    })
}

/// Each row has two fault-free runs, a run, and the first line of its failure. `"` repeats the first script.
fn check(rows: &[[&str; 4]]) {
    for row @ [first, second, run, failure] in rows {
        let expected =
            Expected::of(&[first, if *second == "\"" { first } else { second }].map(|script| record(script)));
        let detail = judge(&expected, &record(run)).err().map(|failure| failure.detail).unwrap_or_default();
        assert_eq!(detail.lines().next().unwrap_or_default(), *failure, "{row:?}");
    }
}

#[test]
fn only_what_clients_wrote_is_compared() {
    let (claim, resized) = ("cluster Pvc a size=1", "cluster Pvc a size=1; Pvc a size=2");
    check(&[
        ["App a; cluster App b", "\"", "App a; cluster App a ready=1", ""],
        ["App a x=1; cluster App a x=2", "\"", "App a x=3; cluster App a x=4", ""],
        [resized, "\"", claim, "Pvc a .size is unset, but 2 without faults"],
        [resized, "\"", "cluster Pvc a size=1 bound=1; Pvc a size=3; Pvc a size=2", ""],
        [claim, "\"", "cluster Pvc a size=1; Pvc a size=2; Pvc a size=1", ""],
        [
            claim,
            "\"",
            "cluster Pvc a size=1; Pvc a size=",
            "Pvc a .size is removed, but unset without faults",
        ],
        [resized, "\"", "cluster Pvc a size=2", ""],
        ["App a", "\"", "App a attempts=2; Event b", ""],
        ["cluster Pod db-*1; Pod db-*1 role=primary", "\"", "cluster Pod db-*2; Pod db-*2 role=primary", ""],
        [
            "cluster Pod db-*1; Pod db-*1 role=1",
            "\"",
            "cluster Pod db-*1; cluster Pod db-*2; Pod db-*1 role=1; Pod db-*2 role=1",
            "Pod db-* .role is 1, 1, but 1 without faults",
        ],
    ]);
}

#[test]
fn what_the_cluster_assigns_and_the_order_of_named_items_are_not_compared() {
    let generation =
        |last, seen| format!("App a metadata.generation={last} status.observedGeneration={seen}");
    let condition = |last, seen| {
        format!(
            r#"App a metadata.generation={last} status.conditions=[{{"observedGeneration":1}},{{"observedGeneration":{seen}}}]"#
        )
    };
    let outdated = r#"App a .status.observedGeneration is "outdated", but "current" without faults"#;
    check(&[
        ["App a at=2027-01-04T10:00:00Z", "\"", "App a at=2027-01-08T11:00:00Z", ""],
        [
            "App a at=2027-01-04T10:00:00Z",
            "\"",
            "App a at=2027-01-04T10:00:00Z; cluster App a at=2027-01-04T10:00:01Z",
            "",
        ],
        [r#"Pod a x=[{"name":"kube-api-access-a"}]"#, "\"", r#"Pod a x=[{"name":"kube-api-access-b"}]"#, ""],
        ["App a ip=10.244.0.2 nodeName=x", "\"", "App a ip=10.244.1.3 nodeName=y", ""],
        [
            "App a ip=10.0.0.2",
            "\"",
            "App a ip=10.0.0.3",
            r#"App a .ip is "10.0.0.3", but "10.0.0.2" without faults"#,
        ],
        [r#"App a x=[{"type":"A"},{"type":"B"}]"#, "\"", r#"App a x=[{"type":"B"},{"type":"A"}]"#, ""],
        [r#"App a metadata.finalizers=["a","b"]"#, "\"", r#"App a metadata.finalizers=["b","a"]"#, ""],
        ["App a x=[1,2]", "\"", "App a x=[2,1]", "App a .x.0 is 2, but 1 without faults"],
        ["App a x={}", "\"", "App a", ""],
        ["App a egress=[{}]", "\"", "App a", "App a .egress.0 is unset, but {} without faults"],
        [&generation(2, 2), "\"", &generation(3, 3), ""],
        [&generation(2, 2), "\"", &generation(2, 1), outdated],
        [&condition(2, 2), "\"", &condition(3, 3), ""],
        [&condition(3, 3), "\"", &condition(3, 2), outdated],
    ]);
}

#[test]
fn the_state_must_match_except_where_fault_free_runs_differ() {
    let passwords = |a: &str, b: &str| format!("Secret a data.p=@{a}; Secret b data.p=@{b}");
    let differs = "Secret b .data.p differs from Secret a .data.p, but not without faults";
    check(&[
        ["App a x=1", "\"", "App a x=2", "App a .x is 2, but 1 without faults"],
        ["App a x=1", "App a x=3", "App a x=2", ""],
        ["App a x=1", "App a x=3", "App a", "App a .x is unset, but 1 without faults"],
        ["App a x=1; App b", "\"", "App a x=2", "App b is missing"],
        ["App a; App a -", "\"", "App a", "App a is left over"],
        ["App a; App a -", "\"", "", ""],
        ["App x v=1", "App y v=1", "App z v=1", ""],
        ["App x v=1", "App y v=1", "App z v=2", "App * .v is 2, but 1 without faults"],
        ["App x m.a=1", "App y m.b=1", "App z m.c=1", ""],
        ["App a m.x=1", "App a m.y=1", "App a m.z=1 n=1", "App a .n is 1, but unset without faults"],
        ["App a", "App a m.x=1", "App a m.z=1", "App a .m.z is 1, but unset without faults"],
        [&passwords("p", "me:p"), &passwords("q", "me:q"), &passwords("r", "me:r"), ""],
        [&passwords("p", "me:p"), &passwords("q", "me:q"), &passwords("r", "me:s"), differs],
        [&passwords("10:01", "10:01"), &passwords("10:02", "10:02"), &passwords("10:03", "10:04"), ""],
        [&passwords("p", "q"), &passwords("r", "s"), &passwords("t", "u"), ""],
    ]);
}

#[test]
fn copies_are_found_among_secrets_with_generated_names() {
    let secrets = |[a, b, c, d]: [&str; 4]| {
        format!("Secret s-*1 data.p=@{a} data.url=@me:{b}; Secret s-*2 data.p=@{c} data.url=@{d}")
    };
    let first = secrets(["p", "p", "q", "me:q"]);
    let second = secrets(["r", "r", "s", "me:s"]);
    let differs = "Secret s-* .data.url differs from Secret s-* .data.p, but not without faults";
    check(&[
        [&first, &second, &secrets(["t", "t", "u", "a:u"]), ""],
        [&first, &second, &secrets(["t", "t", "u", "me:v"]), differs],
    ]);
}

#[test]
fn nothing_is_replaced_more_often_and_no_replacement_is_skipped() {
    let (pod, restart) = ("cluster Pod web-*1 |", "cluster Pod web-*1 | Pod web-*1 -; cluster Pod web-*2");
    let day = |day: u8| format!("Deployment a spec.template.at=2027-01-0{day}T00:00:00Z");
    let inputs = "workload App a; workload App b";
    let owned = r#"Job b metadata.ownerReferences=[{"uid":"a"}]"#;
    let (rollout, collected) =
        (format!("{} | {}", day(1), day(2)), format!("App a; App a -; {owned}; Job b -"));
    check(&[
        [
            "Job a-*1",
            "\"",
            "Job a-*1; Job a-*2; Job a-*1 -",
            "Job a-* was created 2 times, but once without faults",
        ],
        ["App x", "App y", "App v; App w", "App * was created 2 times, but once without faults"],
        [
            "Pod a | Pod a -; Pod a",
            "\"",
            "Pod a |",
            "Pod a was created 0 times in this step, but once without faults",
        ],
        ["App a; App a -", "\"", &collected, ""],
        [&collected, "\"", &format!("App a; {owned}; App a -; Job b -"), ""],
        [restart, "\"", pod, "Pod web-* was deleted 0 times in this step, but once without faults"],
        [pod, "\"", restart, "Pod web-* was deleted once in this step, but 0 times without faults"],
        [restart, "\"", "cluster Pod web-*1 | cluster Pod web-*1 -", ""],
        ["cluster Pod web-*1 | cluster Pod web-*1 -", "\"", restart, ""],
        [
            &rollout,
            "\"",
            &format!("{} |", day(3)),
            "Deployment a was rolled out 0 times in this step, but once without faults",
        ],
        [
            &rollout,
            "\"",
            &format!("{rollout}; {}", day(3)),
            "Deployment a was rolled out 2 times, but once without faults",
        ],
        [&rollout, "\"", &format!("{rollout}; {}; {}", day(1), day(2)), ""],
        [&restart.replace('|', ";"), "\"", "", ""],
        [&format!("{rollout}; {}", day(1)), "\"", &format!("{} |", day(1)), ""],
        [&format!("{inputs}; {}", day(1)), "\"", &format!("{inputs}; {}; {}", day(1), day(2)), ""],
        [&rollout.replace('|', ";"), "\"", &day(3), ""],
        ["Secret a data.p=1", "\"", "Secret a data.p=0; Secret a data.p=1", ""],
        [
            "Secret a data.p=1",
            "Secret a data.p=2",
            "Secret a data.p=3; Secret a data.p=4",
            "Secret a .data.p was generated 2 times, but once without faults",
        ],
        [
            "Job a-*1",
            "Job a-*1; Job a-*1 -; Job a-*2",
            "Job a-*1; Job a-*2; Job a-*3; Job a-*1 -; Job a-*2 -",
            "",
        ],
    ]);
}

#[test]
fn reordering_a_list_in_a_template_is_a_rollout() {
    let [ab, ba] = [r#"{"name":"A"},{"name":"B"}"#, r#"{"name":"B"},{"name":"A"}"#]
        .map(|items| format!("Deployment a spec.template.env=[{items}]"));
    check(&[
        [&ab, "\"", &ba, ""],
        [&ab, "\"", &format!("{ab}; {ab}"), ""],
        [&ab, &ba, &format!("{ab}; {ba}"), "Deployment a was rolled out 2 times, but once without faults"],
    ]);
}

#[test]
fn a_run_that_is_a_prefix_of_another_is_unfinished() {
    let [new, accepted, done] = ["App a x=1", "App a x=1; App a x=2", "App a x=1; App a x=2; App a x=3"];
    for (runs, unfinished, masked, disputed) in [
        ([done, "App a x=3"], "", "", ""),
        ([new, "App a x=2"], "", "App a .x", ""),
        ([done, accepted], "1: App a .x", "App a .x", ""),
        (["App a", new], "0: App a .x", "App a .x", ""),
        (["App a; App a -", "App a"], "0: App a, 1: App a", "App a", "App a"),
        (["App a", "App a; App b"], "0: App b", "App b, App b (times created)", "App b"),
        (["App x", "App y"], "", "App (names)", ""),
        (["App a", "App a; App a -; App a"], "0: App a", "App a (times created)", ""),
    ] {
        let expected = Expected::of(&runs.map(record));
        let found = expected.unfinished().into_iter().map(|(run, place)| format!("{run}: {place}")).collect();
        let found =
            [found, expected.masked(), expected.disputed_objects()].map(|it| Vec::from_iter(it).join(", "));
        assert_eq!(found, [unfinished, masked, disputed], "{runs:?}");
    }
}

#[test]
fn a_misspelled_rule_matches_nothing() {
    let matches =
        |rule: &str| is_matched(&rule.to_owned(), &json!({"kind": "App", "status": {"attempts": 1}}));
    assert!(["App", "*.status", "App.status.attempts"].into_iter().all(matches));
    assert!(!["app", "Apps", "App a", "App.status.attempt", ".status"].into_iter().any(matches));
}

#[test]
fn a_custom_resource_is_compared_even_if_it_is_named_like_a_built_in_kind() {
    let (custom, failure) = ("Event a apiVersion=example.com/v1", "Event a is missing");
    check(&[[custom, "\"", "", failure], ["Event a", "\"", "", ""]]);
}

#[test]
fn leftovers_are_reported_after_the_last_deletion() {
    let script =
        "Secret a | workload App x; workload App y; Secret b; Secret c; Secret c -; workload App x -";
    assert!(record(script).leftovers().is_empty());
    assert_eq!(record(&format!("{script}; workload App y -")).leftovers(), ["Secret b"]);
}

#[test]
fn a_finalizer_must_not_be_stuck_whoever_created_the_object() {
    for author in ["cluster", "workload", ""] {
        let run = record(&format!(
            r#"{author} App a metadata.finalizers=["f"]; App a metadata.deletionTimestamp=now"#
        ));
        assert_eq!(Expected::default().check(&run).unwrap_err().check, "finalizers");
        for (rule, passes) in [
            ("App.metadata.finalizers", true),
            ("*.metadata.finalizers.f", true),
            ("App.metadata.finalizers.g", false),
        ] {
            let run = Recording { ignored: vec![rule.to_owned()], ..run.clone() };
            assert_eq!(Expected::default().check(&run).is_ok(), passes, "{rule}");
        }
    }
}

/// The content of `recordings.json`.
#[derive(Deserialize)]
struct Recorded {
    fault_free: Vec<Recording>,
    run: Recording,
}

/// Returns the recordings of the corpus in `tests/e2e/chaos/corpus`, whose README says how to make them.
fn recorded() -> Vec<(String, Recorded)> {
    let directory = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("recordings");
    let read = |entry: fs::DirEntry| {
        let json = flate2::read::GzDecoder::new(fs::File::open(entry.path()).unwrap());
        (entry.file_name().into_string().unwrap(), serde_json::from_reader(BufReader::new(json)).unwrap())
    };
    let all: Vec<_> = fs::read_dir(directory).unwrap().map(|entry| read(entry.unwrap())).collect();
    assert!(all.len() >= 40);
    all
}

#[test]
fn recorded_bugs_fail_and_their_fixed_twins_pass_also_with_noise() {
    for (name, Recorded { mut fault_free, mut run }) in recorded() {
        for has_noise in [false, true] {
            for (number, run) in fault_free.iter_mut().chain([&mut run]).enumerate().filter(|_| has_noise) {
                let writes = run.steps.iter_mut().flat_map(|step| &mut step.writes);
                for object in
                    writes.flat_map(|write| [&mut write.before, &mut write.after]).filter(|it| it.is_object())
                {
                    object["noise"] = json!({"value": number, format!("key-{number}"): true});
                }
            }
            let expected = Expected::of(&fault_free);
            let verdict = judge(&expected, &run);
            assert_eq!(verdict.is_ok(), name.contains(".fixed."), "{name}: {verdict:?}");
            assert!(fault_free.iter().all(|run| judge(&expected, run).is_ok()), "{name}");
        }
    }
}

/// The defect of a naive comparison: a fault-free run that ends early masks what it had yet to write.
#[test]
fn no_recorded_bug_is_hidden_by_a_fault_free_run_that_stalls() {
    let bugs = recorded().into_iter().filter(|(name, _)| name.contains(".bug.") && !name.contains("starved"));
    for (name, Recorded { fault_free, run }) in bugs {
        let step = run.steps.len() - 1;
        for length in 0..fault_free[0].steps[step].writes.len() {
            let mut stalled = fault_free[0].clone();
            stalled.steps.truncate(step + 1);
            stalled.steps[step].writes.truncate(length);
            let expected = Expected::of([&stalled, &fault_free[1], &fault_free[2]]);
            assert!(
                expected.unfinished().contains_key(&0) || judge(&expected, &run).is_err(),
                "{name} after {length} writes"
            );
        }
    }
}
