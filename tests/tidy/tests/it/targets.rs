//! A Cargo target must set `test = false` if and only if it has no unit tests, so that no empty test binary
//! is built.

use tidy::{Source, packages, read_toml, root, sources};
use toml::Value;

/// Whether a file holds unit tests.
fn has_tests(source: &Source) -> bool {
    source.code().any(|(_, line)| line == "#[test]" || line.starts_with("#[tokio::test"))
}

/// Whether a file's documentation has a block of Rust code.
fn has_doctests(source: &Source) -> bool {
    let lines = source.text.lines().map(str::trim);
    let fences = lines.filter_map(|line| line.strip_prefix("/// ```").or(line.strip_prefix("//! ```")));
    fences.step_by(2).any(|language| matches!(language, "" | "rust" | "no_run" | "compile_fail"))
}

/// Whether a path relative to `src/` is the crate root of a library or binary.
fn is_root(path: &str) -> bool {
    matches!(path, "lib.rs" | "main.rs") || path.strip_prefix("bin/").is_some_and(|rest| !rest.contains('/'))
}

/// Whether cargo builds unit tests for the target with this crate root.
fn is_tested(manifest: &Value, path: &str) -> bool {
    let programs = manifest.get("bin").and_then(Value::as_array).into_iter().flatten();
    let mut named = programs.filter(|program| {
        program.get("path").and_then(Value::as_str) == Some(format!("src/{path}").as_str())
    });
    let table = if path == "lib.rs" { manifest.get("lib") } else { named.next() };
    table.and_then(|table| table.get("test")).and_then(Value::as_bool).unwrap_or(true)
}

/// Returns the problems in a package's manifest. Paths in `files` are relative to `src/`.
fn faults(manifest: &Value, files: &[(&str, &Source)]) -> Vec<String> {
    // Modules belong to the library if there is one.
    let owner = if files.iter().any(|(path, _)| *path == "lib.rs") { "lib.rs" } else { "main.rs" };
    let roots = files.iter().filter(|(path, _)| is_root(path));
    let fault = |(root, source): &(&str, &Source)| {
        let mut own = files.iter().filter(|(path, _)| path == root || *root == owner && !is_root(path));
        match (is_tested(manifest, root), own.any(|(_, source)| has_tests(source))) {
            (true, false) => Some(format!("{} has no unit tests: say `test = false`", source.path)),
            (false, true) => Some(format!("{}: `test = false` hides its unit tests", source.path)),
            _ => None,
        }
    };
    let runs_doctests = manifest.get("lib").and_then(|lib| lib.get("doctest")?.as_bool()).unwrap_or(true);
    let hidden = files.iter().filter(|(_, source)| !runs_doctests && has_doctests(source));
    let hidden = hidden.map(|(_, source)| format!("{}: `doctest = false` hides its examples", source.path));
    roots.filter_map(fault).chain(hidden).collect()
}

#[test]
fn unit_tests_are_built_for_targets_that_have_them() -> anyhow::Result<()> {
    let sources = sources()?;
    let mut all = Vec::new();
    for package in packages()? {
        let manifest = read_toml(&root().join(&package.directory).join("Cargo.toml"))?;
        let prefix = format!("{}/src/", package.directory);
        let files: Vec<_> =
            sources.iter().filter_map(|source| Some((source.path.strip_prefix(&prefix)?, source))).collect();
        all.extend(faults(&manifest, &files));
    }
    assert!(all.is_empty(), "\n{}", all.join("\n"));
    Ok(())
}

#[test]
fn hidden_and_missing_tests_are_found() {
    let source = |text: &str| Source { path: "a".into(), text: text.into() };
    let (tests, none) = (source("mod tests {\n    #[test]\n    fn it_is_so() {}\n}"), source("// #[test]\n"));
    let count = |manifest: &str, files: &[(&str, &Source)]| {
        faults(&toml::from_str(manifest).expect("it is a manifest"), files).len()
    };
    let quiet = "[lib]\ntest = false\n[[bin]]\npath = \"src/main.rs\"\ntest = false";
    assert_eq!(count("", &[("lib.rs", &none), ("part.rs", &tests)]), 0);
    assert_eq!(count("", &[("lib.rs", &none), ("part.rs", &none)]), 1);
    assert_eq!(count(quiet, &[("lib.rs", &none), ("main.rs", &none)]), 0);
    assert_eq!(count(quiet, &[("lib.rs", &none), ("main.rs", &none), ("part.rs", &tests)]), 1);
    assert_eq!(count(quiet, &[("main.rs", &none), ("part.rs", &tests)]), 1);
    let no_doctests = "[lib]\ntest = false\ndoctest = false";
    assert_eq!(count(no_doctests, &[("lib.rs", &source("//! ```\n//! ```"))]), 1);
    assert_eq!(count(no_doctests, &[("lib.rs", &source("//! ```text\n//! ```"))]), 0);
}
