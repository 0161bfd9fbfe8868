//! Finds the items that a script uses. It reads the text, so a case must not run commands conditionally.

use anyhow::Context;
use serde_json::Value;

use super::definitions::Definitions;

/// The name of an item, and its value if it takes one.
type Use = (String, String);

pub(super) fn uses(definitions: &Definitions, script: &str) -> anyhow::Result<Vec<Use>> {
    let script = script.replace("\\\n", " ");
    let mut lines = script.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let mut uses = Vec::new();
    while let Some(line) = lines.next() {
        if let Some((file, _)) = line.strip_prefix("settings ").and_then(|rest| rest.split_once(' ')) {
            let json: String = lines.by_ref().take_while(|line| *line != "END").collect();
            let json = serde_json::from_str(&json).with_context(|| line.to_owned())?;
            uses.extend(keys(definitions, file, &json));
        } else if let Some((component, _)) = line.strip_prefix("has_").and_then(|rest| rest.split_once("()"))
        {
            uses.push((format!("disable {component}"), String::new()));
        } else {
            for part in line.split(['(', ')', '|', ';', '&']) {
                uses.extend(command(definitions, part));
            }
        }
    }
    Ok(uses)
}

fn keys(definitions: &Definitions, name: &str, value: &Value) -> Vec<Use> {
    match value.as_object().filter(|fields| !fields.is_empty() && !definitions.contains_key(name)) {
        Some(fields) => fields
            .iter()
            .flat_map(|(key, value)| keys(definitions, &format!("{name}.{key}"), value))
            .collect(),
        None => vec![(name.to_owned(), value.to_string())],
    }
}

/// Returns the `kontiki` command in `text`, if any, and its long flags.
fn command(definitions: &Definitions, text: &str) -> Vec<Use> {
    let words = text.split([' ', '\t', '=']).map(|word| word.trim_matches(['"', '\'']));
    let words: Vec<_> = words
        .filter(|word| !word.is_empty())
        .skip_while(|word| *word != "kontiki")
        .take_while(|word| *word != "--")
        .collect();
    if words.is_empty() {
        return Vec::new();
    }
    // Prefer the longest name, because `kontiki store` is a command and also has subcommands.
    let first_flag = words.iter().position(|word| word.starts_with('-')).unwrap_or(words.len());
    let mut names = (1..=first_flag).rev().map(|end| words[..end].join(" "));
    let name = names.find(|name| definitions.contains_key(name));
    let name = name.unwrap_or_else(|| words.join(" "));
    let flags = words.iter().zip(words[1..].iter().chain([&""])).filter(|(word, _)| word.starts_with("--"));
    let flags = flags.map(|(flag, value)| (format!("{name} {flag}"), (*value).to_owned()));
    flags.chain([(name.clone(), String::new())]).collect()
}
