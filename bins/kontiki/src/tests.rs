//! Checks the conventions in `docs/flags.md` on the whole command tree.

use std::{collections::BTreeMap, time::Duration};

use clap::{Arg, Command, CommandFactory as _};

use crate::Cli;

/// Flags that take a number of time units, because they do in etcd, etcdctl or kube-apiserver.
const NUMERIC_DURATIONS: [&str; 5] = [
    "kontiki server --audit-log-maxage",
    "kontiki store --auth-token-ttl",
    "kontiki store --election-timeout",
    "kontiki store --heartbeat-interval",
    "kontiki store lock --ttl",
];

/// Returns the flags of all commands, each with a name such as `kontiki token create --ttl`.
fn flags() -> Vec<(String, Arg)> {
    let mut root = Cli::command();
    root.build();
    let (mut pending, mut flags) = (vec![("kontiki".to_owned(), &root)], Vec::new());
    while let Some((path, command)) = pending.pop() {
        for flag in command.get_arguments().filter(|flag| !flag.is_positional()) {
            flags.push((format!("{path} --{}", flag.get_long().unwrap()), flag.clone()));
        }
        pending
            .extend(command.get_subcommands().map(|child| (format!("{path} {}", child.get_name()), child)));
    }
    flags
}

/// Returns the placeholder of the flag's value, or an empty string for a switch.
fn value_name(flag: &Arg) -> String {
    match flag.get_value_names() {
        _ if !flag.get_action().takes_values() => String::new(),
        Some(names) => names[0].to_string(),
        None => flag.get_id().as_str().to_uppercase(),
    }
}

fn accepts(flag: &Arg, value: &str) -> bool {
    let parser = Arg::new("value").value_parser(flag.get_value_parser().clone());
    Command::new("test").arg(parser).try_get_matches_from(["test", value]).is_ok()
}

#[test]
fn there_are_at_most_40_top_level_commands() {
    let mut root = Cli::command();
    // This adds `help`.
    root.build();
    let count = root.get_subcommands().count();
    assert!(count <= 40, "there are {count} commands: make the new one a subcommand");
}

#[test]
fn output_formats_are_selected_with_o() {
    for (name, flag) in flags() {
        let is_output = flag.get_long() == Some("output");
        assert_eq!(flag.get_short() == Some('o'), is_output, "{name}");
        assert_eq!(value_name(&flag) == "FORMAT", is_output, "{name}");
        assert!(!is_output || accepts(&flag, "json"), "{name}");
        assert!(!matches!(flag.get_long(), Some("json" | "yaml" | "format" | "write-out")), "{name}");
    }
}

#[test]
fn durations_have_one_syntax() {
    let words = ["age", "delay", "duration", "interval", "maxage", "period", "timeout", "ttl", "window"];
    let units = ["DURATION", "MILLISECONDS", "SECONDS", "MINUTES", "HOURS", "DAYS"];
    // `install` and `restore` validate their settings with the flags of `server` and `agent`. The hidden flags
    // of the store are etcd's, and have no effect.
    let is_parsed = |name: &str, flag: &Arg| match name.split(' ').nth(1) {
        Some("install" | "restore") => false,
        Some("store") => !flag.is_hide_set(),
        _ => true,
    };
    let mut faults = Vec::new();
    for (name, flag) in flags().into_iter().filter(|(name, flag)| is_parsed(name, flag)) {
        let is_duration = flag.get_value_parser().type_id() == std::any::TypeId::of::<Duration>();
        let looks_like_duration = name.rsplit('-').next().is_some_and(|word| words.contains(&word))
            || units.contains(&value_name(&flag).as_str());
        let is_consistent = is_duration && accepts(&flag, "0d1m30s") && !accepts(&flag, "90");
        if (is_duration || looks_like_duration) && !is_consistent && !NUMERIC_DURATIONS.contains(&&*name) {
            faults.push(name);
        }
    }
    assert!(faults.is_empty(), "parse these flags with go_duration::parse_with_days: {faults:#?}");
}

/// Compares the kind of value, which differs for most changes of meaning. The store's flags are etcd's.
#[test]
fn a_flag_name_or_letter_has_one_meaning() {
    let mut meanings: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (name, flag) in flags().into_iter().filter(|(name, _)| !name.starts_with("kontiki store ")) {
        let mut add = |spelling: String, meaning: String| {
            meanings.entry(spelling).or_default().insert(meaning, name.clone());
        };
        for long in flag.get_long_and_visible_aliases().unwrap() {
            add(format!("--{long}"), value_name(&flag));
        }
        for letter in flag.get_short_and_visible_aliases().unwrap_or_default() {
            add(format!("-{letter}"), flag.get_long().unwrap().to_owned());
        }
    }
    meanings.retain(|_, found| found.len() > 1);
    assert!(meanings.is_empty(), "{meanings:#?}");
}

#[cfg(target_os = "linux")]
#[test]
fn the_help_of_install_and_restore_shows_a_dozen_flags() {
    for command in ["install", "restore"] {
        let help = |words: [&str; 3]| Cli::command().try_get_matches_from(words).unwrap_err().to_string();
        let short = help(["kontiki", command, "--help"]);
        assert_eq!(short.lines().filter(|line| line.starts_with("      --")).count(), 12, "{short}");
        assert!(short.contains(&format!("`kontiki help {command}`")), "{short}");
        assert!(help(["kontiki", "help", command]).contains("--audit-log-path"));
    }
}

/// Systemd units, release scripts, and other versions during an upgrade or a rollback, run these commands.
#[cfg(target_os = "linux")]
#[test]
fn the_commands_that_other_versions_run_are_accepted() {
    for line in [
        "run",
        "version",
        "config check",
        "agent --server https://a",
        "store --data-dir a",
        "leave --server a",
        "release sign a --key-file b",
        "addon enable prometheus --image a",
    ] {
        let words = std::iter::once("kontiki").chain(line.split(' '));
        assert!(Cli::command().try_get_matches_from(words).is_ok(), "{line}");
    }
}
