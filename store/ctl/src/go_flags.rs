//! Reads command lines as the Go programs etcd and etcdctl do, because users have scripts and unit files that were
//! written for those.
//!
//! clap alone would refuse these:
//!
//! | example | what Go accepts |
//! |---|---|
//! | `--endpoints h:2379 kv get a` | a global flag before the command |
//! | `-name a` | a long flag of a member with one dash |
//! | `--name a --name b` | a flag that is given twice: the last value counts |
//! | `--prefix=true` | a value for a flag that needs none |
//! | `ETCD_SNAPSHOT_COUNT=` | an empty environment variable, which counts as none |

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Parser};

use crate::commands::GlobalFlags;
use crate::error::BAD_FORMAT_EXIT_CODE;

/// Reads the command line of this process. Where it is wrong, or asks for help, this prints the message and ends the
/// process.
pub fn parse<P: Parser>() -> P {
    let mut program = without_empty_variables(P::command());
    let words = std::env::args_os().map(|word| with_two_dashes(&program, word));
    let words = move_global_flags_behind_command(&program, words);
    let parsed = parse_words(&program, &words).and_then(|mut matches| P::from_arg_matches_mut(&mut matches));
    parsed.unwrap_or_else(|error| {
        let error = error.format(&mut program);
        if !is_about_output_format(&error) {
            error.exit();
        }
        // If standard error is closed, there is nowhere to report that.
        drop(error.print());
        std::process::exit(BAD_FORMAT_EXIT_CODE.into())
    })
}

/// Parses the words. Where a flag is given several times, the last one counts, also for flags that take a list.
fn parse_words(program: &Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    // Each copy of the commands takes a megabyte, so the second is made only when it is needed.
    let copy = || program.clone().args_override_self(true);
    match copy().try_get_matches_from(words) {
        // This is clap's error for a value of a flag that takes none.
        Err(error) if error.kind() == ErrorKind::TooManyValues => {
            with_boolean_values(copy()).try_get_matches_from(words)
        }
        outcome => outcome,
    }
}

/// Lets flags that take no value accept `true` and `false`. This is done only where it is needed, because the help
/// would show the value with each flag.
fn with_boolean_values(program: Command) -> Command {
    let with_value = |flag: Arg| match flag.get_action() {
        ArgAction::SetTrue => flag
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_value("false")
            .default_missing_value("true")
            .value_parser(boolean),
        _ => flag,
    };
    program.mut_args(with_value).mut_subcommands(with_boolean_values)
}

/// Whether the value of `--write-out` is wrong, which has an exit code of its own.
fn is_about_output_format(error: &clap::Error) -> bool {
    let flag = error.get(ContextKind::InvalidArg);
    error.kind() == ErrorKind::InvalidValue
        && matches!(flag, Some(ContextValue::String(flag)) if flag.starts_with("--write-out"))
}

/// Makes a program ignore environment variables that are empty, as etcd does.
pub fn without_empty_variables(program: Command) -> Command {
    let is_empty = |flag: &Arg| {
        flag.get_env().is_some_and(|name| std::env::var_os(name).is_some_and(|value| value.is_empty()))
    };
    program
        .mut_args(|flag| if is_empty(&flag) { flag.env(None::<&'static str>) } else { flag })
        .mut_subcommands(without_empty_variables)
}

/// Reads a value of a flag that is on or off, in all spellings that Go accepts.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err("it is neither true nor false".to_owned()),
    }
}

/// Adds the second dash to a long flag of a member that has only one.
fn with_two_dashes(program: &Command, word: OsString) -> OsString {
    let Some(text) = word.to_str().filter(|text| !text.starts_with("--")) else { return word };
    let Some(name) = text.strip_prefix('-').map(|long| long.split_once('=').map_or(long, |(name, _)| name))
    else {
        return word;
    };
    let member = program.find_subcommand("store").unwrap_or(program);
    let is_long = name.len() > 1 && member.get_arguments().any(|flag| flag.get_long() == Some(name));
    if is_long { OsString::from(format!("-{text}")) } else { word }
}

/// Moves global flags that stand before a command behind it, where clap expects them. Other words stay where they
/// are, also wrong ones, which clap reports.
fn move_global_flags_behind_command(
    program: &Command,
    words: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let global = GlobalFlags::augment_args(Command::new("store"));
    let mut words: VecDeque<_> = words.into_iter().collect();
    let mut seen: Vec<_> = words.pop_front().into_iter().collect();
    let (mut command, mut moved) = (program, Vec::new());
    while command.has_subcommands() {
        let Some(word) = words.pop_front() else { break };
        if let Some(named) = command.find_subcommand(&word) {
            command = named;
            seen.push(word);
            continue;
        }
        // Global flags come first: `kontiki-store` has flags of a member with the same names, and accepts them in any
        // position.
        let (flag, to) = match (flag(&global, &word), flag(command, &word)) {
            (Some(flag), _) => (flag, &mut moved),
            (None, Some(flag)) => (flag, &mut seen),
            (None, None) => {
                words.push_front(word);
                break;
            }
        };
        let complete = !takes_next_word(flag, &word);
        to.push(word);
        if !complete {
            to.extend(words.pop_front());
        }
    }
    seen.into_iter().chain(moved).chain(words).collect()
}

/// Finds the flag of a command that a word names. The word may contain the value, too.
fn flag<'a>(command: &'a Command, word: &OsStr) -> Option<&'a Arg> {
    let word = word.to_str()?;
    match word.strip_prefix("--") {
        Some(long) => {
            let name = long.split_once('=').map_or(long, |(name, _)| name);
            command.get_arguments().find(|flag| flag.get_long() == Some(name))
        }
        None => {
            let short = word.strip_prefix('-')?.chars().next()?;
            command.get_arguments().find(|flag| flag.get_short() == Some(short))
        }
    }
}

/// Whether the value of a flag is the next word.
fn takes_next_word(flag: &Arg, word: &OsStr) -> bool {
    let word = word.to_string_lossy();
    let ends = if word.starts_with("--") { !word.contains('=') } else { word.chars().count() == 2 };
    ends && flag.get_action().takes_values() && !flag.is_require_equals_set()
}

#[cfg(test)]
mod tests {
    use clap::{FromArgMatches, Subcommand};

    use super::*;

    fn moved(line: &str) -> String {
        let program = crate::Command::augment_subcommands(Command::new("kontiki"))
            .args([clap::arg!(--"discovery-srv" <DOMAIN>), clap::arg!(--name <NAME>)])
            .subcommand(Command::new("up").arg(clap::arg!(--directory <DIRECTORY>)));
        let words = move_global_flags_behind_command(&program, line.split(' ').map(OsString::from));
        if !expected_to_fail(line) {
            let parsed = program.clone().try_get_matches_from(&words).unwrap();
            if parsed.subcommand_name().is_some_and(|name| name != "up") {
                crate::Command::from_arg_matches(&parsed).unwrap();
            }
        }
        words.into_iter().map(|word| word.into_string().unwrap()).collect::<Vec<_>>().join(" ")
    }

    fn read_store(line: &str) -> Result<ArgMatches, clap::Error> {
        let program =
            crate::Command::augment_subcommands(crate::serve::Flags::augment_args(Command::new("s")));
        parse_words(&program, &line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn flags_have_gos_syntax() {
        let prefix = |line: &str| {
            let matches = read_store(line).unwrap();
            let (_, kv) = matches.subcommand().unwrap();
            kv.subcommand().unwrap().1.get_flag("prefix")
        };
        assert!(prefix("s kv get --prefix a") && prefix("s kv get --prefix=true a"));
        assert!(!prefix("s kv get --prefix=false a") && !prefix("s kv get --hex=1 a"));
        assert!(!prefix("s kv get --prefix=T --prefix=F a"));
        let wrong = read_store("s kv get --prefix=perhaps a").unwrap_err();
        assert!(wrong.to_string().contains("neither true nor false"), "{wrong}");
        let line = "s --name a --name=b --logger zap --logger zap --listen-client-urls http://a:1,http://b:1 \
                    --listen-client-urls http://c:1 --enable-grpc-gateway=false --enable-grpc-gateway";
        let flags = crate::serve::Flags::from_arg_matches(&read_store(line).unwrap()).unwrap();
        assert_eq!((flags.name.as_str(), flags.enable_grpc_gateway), ("b", true));
        assert_eq!(flags.listen_client_urls, ["http://c:1"]);
        let matches = read_store("s kv get a --endpoints a:1 --endpoints b:1").unwrap();
        let (_, get) = matches.subcommand().unwrap().1.subcommand().unwrap();
        // The one list that etcdctl continues.
        assert_eq!(get.get_many::<String>("endpoints").unwrap().collect::<Vec<_>>(), ["a:1", "b:1"]);
    }

    #[test]
    fn a_wrong_output_format_is_told_from_other_mistakes() {
        for (line, expected) in [
            ("s kv get a -w bogus", true),
            ("s kv get a --write-out=bogus", true),
            ("s kv get a --rev bogus", false),
            ("s kv get a --bogus", false),
        ] {
            assert_eq!(is_about_output_format(&read_store(line).unwrap_err()), expected, "{line}");
        }
    }

    /// Whether the line is wrong, wherever the flags stand.
    fn expected_to_fail(line: &str) -> bool {
        line.contains("wrong") || line.ends_with("--endpoints")
    }

    #[test]
    fn flags_are_read_wherever_they_stand() {
        for (line, expected) in [
            ("kontiki kv get a", "kontiki kv get a"),
            ("kontiki kv get a --hex", "kontiki kv get a --hex"),
            ("kontiki --endpoints h:1 kv get a", "kontiki kv get --endpoints h:1 a"),
            (
                "kontiki --endpoints=h:1 -w json kv --hex get a",
                "kontiki kv get --endpoints=h:1 -w json --hex a",
            ),
            ("kontiki -wjson kv put a -- -1", "kontiki kv put -wjson a -- -1"),
            ("kontiki --insecure-transport kv get a", "kontiki kv get --insecure-transport a"),
            // A flag of `endpoint` stays where it is.
            ("kontiki --hex endpoint --cluster status", "kontiki endpoint --cluster status --hex"),
            ("kontiki --hex lock a -- make --hex", "kontiki lock --hex a -- make --hex"),
            ("kontiki --discovery-srv a.b kv get a", "kontiki kv get --discovery-srv a.b a"),
            ("kontiki --discovery-srv a.b --name n", "kontiki --name n --discovery-srv a.b"),
            ("kontiki up --directory d", "kontiki up --directory d"),
            ("kontiki --wrong kv get a", "kontiki --wrong kv get a"),
            ("kontiki --hex wrong", "kontiki --hex wrong"),
            ("kontiki --endpoints", "kontiki --endpoints"),
        ] {
            assert_eq!(moved(line), expected, "{line}");
        }
    }
}
