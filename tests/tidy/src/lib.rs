//! Checks on the source tree: dependency direction, naming and limits.
//!
//! The compiler accepts any dependency that a manifest declares, so tables here list the allowed
//! dependencies, and the modules that may use each replaceable library. Changing either table is a design
//! change.

use std::path::{Path, PathBuf};

use anyhow::Context;

use tokens::{Token, begins};

pub mod tokens;

/// Returns the workspace root. It is resolved at run time, because the tests may have been built in another
/// clone that shares the target directory.
pub fn root() -> PathBuf {
    let manifest =
        std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&manifest).join("../..")
}

/// One package of the workspace.
pub struct Package {
    /// Name without the prefix `kontiki-`.
    pub name: String,
    /// The manifest's directory, relative to the workspace root.
    pub directory: String,
    /// Each dependency's name, as spelled in the manifest, and its section.
    pub dependencies: Vec<(String, Section)>,
}

/// Which table of a manifest a dependency is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// `[dependencies]`.
    Normal,
    /// `[build-dependencies]`.
    Build,
    /// `[dev-dependencies]`.
    Dev,
}

/// All packages of the workspace.
pub fn packages() -> anyhow::Result<Vec<Package>> {
    let root = root();
    let manifest = read_toml(&root.join("Cargo.toml"))?;
    let members = manifest["workspace"]["members"].as_array().context("the workspace has members")?;
    let mut packages = Vec::new();
    for member in members.iter().filter_map(toml::Value::as_str) {
        match member.strip_suffix("/*") {
            Some(parent) => {
                for entry in std::fs::read_dir(root.join(parent))? {
                    let directory = format!("{parent}/{}", entry?.file_name().to_string_lossy());
                    packages.push(package(&root, &directory)?);
                }
            }
            None => packages.push(package(&root, member)?),
        }
    }
    packages.sort_by(|a, b| a.directory.cmp(&b.directory));
    Ok(packages)
}

fn package(root: &Path, directory: &str) -> anyhow::Result<Package> {
    let manifest = read_toml(&root.join(directory).join("Cargo.toml"))?;
    let name = manifest["package"]["name"].as_str().with_context(|| format!("{directory} has a name"))?;
    let sections = [
        ("dependencies", Section::Normal),
        ("build-dependencies", Section::Build),
        ("dev-dependencies", Section::Dev),
    ];
    let mut dependencies = Vec::new();
    let targets = manifest.get("target").and_then(toml::Value::as_table).into_iter().flat_map(|t| t.values());
    for tables in std::iter::once(&manifest).chain(targets) {
        for (key, section) in sections {
            let table = tables.get(key).and_then(toml::Value::as_table);
            dependencies.extend(table.into_iter().flat_map(|t| t.keys()).map(|name| (name.clone(), section)));
        }
    }
    let name = name.strip_prefix("kontiki-").unwrap_or(name).to_owned();
    Ok(Package { name, directory: directory.to_owned(), dependencies })
}

/// Reads a manifest.
pub fn read_toml(path: &Path) -> anyhow::Result<toml::Value> {
    let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    toml::from_str(&text).with_context(|| format!("parsing {}", path.display()))
}

/// One Rust file.
pub struct Source {
    /// The `/`-separated path, relative to the workspace root.
    pub path: String,
    /// The file's contents.
    pub text: String,
}

impl Source {
    /// Returns the non-comment lines with their line numbers.
    pub fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(at, line)| (at + 1, line.trim()));
        lines.filter(|(_, line)| !line.starts_with("//"))
    }

    /// Returns the tokens outside `#[cfg(test)]` items, and the paths of out-of-line test modules. For
    /// example, `#[cfg(test)] mod suite;` in `store/src/engine/mod.rs` yields `store/src/engine/suite`.
    pub fn tokens(&self) -> (Vec<Token<'_>>, Vec<String>) {
        const TEST: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
        let directory = match self.path.rsplit_once('/') {
            Some((directory, "mod.rs" | "lib.rs" | "main.rs")) => directory,
            _ => self.path.trim_end_matches(".rs"),
        };
        let all = tokens::tokens(&self.text);
        let (mut kept, mut test_modules) = (Vec::new(), Vec::new());
        let mut rest = all.as_slice();
        while let Some(first) = rest.first() {
            if !begins(rest, &TEST) {
                kept.push(*first);
                rest = &rest[1..];
                continue;
            }
            let (item, after) = rest[TEST.len()..].split_at(tokens::item(&rest[TEST.len()..]));
            if let [.., keyword, name, end] = item
                && (keyword.text, end.text) == ("mod", ";")
            {
                test_modules.push(format!("{directory}/{}", name.text));
            }
            rest = after;
        }
        (kept, test_modules)
    }
}

/// All Rust files of the packages.
pub fn sources() -> anyhow::Result<Vec<Source>> {
    let root = root();
    let mut sources = Vec::new();
    for package in packages()? {
        for part in ["src", "tests", "benches", "build.rs"] {
            collect(&root, &root.join(&package.directory).join(part), &mut sources)?;
        }
    }
    anyhow::ensure!(!sources.is_empty(), "no sources found below {}", root.display());
    Ok(sources)
}

/// All Rust files of the packages, except integration tests and test modules.
pub fn sources_without_tests() -> anyhow::Result<Vec<Source>> {
    let mut sources = sources()?;
    let test_modules: Vec<String> = sources.iter().flat_map(|source| source.tokens().1).collect();
    sources.retain(|source| {
        let module = Path::new(&source.path).with_extension("");
        module.iter().all(|part| part != "tests") && !test_modules.iter().any(|of| module.starts_with(of))
    });
    Ok(sources)
}

fn collect(root: &Path, path: &Path, out: &mut Vec<Source>) -> anyhow::Result<()> {
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            collect(root, &entry?.path(), out)?;
        }
    } else if path.extension().is_some_and(|e| e == "rs") && path.is_file() {
        let relative = path.strip_prefix(root)?.to_string_lossy().replace('\\', "/");
        let text = std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        out.push(Source { path: relative, text });
    }
    Ok(())
}
