//! All Rust code in the book is compiled, and no link is broken.

use std::{fs, path::PathBuf};

use tidy::root;

/// The directories whose Rust files `make test` compiles and runs.
const COMPILED: [&str; 2] = ["../examples/", "../tests/embedder/src/"];

/// Returns the path and contents of each file in `directory` with the given extension.
fn files(directory: &str, extension: &str) -> Vec<(PathBuf, String)> {
    let entries = fs::read_dir(root().join(directory)).expect("the directory is readable");
    let paths = entries.map(|entry| entry.expect("the directory is readable").path());
    let read = |path: PathBuf| (path.clone(), fs::read_to_string(path).expect("the file is readable"));
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).map(read).collect()
}

/// Returns the parts of a page outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").step_by(2)
}

fn rust_blocks(page: &str) -> impl Iterator<Item = &str> {
    let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    blocks.filter(|(language, _)| language.starts_with("rust") || *language == "rs").map(|(_, code)| code)
}

/// Parses an `{{#include FILE:ANCHOR}}` directive into the file and the anchor, which may be empty.
fn include(line: &str) -> Option<(&str, &str)> {
    let target = line.strip_prefix("{{#include ")?.strip_suffix("}}")?;
    Some(target.split_once(':').unwrap_or((target, "")))
}

fn has_heading(page: &str, anchor: &str) -> bool {
    let headings = prose(page).flat_map(str::lines).filter(|line| line.starts_with('#'));
    let slug = |heading: &str| {
        let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    headings.map(slug).any(|slug| slug == anchor)
}

#[test]
fn all_rust_in_the_book_is_included_from_compiled_files() {
    for (path, page) in files("docs", "md") {
        for line in rust_blocks(&page).flat_map(str::lines).filter(|line| !line.is_empty()) {
            let is_compiled =
                include(line).is_some_and(|(file, _)| COMPILED.iter().any(|at| file.starts_with(at)));
            assert!(is_compiled, "{}: include this from examples/ with an anchor: {line}", path.display());
        }
        // mdbook silently omits missing includes.
        for (file, anchor) in
            page.lines().filter_map(include).filter(|(file, _)| !file.starts_with("generated/"))
        {
            let text = fs::read_to_string(root().join("docs").join(file)).unwrap_or_default();
            let has = |mark: &str| text.contains(&format!("{mark}: {anchor}\n"));
            let is_there =
                if anchor.is_empty() { !text.is_empty() } else { has("ANCHOR") && has("ANCHOR_END") };
            assert!(is_there, "{}: there is no {file}:{anchor}", path.display());
        }
    }
}

/// Git hosts render the README without mdbook's includes, so its Rust code must be copied from a compiled
/// example.
#[test]
fn the_rust_in_the_readme_is_copied_from_an_example() {
    let unindented = |code: &str| code.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let examples: Vec<String> = files("examples", "rs").iter().map(|(_, code)| unindented(code)).collect();
    let readme = fs::read_to_string(root().join("README.md")).expect("there is a README");
    for block in rust_blocks(&readme).map(unindented) {
        assert!(examples.iter().any(|example| example.contains(&block)), "no example has:\n{block}");
    }
}

#[test]
fn the_rust_in_the_crate_readme_is_a_documentation_test() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("the file is readable");
    for package in ["control-plane", "store"] {
        let documentation = read(&format!("{package}/src/lib.rs")).replace("//! ", "").replace("//!", "");
        for block in rust_blocks(&read(&format!("{package}/README.md"))) {
            assert!(documentation.contains(block), "the documentation of {package} lacks:\n{block}");
        }
    }
}

#[test]
fn no_link_is_broken() {
    let mut broken = Vec::new();
    for (path, page) in [files("docs", "md"), files(".", "md")].concat() {
        let links =
            prose(&page).flat_map(|text| text.split("](").skip(1)).filter_map(|rest| rest.split_once(')'));
        for (link, _) in links.filter(|(link, _)| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let has_anchor = || fs::read_to_string(&target).is_ok_and(|page| has_heading(&page, anchor));
            if !(target.exists() && (anchor.is_empty() || has_anchor())) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "\n{}", broken.join("\n"));
}

#[test]
fn every_page_is_a_chapter() {
    let summary = fs::read_to_string(root().join("docs/SUMMARY.md")).expect("there is a table of contents");
    for (path, _) in files("docs", "md") {
        let name = path.file_name().expect("it is a file").to_string_lossy();
        assert!(
            name == "SUMMARY.md" || summary.contains(&format!("]({name})")),
            "docs/SUMMARY.md lacks {name}"
        );
    }
}

#[test]
fn every_row_of_protected_data_is_documented() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("the file is readable");
    let tables =
        ["table", "key_table"].map(|name| read(&format!("control-plane/api/src/protected/{name}.rs")));
    let (table, page) = (tables.concat(), read("docs/security.md"));
    let ids: Vec<&str> = table.split("row(\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(!ids.is_empty());
    for id in ids {
        assert!(page.contains(&format!("`{id}`")), "docs/security.md lacks the row {id}");
    }
}

/// Returns the paths in `text` that start at one of our crates and leave the API snapshot.
fn internal_paths(text: &str, snapshot: &str) -> Vec<String> {
    let (mut found, mut groups, mut path) = (Vec::new(), Vec::new(), String::new());
    for piece in text.split_inclusive(|c: char| !c.is_alphanumeric() && !"_:".contains(c)) {
        path += piece.trim_end_matches(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        if piece.ends_with("::{") {
            groups.push(path.clone());
            continue;
        }
        let full = path
            .replace("kontiki::client::", "kontiki_client::")
            .replace("kontiki::store::", "kontiki_store::");
        let mut segments = full.split("::").filter(|it| !["", "self", "as", "_"].contains(it));
        let mut item = segments.next().unwrap_or_default().to_owned();
        let mut is_module = item.starts_with("kontiki");
        while is_module && let Some(segment) = segments.next() {
            item = format!("{item}::{segment}");
            is_module = snapshot.contains(&format!("{item}\n    pub mod "));
            if !snapshot.lines().any(|line| line == item) {
                found.push(item.clone());
            }
        }
        if piece.ends_with('}') {
            groups.pop();
        }
        path = groups.last().cloned().unwrap_or_default();
    }
    found
}

#[test]
fn the_book_and_the_examples_name_only_the_public_api() {
    let snapshot = fs::read_to_string(root().join("docs/api.txt")).expect("the snapshot is readable");
    let wrong = "use kontiki::{store::{self, Handle, mvcc}, Host, Crd as _}; kontiki_raft::Term(1);";
    assert_eq!(
        internal_paths(wrong, &snapshot),
        ["kontiki_store::mvcc", "kontiki::Host", "kontiki_raft::Term"]
    );
    let places = [(".", "md"), ("docs", "md"), ("examples", "rs"), ("tests/embedder/src", "rs")];
    for (path, text) in places.into_iter().flat_map(|(directory, extension)| files(directory, extension)) {
        let found = internal_paths(&text, &snapshot);
        assert!(found.is_empty(), "{} names {found:?}", path.display());
    }
}
