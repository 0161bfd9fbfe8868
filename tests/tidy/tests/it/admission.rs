//! Built-in admission plugins use only the API that is available to external plugins.

use tidy::{Source, sources};

const DIRECTORY: &str = "control-plane/registry/src/admission/";
/// The files that implement the admission chain itself, and so may use its private API.
const SERVER: &[&str] = &["mod.rs", "plugin.rs", "request.rs"];

/// The fields and methods in request.rs that are visible to the plugins' modules but not public.
fn private_names(request: &Source) -> Vec<&str> {
    let declarations = request.code().filter_map(|(_, line)| line.strip_prefix("pub(")?.split_once(") "));
    let names = declarations.map(|(_, rest)| rest.trim_start_matches("async ").trim_start_matches("fn "));
    names.filter_map(|rest| rest.split([':', '(', '<']).next()).collect()
}

/// Returns the private fields and methods of the admission request that a plugin's file uses. A private field
/// may share its name with a public method.
fn faults(source: &Source, request: &Source) -> Vec<String> {
    // Join the lines, because a method chain may span several lines.
    let code: String = source.code().map(|(_, line)| line).collect();
    let private = private_names(request);
    let fault = |(at, found): (usize, &str)| {
        let rest = &code[at + found.len()..];
        let (name, after) = rest.split_at(rest.find(|c: char| !c.is_alphanumeric() && c != '_')?);
        let is_public = after.starts_with('(') && request.text.contains(&format!("pub fn {name}("));
        (private.contains(&name) && !is_public)
            .then(|| format!("{}: request.{name} is not public", source.path))
    };
    code.match_indices("request.").filter_map(fault).collect()
}

#[test]
fn built_in_admission_plugins_use_only_the_public_request_api() {
    let sources = sources().expect("the sources are readable");
    let request = sources.iter().find(|source| source.path == format!("{DIRECTORY}request.rs")).unwrap();
    let is_plugin = |source: &&Source| {
        source
            .path
            .strip_prefix(DIRECTORY)
            .is_some_and(|file| !SERVER.iter().any(|own| file.starts_with(own)))
    };
    let found: Vec<String> = sources.iter().filter(is_plugin).flat_map(|one| faults(one, request)).collect();
    assert!(found.is_empty(), "\n{}", found.join("\n"));

    let count = |text: &str| faults(&Source { path: "a.rs".into(), text: text.into() }, request).len();
    assert_eq!(count("request\n    .cluster.list(); request.name; request.row;"), 3);
    assert_eq!(count("request.name(); request.find();"), 0);
}
