//! Invariant C1: only the API server's `execute` module runs the stages of a request and calls its verbs.

use tidy::{Source, sources_without_tests, tokens::begins};

const EXECUTE: &str = "control-plane/apiserver/src/execute/";

/// The code that serves users' requests, and so must not write to the registry.
const HANDLERS: &[&str] = &[
    "control-plane/apiserver/src/connect/",
    "control-plane/apiserver/src/discovery/",
    "control-plane/apiserver/src/endpoint.rs",
    "control-plane/apiserver/src/server/",
    "control-plane/console/",
    "control-plane/history/",
    "control-plane/monitoring/",
];
/// The handlers that only decode and encode, and so must not read from the registry either.
const TRANSPORTS: &[&str] = &["control-plane/apiserver/src/grpc/", "control-plane/apiserver/src/rest/"];

const WRITES: &[&str] = &["create", "update", "patch", "delete", "delete_collection", "admit_connect"];
const READS: &[&str] = &["get", "list", "list_past", "watch", "at", "cached"];

/// The calls that run a stage of a request, as tokens.
const STAGES: &[&[&str]] = &[
    &["auditor", ".", "begin", "("],
    &["flow_control", ".", "classify", "("],
    &["flow_control", ".", "enter", "("],
    &[".", "record_decision", "("],
    &[".", "enter_list", "("],
    &[".", "enter_past", "("],
    &["escalation", ":", ":", "guard"],
    &["upsert", ":", ":", "guard"],
    &["token_request", ":", ":", "issue"],
];

fn faults(source: &Source) -> Vec<String> {
    let is_in = |places: &[&str]| places.iter().any(|place| source.path.starts_with(place));
    let is_transport = is_in(TRANSPORTS);
    let is_handler = is_transport || is_in(HANDLERS);
    let has_stages =
        is_in(&["control-plane/apiserver/"]) && !is_in(&[EXECUTE, "control-plane/apiserver/src/audit/"]);
    let (tokens, _) = source.tokens();
    let mut faults = Vec::new();
    for at in 0..tokens.len() {
        let rest = &tokens[at..];
        let calls = |verb: &&str| {
            begins(rest, &["registry", ".", verb, "("])
                || begins(rest, &["registry", "(", ")", ".", verb, "("])
        };
        // Every write takes `WriteOptions`, so this also finds a registry with another name.
        let prepares_write = !is_transport && rest[0].text == "WriteOptions";
        if is_handler && (prepares_write || WRITES.iter().any(calls))
            || is_transport && READS.iter().any(calls)
            || has_stages && STAGES.iter().any(|stage| begins(rest, stage))
        {
            faults.push(format!("{}:{}", source.path, rest[0].line));
        }
    }
    faults
}

#[test]
fn requests_are_executed_in_one_place() {
    let sources = sources_without_tests().expect("the sources are readable");
    for place in HANDLERS.iter().chain(TRANSPORTS).chain([&EXECUTE]) {
        assert!(sources.iter().any(|source| source.path.starts_with(place)), "{place} is not in the tree");
    }
    let faults: Vec<String> = sources.iter().flat_map(faults).collect();
    assert!(
        faults.is_empty(),
        "use Executor::execute and the verbs of Authorized, or Access::request from another crate:\n{}",
        faults.join("\n")
    );
}

#[test]
fn a_side_path_is_found() {
    for (path, text, count) in [
        (
            "apiserver/src/grpc/a.rs",
            "call.handler.registry\n.create(a); registry.get(b); registry.catalog();",
            2,
        ),
        ("apiserver/src/rest/a.rs", "escalation::guard(a); authorized.write(b, WriteOptions::default());", 1),
        ("apiserver/src/a.rs", "self.auditor.begin(a); registry.update(b);", 1),
        ("apiserver/src/execute/a.rs", "self.auditor.begin(a); registry.update(b);", 0),
        ("history/src/a.rs", "access.registry().delete(a); access.registry().get(b);", 1),
        ("console/src/a.rs", "present.patch(a, &WriteOptions::default());", 1),
    ] {
        let source = Source { path: format!("control-plane/{path}"), text: text.into() };
        assert_eq!(faults(&source).len(), count, "{path}");
    }
}
