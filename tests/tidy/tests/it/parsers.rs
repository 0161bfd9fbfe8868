//! Product code parses documents only through the bounded parsers in `api::json` and `api::yaml`.
//!
//! CBOR and Kubernetes protobuf each have one decoder in this tree, with its own depth limit. prost limits
//! the depth of gRPC messages.

use std::path::Path;

use tidy::{Source, sources, tokens};

/// Files that may bypass the bounded parsers, each with the one route that it may use.
const ALLOWED: &[(&str, &str)] = &[
    // The bounded parsers themselves.
    ("control-plane/api/src/json/mod.rs", "serde_json"),
    ("control-plane/api/src/json/mod.rs", "deserialize"),
    ("control-plane/api/src/json/untrusted.rs", "serde_json"),
    ("control-plane/api/src/schema/parse.rs", "serde_json"),
    ("control-plane/api/src/yaml.rs", "serde_saphyr"),
    // This `json` method is our own, and uses `api::json`.
    ("bins/kontiki/src/console.rs", "HTTP body"),
    // Only skips a value to find its end, which does not recurse. `api::json` then parses it.
    ("control-plane/scheduler/src/extender.rs", "serde_json"),
    // Claims are parsed after the signature is verified. Those of an external issuer have also passed
    // `parse_json`, when the issuer was selected.
    ("control-plane/apiserver/src/authn/jwt/keys.rs", "jwt"),
    ("control-plane/apiserver/src/authn/token/mod.rs", "jwt"),
    ("proto/support/key-pair/src/jwt.rs", "jwt"),
    // The operator's own flags, read once at startup by a crate that must not depend on `api`.
    ("store/ctl/src/serve/config_file.rs", "serde_saphyr"),
    // These crates must not depend on `api` either. Their target types contain no `serde_json::Value`, which
    // is the only type that resets serde_json's depth limit.
    ("node-agent/cri-client/src/remote.rs", "serde_json"),
    ("proto/support/key-pair/src/jwt.rs", "serde_json"),
    ("store/src/auth/es512.rs", "serde_json"),
    ("store/src/auth/jwt.rs", "jwt"),
    ("store/src/backup/directory.rs", "serde_json"),
    ("store/src/data_dir/format.rs", "serde_json"),
    ("store/src/data_dir/identity.rs", "serde_json"),
    ("store/src/data_dir/known_peers.rs", "serde_json"),
    ("store/src/replicas/formation.rs", "serde_json"),
    ("store/src/service/http_endpoints/gateway.rs", "serde_json"),
    // The embedding application chooses the type and the writers. The module documents the risk of `Value`.
    ("store/src/typed/mod.rs", "serde_json"),
];

/// Returns the line and route of each use of a parser outside tests.
fn routes(source: &Source) -> Vec<(usize, &'static str)> {
    let all = source.tokens().0;
    let words: Vec<&str> = all.iter().map(|token| token.text).collect();
    let route = |at: usize| {
        // The names after `CRATE::`: a single one, or all in a `use` group.
        let names = || match words.get(at + 3) {
            Some(&"{") => &words[at + 3..][..tokens::item(&all[at + 3..])],
            _ => &words[at + 3..=at + 3],
        };
        let names_parser = || names().iter().any(|name| is_parser(name));
        match &words[at..] {
            ["serde_json", ":", ":", ..] if names_parser() => Some("serde_json"),
            ["serde_saphyr", ":", ":", ..] if names_parser() => Some("serde_saphyr"),
            ["serde_json" | "serde_saphyr", "as", ..] => Some("renamed crate"),
            ["jwt" | "jsonwebtoken", ":", ":", ..] => {
                names().iter().any(|name| ["verify", "decode", "dangerous"].contains(name)).then_some("jwt")
            }
            [".", "parse", ":", ":", "<", "serde_json" | "Value" | "Map", ..]
            | ["Value" | "Map", ":", ":", "from_str", ..] => Some("FromStr"),
            [":", "Value", "=", rest @ ..] => {
                let statement = &rest[..tokens::item(&all[at + 3..])];
                statement.windows(3).any(|call| call == ["parse", "(", ")"]).then_some("FromStr")
            }
            [".", "json", "(", ")", ".", "await", ..] | [".", "json", ":", ":", ..] | ["Json", "<", ..] => {
                Some("HTTP body")
            }
            // A parser that the caller supplied, or that was already checked where it was created.
            [":", "deserialize", "(", "deserializer" | "de" | "source", ")", ..]
            | [":", "deserialize", "(", "&", "mut", ..] => None,
            [":", "deserialize", ..] => Some("deserialize"),
            _ => None,
        }
    };
    (0..all.len()).filter_map(|at| Some((all[at].line, route(at)?))).collect()
}

fn is_parser(name: &str) -> bool {
    ["from_", "read", "with_deserializer"].iter().any(|prefix| name.starts_with(prefix))
        || ["Deserializer", "StreamDeserializer", "de", "self", "*"].contains(&name)
}

#[test]
fn documents_are_parsed_only_by_the_bounded_parsers() {
    let mut sources = sources().unwrap();
    sources.retain(|source| {
        !source.path.starts_with("bins/xtask/") && !source.path.split(['/', '.']).any(|part| part == "tests")
    });
    let test_modules: Vec<String> = sources.iter().flat_map(|source| source.tokens().1).collect();
    let (mut faults, mut unused) = (Vec::new(), ALLOWED.to_vec());
    for source in &sources {
        let module = Path::new(&source.path).with_extension("");
        if test_modules.iter().any(|of| module.starts_with(of)) {
            continue;
        }
        for (line, route) in routes(source) {
            let found = (source.path.as_str(), route);
            unused.retain(|allowed| *allowed != found);
            if !ALLOWED.contains(&found) {
                faults.push(format!("{}:{line}: {route}", source.path));
            }
        }
    }
    assert!(
        faults.is_empty(),
        "use api::json or api::yaml (see docs/contributing.md):\n{}",
        faults.join("\n")
    );
    assert!(unused.is_empty(), "remove these from ALLOWED: {unused:?}");
}

#[test]
fn every_route_to_a_parser_is_found() {
    let count = |text: &str| routes(&Source { path: "a.rs".into(), text: text.into() }).len();
    for text in [
        "serde_json::from_reader(file)",
        "tree.and_then(serde_json::from_value::<Pod>)",
        "serde_json::Deserializer::from_str(text)",
        "use serde_json::{Value, map::{Entry}, from_slice};",
        "use serde_json::*;",
        "use serde_json as json;",
        "serde_saphyr::from_multiple(text)",
        "text.parse::<Value>()",
        "let tree: serde_json::Value = text.parse()?;",
        "Value::from_str(text)",
        "Pod::deserialize(&tree)",
        "response.json().await",
        "response.json::<Token>()",
        "fn post(Json(body): Json<Value>) {}",
        "jsonwebtoken::decode::<Value>(token)",
        "key_pair::jwt::verify(token)",
    ] {
        assert_eq!(count(text), 1, "{text}");
        assert_eq!(count(&format!("#[cfg(test)] mod tests {{ {text} }}")), 0, "{text}");
    }
    assert_eq!(count("use serde_json::{Value, json}; api::json::from_str(a); T::deserialize(de);"), 0);
}
