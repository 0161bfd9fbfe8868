//! Product code spawns tasks through the `tasks` crate, and takes retry delays from the `retry` crate.

use tidy::{Source, sources_without_tests};

const SPAWN: &str = "a task needs a name and an owner: use the tasks crate";
const DOUBLING: &str = "a hand-written backoff: use retry::Policy";
const FIXED_DELAY: &str = "a fixed retry delay: use retry::Policy";

/// Path prefixes that are exempt from a rule.
const ALLOWED: &[(&str, &str)] = &[
    ("proto/support/tasks/", SPAWN),
    // Implements openraft's runtime trait, which requires tokio's handles.
    ("raft/src/adapter/logging.rs", SPAWN),
    // Raft's router also retries as soon as the leader changes, and a longer delay would slow a failover.
    ("raft/src/routing/mod.rs", FIXED_DELAY),
    // Fault injection must be reproducible from its seed, so it uses no jitter.
    ("control-plane/chaos/", FIXED_DELAY),
    ("control-plane/test-commands/src/chaos/", FIXED_DELAY),
    // Runs a test server on the runtime that stands in for its process.
    ("control-plane/src/testing/slot.rs", SPAWN),
];

/// Returns the line and rule of each violation outside tests.
fn violations(source: &Source) -> Vec<(usize, &'static str)> {
    let all = source.tokens().0;
    let words: Vec<&str> = all.iter().map(|token| token.text).collect();
    let rule = |at: usize| match words[at..] {
        ["tokio" | "task", ":", ":", "spawn", ..]
        | ["runtime", ".", "spawn", ..]
        | ["runtime" | "current", "(", ")", ".", "spawn", ..]
        | ["TaskTracker" | "AbortOnDropHandle", ..] => Some(SPAWN),
        [name, "*", "=", "2", ..]
        | [name, "*", "2", ")", ".", "min" | "clamp", ..]
        | ["min", "(", name, "*", "2", ")", ..]
        | [name, ".", "saturating_mul", "(", "2", ")", ..]
            if is_delay(name) =>
        {
            Some(DOUBLING)
        }
        [name, "=", same, "*", "2", ..] if name == same && is_delay(name) => Some(DOUBLING),
        ["from_secs" | "from_millis", "(", _, "<", "<", ..] => Some(DOUBLING),
        ["sleep", "(", name, ")", ..] | ["sleep", "(", _, ":", ":", name, ")", ..]
            if name.contains("RETRY") =>
        {
            Some(FIXED_DELAY)
        }
        _ => None,
    };
    (0..all.len()).filter_map(|at| Some((all[at].line, rule(at)?))).collect()
}

fn is_delay(name: &str) -> bool {
    ["backoff", "delay", "interval", "pause", "retry", "wait"].iter().any(|word| name.contains(word))
}

#[test]
fn tasks_and_retries_use_the_shared_crates() {
    let (mut faults, mut unused) = (Vec::new(), ALLOWED.to_vec());
    for source in sources_without_tests().unwrap() {
        if source.path.starts_with("bins/xtask/") {
            continue;
        }
        for (line, rule) in violations(&source) {
            let allows = |&(prefix, of): &(&str, &str)| source.path.starts_with(prefix) && of == rule;
            unused.retain(|allowed| !allows(allowed));
            if !ALLOWED.iter().any(allows) {
                faults.push(format!("{}:{line}: {rule}", source.path));
            }
        }
    }
    assert!(faults.is_empty(), "see docs/contributing.md:\n{}", faults.join("\n"));
    assert!(unused.is_empty(), "remove these from ALLOWED: {unused:?}");
}

#[test]
fn the_old_forms_are_found() {
    let rules = |text: &str| -> Vec<&str> {
        let source = Source { path: "a.rs".into(), text: text.into() };
        violations(&source).into_iter().map(|(_, rule)| rule).collect()
    };
    for (text, rule) in [
        ("tokio::spawn(work);", SPAWN),
        ("tokio::task::spawn(work);", SPAWN),
        ("self.runtime.spawn(work);", SPAWN),
        ("Handle::current().spawn(work);", SPAWN),
        ("TaskTracker::new();", SPAWN),
        ("pause *= 2;", DOUBLING),
        ("delay = delay * 2;", DOUBLING),
        ("wait = (wait * 2).min(MAX);", DOUBLING),
        ("delay = MAX.min(delay * 2);", DOUBLING),
        ("Duration::from_secs(1 << attempt);", DOUBLING),
        ("sleep(limits::LOAD_RETRY).await;", FIXED_DELAY),
    ] {
        assert_eq!(rules(text), [rule], "{text}");
        assert!(rules(&format!("#[cfg(test)] mod tests {{ {text} }}")).is_empty(), "{text}");
    }
    for text in ["tasks::spawn(name, work);", "spawn_blocking(work);", "size *= 2;", "sleep(RETRY.delay(n));"]
    {
        assert!(rules(text).is_empty(), "{text}");
    }
}
