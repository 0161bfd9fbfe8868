//! Lists what the product defines: commands and flags from clap's help, and keys and components from serde's
//! errors. The keys of `config.yaml` and of the store's file are generated from the flags.

use std::{collections::BTreeMap, process::Command};

use harness::process::output;
use kontiki::Component;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

/// A flag with the same help text in this many commands, such as `--endpoints`, is a shared definition and
/// needs only one case. Fewer can be a coincidence, as with `--force`.
const SHARING_COMMANDS_MIN: usize = 5;

/// The items by name.
pub(super) type Definitions = BTreeMap<String, Item>;

pub(super) struct Item {
    /// Items with the same identity share their cases.
    pub(super) identity: String,
    pub(super) default: Option<String>,
}

pub(super) fn all() -> anyhow::Result<Definitions> {
    let mut all = Definitions::new();
    let mut flags = BTreeMap::new();
    add_command(&mut all, &mut flags, "kontiki")?;
    for (help, names) in flags {
        let default = help.split_once("[default: ").and_then(|(_, rest)| rest.split([']', ' ']).next());
        let original = ["kontiki server ", "kontiki agent ", "kontiki install "]
            .iter()
            .find_map(|command| names.iter().find(|name| name.starts_with(command)));
        for name in &names {
            let identity = match original {
                // These two commands generate a flag from each key of `config.yaml`.
                Some(original) if matches!(name.split(' ').nth(1), Some("install" | "restore")) => original,
                Some(original) if name == original => original,
                _ if names.len() >= SHARING_COMMANDS_MIN => &help,
                _ => name,
            };
            let default = default.map(|text| text.trim_end_matches(',').to_owned());
            all.insert(name.clone(), Item { identity: identity.clone(), default });
        }
    }
    add_keys::<kontiki::Options>(&mut all, "server");
    add_keys::<kontiki::agent::Options>(&mut all, "agent");
    add_keys::<kontiki::roles::Options>(&mut all, "roles");
    for component in components() {
        add(&mut all, &format!("disable {component}"), None);
    }
    Ok(all)
}

/// Returns the values of `--disable`, without aliases.
pub(super) fn components() -> Vec<String> {
    let mut names = expected::<Component>(json!("?"), "unknown variant `?`");
    names.retain(|name| name.parse::<Component>().is_ok_and(|component| json!(component) == json!(name)));
    names
}

/// Adds the subcommands of a command and, if it also runs without one, the command itself, and
/// groups their flags by help text.
fn add_command(
    all: &mut Definitions,
    flags: &mut BTreeMap<String, Vec<String>>,
    name: &str,
) -> anyhow::Result<()> {
    let help = output(Command::new(harness::kontiki()?).arg("help").args(name.split(' ').skip(1)))?;
    let mut usages =
        help.lines().skip_while(|line| !line.starts_with("Usage: ")).take_while(|line| !line.is_empty());
    if usages.clone().any(|line| line.ends_with("<COMMAND>")) {
        let words = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        words
            .filter(|word| word.starts_with(char::is_lowercase) && !matches!(*word, "help" | "kontiki"))
            .try_for_each(|word| add_command(all, flags, &format!("{name} {word}")))?;
    }
    if usages.all(|line| line.ends_with("<COMMAND>")) {
        return Ok(());
    }
    add(all, name, None);
    let is_flag = |line: &str| line.starts_with("  ") && line.get(6..8) == Some("--");
    let lines: Vec<_> = help.lines().filter(|line| !line.is_empty()).collect();
    let entries = lines.chunk_by(|_, line| line.starts_with(' ') && !is_flag(line));
    for entry in entries.filter(|entry| is_flag(entry[0])) {
        let entry = entry.concat();
        let flag = entry[6..].split([' ', '[', '=']).next().unwrap_or_default();
        let text = entry[6..].split_whitespace().skip(1).skip_while(|word| word.starts_with('<'));
        if !matches!(flag, "--help" | "--version") || entry.contains('<') {
            let original = flag.replace("--agent-server", "--api-server").replace("--agent-", "--");
            let help = format!("{original} {}", text.collect::<Vec<_>>().join(" "));
            flags.entry(help).or_default().push(format!("{name} {flag}"));
        }
    }
    Ok(())
}

/// Adds the key `name` of the file with the format `T`, or its fields if it is a struct.
fn add_keys<T: Default + Serialize + DeserializeOwned>(all: &mut Definitions, name: &str) {
    let path: Vec<_> = name.split('.').skip(1).collect();
    let probe = path.iter().rfold(json!({"?": null}), |value, key| json!({*key: value}));
    let fields = expected::<T>(probe, "unknown field `?`");
    if fields.is_empty() {
        let default = path.iter().fold(json!(T::default()), |value, key| value[key].clone());
        add(all, name, Some(default.to_string()));
    }
    for field in fields {
        add_keys::<T>(all, &format!("{name}.{field}"));
    }
}

/// Returns the names that serde offers if it rejects `probe` with this error.
fn expected<T: DeserializeOwned>(probe: Value, error: &str) -> Vec<String> {
    let message = serde_json::from_value::<T>(probe).err().map(|why| why.to_string()).unwrap_or_default();
    message.strip_prefix(error).unwrap_or_default().split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

fn add(all: &mut Definitions, name: &str, default: Option<String>) {
    all.insert(name.to_owned(), Item { identity: name.to_owned(), default });
}
