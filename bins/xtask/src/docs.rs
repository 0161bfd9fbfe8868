//! `cargo xtask docs`: generates the flag and settings reference pages from the code, and builds the book.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use anyhow::{Context, ensure};

use crate::machine::find;

/// The configuration structs to document, as (heading, source file, struct name).
const SETTINGS: &[(&str, &str, &str)] = &[
    ("## Server", "control-plane/src/options.rs", "Options"),
    ("### `audit`", "control-plane/apiserver/src/audit/mod.rs", "Options"),
    ("### `delegatedAuthentication`", "control-plane/apiserver/src/authn/delegated.rs", "Options"),
    ("### `nodeEviction`", "control-plane/controllers/src/options.rs", "NodeEviction"),
    ("## Node", "node-agent/assembly/src/options.rs", "Options"),
    ("## Scheduler and controllers", "control-plane/src/roles.rs", "Options"),
    ("### `cluster`", "control-plane/src/roles.rs", "Shared"),
];

/// The source file of the timers that some defaults refer to.
const TIMERS: &str = "control-plane/client/src/timers/mod.rs";

/// Builds the book into the target directory. Requires a built `kontiki` binary, or its path in `KONTIKI`.
pub fn run() -> anyhow::Result<()> {
    let root = crate::cargo::root()?;
    let target = crate::cargo::target_directory()?;

    let timers = fs::read_to_string(root.join(TIMERS)).with_context(|| format!("reading {TIMERS}"))?;
    let mut settings = String::new();
    for (heading, file, name) in SETTINGS {
        let source = fs::read_to_string(root.join(file)).with_context(|| format!("reading {file}"))?;
        let table = settings_table(&inline_timers(source, &timers), name)
            .with_context(|| format!("{name} in {file}"))?;
        settings += &format!("{heading}\n\n{table}\n");
    }
    let generated = root.join("docs/generated");
    fs::create_dir_all(&generated)?;
    fs::write(generated.join("settings.md"), settings)?;
    let kontiki = std::env::var_os("KONTIKI").map_or_else(|| target.join("quick/kontiki"), Into::into);
    fs::write(generated.join("flags.md"), flags(&kontiki, &[])?)?;

    let mdbook = find("mdbook").context("mdbook is missing: `make docs` installs it")?;
    let book = target.join("book");
    let status =
        Command::new(mdbook).arg("build").arg(root.join("docs")).arg("--dest-dir").arg(&book).status();
    ensure!(status.context("running mdbook")?.success(), "mdbook failed");
    println!("the book is in {}", book.join("index.html").display());
    Ok(())
}

/// Returns the help text of a command and all its subcommands.
fn flags(kontiki: &Path, command: &[&str]) -> anyhow::Result<String> {
    // Clear the environment, because clap prints the current values of environment variables in help texts.
    let output = Command::new(kontiki).env_clear().arg("help").args(command).output();
    let output = output.with_context(|| format!("running {}", kontiki.display()))?;
    ensure!(output.status.success(), "kontiki help {} failed", command.join(" "));
    let help = String::from_utf8(output.stdout)?;
    let heading = match command {
        [] => String::new(),
        _ => format!("{} kontiki {}\n\n", "#".repeat(command.len() + 1), command.join(" ")),
    };
    let mut page = format!("{heading}```text\n{help}```\n\n");
    for subcommand in subcommands(&help) {
        page += &flags(kontiki, &[command, &[subcommand]].concat())?;
    }
    Ok(page)
}

/// Returns the subcommands in a help text: the first word of each line that is indented by two spaces and is
/// not a flag, argument or example.
fn subcommands(help: &str) -> Vec<&str> {
    let words = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    words
        .filter(|word| word.starts_with(char::is_lowercase) && !matches!(*word, "help" | "kontiki"))
        .collect()
}

/// Replaces each `client::timers::NAME.as_secs()` in `source` with its value, which the file `timers` defines.
fn inline_timers(source: String, timers: &str) -> String {
    let definitions = timers.lines().filter_map(|line| {
        line.strip_prefix("pub const ")?.strip_suffix(");")?.split_once(": Duration = Duration::from_secs(")
    });
    definitions.fold(source, |source, (name, seconds)| {
        source.replace(&format!("client::timers::{name}.as_secs()"), seconds)
    })
}

/// Renders a table for a struct with camelCase keys. Each row shows a field's key, its default (if a literal)
/// and its documentation.
fn settings_table(source: &str, name: &str) -> anyhow::Result<String> {
    let defaults: BTreeMap<&str, &str> = block(source, &format!("impl Default for {name} {{"))
        .filter_map(|line| line.strip_suffix(',')?.split_once(": "))
        .filter_map(|(field, value)| Some((field, literal(value)?)))
        .collect();
    let (mut rows, mut text, mut renamed) = (String::new(), String::new(), None);
    let mut is_skipped = false;
    for line in block(source, &format!("pub struct {name} {{")) {
        if let Some(comment) = line.strip_prefix("///") {
            text += &comment.replace('|', "\\|");
        } else if line == "#[serde(skip)]" {
            is_skipped = true;
        } else if line.starts_with("pub ") && std::mem::take(&mut is_skipped) {
            text.clear();
        } else if let Some((_, rest)) = line.split_once("rename = \"") {
            renamed = rest.split('"').next();
        } else if let Some((field, _)) = line.strip_prefix("pub ").and_then(|field| field.split_once(':')) {
            ensure!(!text.is_empty(), "{field} has no documentation");
            let key = renamed.take().map_or_else(|| camel_case(field), str::to_owned);
            let default = defaults.get(field).map(|value| format!("`{value}`")).unwrap_or_default();
            rows += &format!("| `{key}` | {default} |{} |\n", std::mem::take(&mut text));
        }
    }
    ensure!(!rows.is_empty(), "no fields were found");
    Ok(format!("| key | default | meaning |\n|---|---|---|\n{rows}"))
}

/// Returns the trimmed body lines of the top-level item that starts with the line `first`.
fn block<'a>(source: &'a str, first: &str) -> impl Iterator<Item = &'a str> {
    let lines = source.lines().skip_while(move |line| *line != first).skip(1);
    lines.take_while(|line| *line != "}").map(str::trim)
}

/// Returns the expression as JSON if it is a literal.
fn literal(expression: &str) -> Option<&str> {
    let value = expression.trim_end_matches(".to_owned()").trim_end_matches(".into()");
    serde_json::from_str::<serde_json::Value>(value).is_ok().then_some(value)
}

fn camel_case(field: &str) -> String {
    let mut words = field.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |key, word| key + &word[..1].to_uppercase() + &word[1..])
}
