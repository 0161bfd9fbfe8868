//! Public futures are boxed, so they are compiled once in their own crate rather than in every binary.

use tidy::{
    Source, sources,
    tokens::{Token, begins},
};

/// The files with each crate's entry points. Every public async function in them must be `#[boxed]`, unless
/// it is generic and therefore instantiated by its caller.
///
/// Hot paths such as `raft::Handle` are not listed, because boxing would add an allocation to every write or
/// message, which outweighs the saving in compilation.
const ENTRANCES: &[&str] = &[
    "raft/src/node/mod.rs",
    "store/src/replicas/mod.rs",
    "store/src/restore.rs",
    "store/src/server/mod.rs",
    "store/ctl/src/commands/mod.rs",
    "store/ctl/src/serve/mod.rs",
    "control-plane/registry/src/registry.rs",
    "control-plane/registry/src/bootstrap/mod.rs",
    "control-plane/registry/src/bootstrap/servers.rs",
    "control-plane/apiserver/src/server/mod.rs",
    "control-plane/client/src/events/mod.rs",
    "control-plane/client/src/informer/factory.rs",
    "control-plane/multicluster/src/admin.rs",
    "control-plane/multicluster/src/runtime.rs",
    "control-plane/src/builder.rs",
    "control-plane/src/control_plane.rs",
    "control-plane/operations/src/cluster_admin.rs",
    "control-plane/operations/src/join/clusterset.rs",
    "control-plane/operations/src/join/node.rs",
    "control-plane/operations/src/join/replicas.rs",
    "control-plane/operations/src/join/server.rs",
    "control-plane/operations/src/join/tokens.rs",
    "control-plane/src/roles.rs",
    "control-plane/src/testing/builder.rs",
    "control-plane/src/testing/faults.rs",
    "control-plane/src/testing/mod.rs",
    "control-plane/operations/src/upgrade/connection.rs",
    "node-agent/host/src/local/mod.rs",
    "node-agent/host/src/local/down.rs",
    "node-agent/host/src/local/up.rs",
    "control-plane/operations/src/upgrade/administrator.rs",
    "node-agent/host/src/upgrade/candidate.rs",
    "node-agent/host/src/upgrade/participant.rs",
    "node-agent/host/src/rotate.rs",
    "node-agent/host/src/status.rs",
    "node-agent/src/agent/mod.rs",
    "node-agent/assembly/src/agent.rs",
    "node-agent/dns/src/server.rs",
    "node-agent/logs/src/archive.rs",
    "node-agent/logs/src/forward/mod.rs",
    "node-agent/logs/src/search.rs",
    "node-agent/network/src/address.rs",
    "node-agent/network/src/announce.rs",
    "node-agent/network/src/pod/mod.rs",
    "node-agent/network/src/policy/mod.rs",
    "node-agent/network/src/proxy/mod.rs",
    "node-agent/runtime/src/server/mod.rs",
    "node-agent/sim/src/agent.rs",
];

/// The public async functions that are neither boxed nor generic.
fn faults(source: &Source) -> Vec<String> {
    let (tokens, _) = source.tokens();
    let mut faults = Vec::new();
    for at in 0..tokens.len() {
        if !begins(&tokens[at..], &["pub", "async", "fn"]) {
            continue;
        }
        let is = |text: &'static str| move |token: &Token<'_>| token.text == text;
        let signature = tokens[at + 3..].split(is("{")).next().unwrap_or_default();
        let parameters = signature.split(is("(")).next().unwrap_or_default();
        // The first word is the function name. The tokenizer drops lifetimes, so any other word is a type
        // parameter.
        let is_generic = parameters.iter().skip(1).any(|token| token.text.starts_with(char::is_alphabetic));
        let attributes =
            tokens[..at].rsplit(|token| matches!(token.text, "{" | "}" | ";")).next().unwrap_or_default();
        let is_boxed = attributes.windows(4).any(|four| begins(four, &["#", "[", "boxed", "]"]));
        if !is_boxed && !is_generic && !signature.iter().any(is("impl")) {
            faults.push(format!("{}:{}: {}", source.path, tokens[at].line, signature[0].text));
        }
    }
    faults
}

#[test]
fn public_async_entry_points_are_boxed() {
    let sources = sources().expect("the sources are readable");
    for path in ENTRANCES {
        assert!(
            sources.iter().any(|source| source.path == *path),
            "{path} is in the table but not in the tree"
        );
    }
    let entrances = sources.iter().filter(|source| ENTRANCES.contains(&source.path.as_str()));
    let faults: Vec<String> = entrances.flat_map(faults).collect();
    assert!(
        faults.is_empty(),
        "write #[boxed] (use async_recursion::async_recursion as boxed) above these functions, which other crates \
         await, or every program compiles their futures again:\n{}",
        faults.join("\n")
    );
}

#[test]
fn a_function_without_a_box_is_found() {
    let faults = |text: &str| faults(&Source { path: "x.rs".into(), text: text.into() });
    assert_eq!(faults("impl A {\n    /// B.\n    pub async fn run(self) {}\n}"), ["x.rs:3: run"]);
    assert_eq!(faults("#[boxed]\npub async fn a() {}\npub async fn b<'c>(d: &'c E<F>) {}"), ["x.rs:3: b"]);
    for good in [
        "#[boxed]\n#[must_use]\npub async fn run(self) {}",
        "pub async fn run<T>(work: T) {}",
        "pub async fn run(work: impl Future) {}",
        "pub(crate) async fn run(self) {}",
        "#[cfg(test)]\nmod tests { pub async fn run() {} }",
    ] {
        assert!(faults(good).is_empty(), "{good}");
    }
}
