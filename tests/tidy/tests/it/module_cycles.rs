//! Within a crate, two top-level module directories must not import each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use tidy::{
    Source, packages, sources,
    tokens::{Token, begins},
};

/// Maps (importer, imported) directories to the location of the first import.
type Imports<'a> = BTreeMap<(&'a str, &'a str), String>;

/// One file of a package.
struct Module<'a> {
    source: &'a Source,
    /// The path relative to the crate root, such as `auth/password` or `auth/mod`.
    path: &'a str,
    tokens: Vec<Token<'a>>,
}

/// Returns the files under `root`, excluding test-only modules.
fn modules<'a>(root: &str, sources: &'a [Source]) -> Vec<Module<'a>> {
    let (mut modules, mut of_tests) = (Vec::new(), Vec::new());
    for source in sources {
        let Some(path) = source.path.strip_prefix(root).and_then(|path| path.strip_prefix('/')) else {
            continue;
        };
        let path = path.trim_end_matches(".rs");
        let (tokens, test_modules) = source.tokens();
        of_tests.extend(test_modules);
        modules.push(Module { source, path, tokens });
    }
    let is_test = |path: &Path| of_tests.iter().any(|of| path.starts_with(of));
    modules.retain(|module| !is_test(&Path::new(&module.source.path).with_extension("")));
    modules
}

/// Returns the imports between the top-level directories of `root`.
fn imports<'a>(root: &str, sources: &'a [Source]) -> Imports<'a> {
    let modules = modules(root, sources);
    let directories: BTreeSet<&str> =
        modules.iter().filter_map(|module| Some(module.path.split_once('/')?.0)).collect();
    let mut imports = Imports::new();
    for Module { source, path, tokens } in modules {
        let directory = path.split('/').next().unwrap_or(path);
        if !directories.contains(directory) {
            continue;
        }
        for name in named(&tokens, path.trim_end_matches("/mod").split('/').count()) {
            if let Some(other) = directories.get(name.text).filter(|other| **other != directory) {
                imports
                    .entry((directory, *other))
                    .or_insert_with(|| format!("{}:{}", source.path, name.line));
            }
        }
    }
    imports
}

/// Returns the top-level modules that a module refers to: `a` and `b` in `crate::{a::C, b::D}`. A module at
/// depth 2 also reaches the root with `super::super::`.
fn named<'a>(tokens: &[Token<'a>], depth: usize) -> Vec<Token<'a>> {
    let roots = [["crate", ":", ":"].to_vec(), ["super", ":", ":"].repeat(depth)];
    let mut names = Vec::new();
    for at in 0..tokens.len() {
        let is_continued = at > 1 && begins(&tokens[at - 2..], &[":", ":"]);
        let Some(root) = roots.iter().find(|root| !is_continued && begins(&tokens[at..], root)) else {
            continue;
        };
        let path = &tokens[at + root.len()..];
        if begins(path, &["{"]) { names.extend(heads(path)) } else { names.extend(path.first()) }
    }
    names
}

/// Returns the first segment of each path in a `use` group such as `{a::{B, C}, d}`.
fn heads<'a>(group: &[Token<'a>]) -> Vec<Token<'a>> {
    let (mut heads, mut depth) = (Vec::new(), 0_usize);
    for pair in group.windows(2) {
        match pair[0].text {
            "{" => depth += 1,
            "}" => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            break;
        }
        if depth == 1 && matches!(pair[0].text, "{" | ",") {
            heads.push(pair[1]);
        }
    }
    heads
}

/// Describes each pair of directories that import each other, with a location for each direction.
fn mutual(imports: &Imports<'_>) -> impl Iterator<Item = String> {
    let pairs = imports.iter().filter(|((from, to), _)| from < to);
    pairs.filter_map(|((a, b), there)| {
        let back = imports.get(&(*b, *a))?;
        Some(format!("{a} and {b} import each other:\n    {there} names {b}\n    {back} names {a}"))
    })
}

#[test]
fn no_two_directories_import_each_other() {
    let sources = sources().expect("the sources are readable");
    let packages = packages().expect("the manifests are readable");
    let mut faults = Vec::new();
    for package in packages.iter().filter(|package| !package.directory.starts_with("tests/")) {
        let root = format!("{}/src", package.directory);
        faults.extend(mutual(&imports(&root, &sources)).map(|fault| format!("{root}: {fault}")));
    }
    assert!(
        faults.is_empty(),
        "these modules import each other; move the shared code or pass it as a parameter\n{}",
        faults.join("\n")
    );
}

#[test]
fn directories_that_import_each_other_are_found() {
    let found = |b: &str| {
        let source = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
        let sources = [
            source("x/src/lib.rs", "mod a;\nmod b;"),
            source("x/src/a/mod.rs", "use crate::{\n    b::{C, D},\n};"),
            source("x/src/b/mod.rs", "#[cfg(test)]\nmod suite;"),
            source("x/src/b/suite.rs", "use crate::a;"),
            source("x/src/b/e.rs", b),
        ];
        mutual(&imports("x/src", &sources)).collect::<Vec<_>>()
    };
    let fault = "a and b import each other:\n    x/src/a/mod.rs:2 names b\n    x/src/b/e.rs:1 names a";
    for mutual in
        ["use crate::a;", "use crate::{b::a, a::F};", "fn f(g: crate::a::G) {}", "use super::super::a;"]
    {
        assert_eq!(found(mutual), [fault], "{mutual}");
    }
    for one_way in [
        "// crate::a",
        "use crate::b::a;",
        "use crate::{b::{a, c}, d};",
        "#[cfg(test)]\nmod tests { use crate::a; }",
    ] {
        assert!(found(one_way).is_empty(), "{one_way}");
    }
}
