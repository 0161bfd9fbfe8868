//! Parses command lines like etcd and etcdctl, so that existing scripts and unit files keep working.
//!
//! Without this module, clap would reject the following forms:
//!
//! | example | what Go accepts |
//! |---|---|
//! | `--endpoints h:2379 get a` | a global flag before the command |
//! | `-name a` | a long server flag with a single dash |
//! | `--name a --name b` | a repeated flag: the last value wins |
//! | `--prefix=true` | an explicit value for a boolean flag |
//! | `ETCD_SNAPSHOT_COUNT=` | an empty environment variable, treated as unset |
//! | `--cert-file=` | an empty server flag, treated as unset |

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Parser, Subcommand as _};

use crate::commands::GlobalFlags;
use crate::error::BAD_FORMAT_EXIT_CODE;

/// The server flags for which an empty value does not mean the default.
const MEANINGFUL_IF_EMPTY: [&str; 3] = ["auth-token", "initial-cluster-token", "listen-client-urls"];

/// The variables for the former names of flags. clap reads no variable for an alias.
const FORMER_VARIABLES: [&str; 4] = [
    "ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME",
    "ETCD_EXPERIMENTAL_WARNING_APPLY_DURATION",
    "ETCD_EXPERIMENTAL_WARNING_UNARY_REQUEST_DURATION",
    "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL",
];

/// Parses the process's arguments. On an error or a help request, prints the message and exits.
pub fn parse<P: Parser>() -> P {
    let mut program = without_empty_variables(P::command());
    let words = std::env::args_os().map(|word| with_two_dashes(&program, word));
    let words = without_empty_flags(&program, move_global_flags_behind_command(&program, words));
    let parsed = parse_words(&program, &words).and_then(|mut matches| P::from_arg_matches_mut(&mut matches));
    parsed.unwrap_or_else(|error| {
        let error = with_new_place(&program, error).format(&mut program);
        if !is_about_output_format(&error) {
            error.exit();
        }
        // Ignore a failure to print: if standard error is closed, there is nowhere to report it.
        drop(error.print());
        std::process::exit(BAD_FORMAT_EXIT_CODE.into())
    })
}

/// Parses the arguments. The last occurrence of a flag wins, even for list flags.
fn parse_words(program: &Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    // Each clone of the clap command tree takes 1 MB, so clone it for a second parsing attempt only if that
    // attempt is needed.
    let copy = || program.clone().args_override_self(true);
    match copy().try_get_matches_from(words) {
        // clap reports this error when a boolean flag is given a value.
        Err(error) if error.kind() == ErrorKind::TooManyValues => {
            with_boolean_values(copy()).try_get_matches_from(words)
        }
        outcome => outcome,
    }
}

/// Lets boolean flags accept `true` and `false`. Used only as a fallback, because the help would show a value
/// for every flag.
fn with_boolean_values(program: Command) -> Command {
    let with_value = |flag: Arg| match flag.get_action() {
        ArgAction::SetTrue => flag.go_boolean(false),
        _ => flag,
    };
    program.mut_args(with_value).mut_subcommands(with_boolean_values)
}

/// Whether the error is an invalid `--output` value, which has its own exit code.
fn is_about_output_format(error: &clap::Error) -> bool {
    let flag = error.get(ContextKind::InvalidArg);
    error.kind() == ErrorKind::InvalidValue
        && matches!(flag, Some(ContextValue::String(flag)) if flag.starts_with("--output"))
}

/// Adds a tip to the error for a store command that is in the wrong place, as in `kontiki member list`.
fn with_new_place(program: &Command, mut error: clap::Error) -> clap::Error {
    let store = if program.find_subcommand("store").is_some() { "kontiki store" } else { program.get_name() };
    let tip = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(name)) if name == "kv" => {
            format!("omit 'kv', as in '{store} get' and '{store} put'")
        }
        Some(ContextValue::String(name)) if crate::Command::has_subcommand(name) => {
            format!("the store's command is '{store} {name}'")
        }
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// Makes a program ignore environment variables that are empty, and fall back to their former names, as etcd
/// does.
pub fn without_empty_variables(program: Command) -> Command {
    let adapt = |flag: Arg| {
        let Some(name) = flag.get_env() else { return flag };
        let value = std::env::var_os(name);
        if value.as_ref().is_some_and(|value| !value.is_empty()) {
            return flag;
        }
        let is_set = |former: &&str| std::env::var_os(former).is_some_and(|value| !value.is_empty());
        match former_variable(name).filter(is_set) {
            None if value.is_none() => flag,
            None => flag.env(None::<&'static str>),
            Some(former) => flag.env(former),
        }
    };
    program.mut_args(adapt).mut_subcommands(without_empty_variables)
}

fn former_variable(name: &OsStr) -> Option<&'static str> {
    let name = name.to_str()?.strip_prefix("ETCD_")?;
    FORMER_VARIABLES.into_iter().find(|former| former.strip_prefix("ETCD_EXPERIMENTAL_") == Some(name))
}

/// Removes the server flags whose last value is empty. The arguments of subcommands are not changed.
fn without_empty_flags(program: &Command, words: Vec<OsString>) -> Vec<OsString> {
    let (member, start) = match program.find_subcommand("store") {
        Some(store) if words.get(1).is_some_and(|word| word == "store") => (store, 2),
        Some(_) => return words,
        None => (program, 1),
    };
    let mut rest = words.into_iter().peekable();
    let command: Vec<_> = rest.by_ref().take(start).collect();
    let mut kept: Vec<(&Arg, OsString)> = Vec::new();
    while let Some(found) = rest.peek().and_then(|word| flag(member, word))
        && let Some(word) = rest.next()
    {
        let value =
            rest.next_if(|next| takes_next_word(found, &word) && !next.to_string_lossy().starts_with('-'));
        let is_empty = match &value {
            Some(value) => value.is_empty(),
            None => word.to_string_lossy().split_once('=').is_some_and(|(_, value)| value.is_empty()),
        };
        if is_empty && !found.get_long().is_some_and(|name| MEANINGFUL_IF_EMPTY.contains(&name)) {
            kept.retain(|(earlier, _)| earlier.get_id() != found.get_id());
        } else {
            kept.extend([word].into_iter().chain(value).map(|word| (found, word)));
        }
    }
    command.into_iter().chain(kept.into_iter().map(|(_, word)| word)).chain(rest).collect()
}

/// Declares a flag that may stand alone or have a value, as in `--flag=false`.
pub(crate) trait GoBoolean {
    fn go_boolean(self, default: bool) -> Self;
}

impl GoBoolean for Arg {
    fn go_boolean(self, default: bool) -> Self {
        self.action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_value(if default { "true" } else { "false" })
            .default_missing_value("true")
            .value_parser(boolean)
    }
}

/// Parses a boolean in any spelling that Go accepts.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Rewrites a long server flag with a single dash, which Go programs accept, to use two dashes.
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

/// Moves global flags from before the subcommand to after it, where clap expects them. Other arguments stay
/// in place, including invalid ones for clap to report.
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
        // Look for a global flag first, because a member has server flags with the same names, and
        // accepts those in any position.
        let (flag, to) = match (flag(&global, &word), flag(command, &word)) {
            (Some(flag), _) => (flag, &mut moved),
            (None, Some(flag)) => (flag, &mut seen),
            // clap reports only the first error, and an unknown command explains more than its flags do.
            (None, None) if !word.to_string_lossy().starts_with('-') => {
                seen.push(word);
                break;
            }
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

/// Finds the flag that an argument refers to. The argument may include a value.
fn flag<'a>(command: &'a Command, word: &OsStr) -> Option<&'a Arg> {
    let word = word.to_str()?;
    match word.strip_prefix("--") {
        Some(long) => {
            let name = long.split_once('=').map_or(long, |(name, _)| name);
            let has_name = |flag: &&Arg| {
                flag.get_long() == Some(name) || flag.get_all_aliases().is_some_and(|all| all.contains(&name))
            };
            command.get_arguments().find(has_name)
        }
        None => {
            let short = word.strip_prefix('-')?.chars().next()?;
            let has_name =
                |flag: &&Arg| flag.get_short_and_visible_aliases().is_some_and(|all| all.contains(&short));
            command.get_arguments().find(has_name)
        }
    }
}

/// Whether the flag takes its value from the next argument.
fn takes_next_word(flag: &Arg, word: &OsStr) -> bool {
    let word = word.to_string_lossy();
    let ends = if word.starts_with("--") { !word.contains('=') } else { word.chars().count() == 2 };
    ends && flag.get_action().takes_values() && !flag.is_require_equals_set()
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    fn moved(line: &str) -> String {
        let program = crate::Command::augment_subcommands(Command::new("kontiki"))
            .args([clap::arg!(--"discovery-srv" <DOMAIN>), clap::arg!(--name <NAME>)])
            .subcommand(Command::new("up").arg(clap::arg!(--directory <DIRECTORY>)));
        let words = move_global_flags_behind_command(&program, line.split(' ').map(OsString::from));
        if !expected_to_fail(line) {
            let parsed = parse_words(&program, &words).unwrap();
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
    fn flags_use_go_syntax() {
        let prefix = |line: &str| {
            let matches = read_store(line).unwrap();
            matches.subcommand().unwrap().1.get_flag("prefix")
        };
        assert!(prefix("s get --prefix a") && prefix("s get --prefix=true a"));
        assert!(!prefix("s get --prefix=false a") && !prefix("s get --hex=1 a"));
        assert!(!prefix("s get --prefix=T --prefix=F a"));
        let wrong = read_store("s get --prefix=perhaps a").unwrap_err();
        assert!(wrong.to_string().contains("expected true or false"), "{wrong}");
        let line = "s --name a --name=b --logger zap --logger zap --listen-client-urls http://a:1,http://b:1 \
                    --listen-client-urls http://c:1 --enable-grpc-gateway=false --enable-grpc-gateway";
        let flags = crate::serve::Flags::from_arg_matches(&read_store(line).unwrap()).unwrap();
        assert_eq!((flags.name.as_str(), flags.enable_grpc_gateway), ("b", true));
        assert_eq!(flags.listen_client_urls, ["http://c:1"]);
        let matches = read_store("s get a --endpoints a:1 --endpoints b:1").unwrap();
        let (_, get) = matches.subcommand().unwrap();
        // `--endpoints` is the only list flag that etcdctl accumulates.
        assert_eq!(get.get_many::<String>("endpoints").unwrap().collect::<Vec<_>>(), ["a:1", "b:1"]);
    }

    #[test]
    fn an_invalid_output_format_is_distinguished_from_other_errors() {
        for (line, expected) in [
            ("s get a -o bogus", true),
            ("s get a -w bogus", true),
            ("s get a --write-out=bogus", true),
            ("s get a --rev bogus", false),
            ("s get a --bogus", false),
        ] {
            assert_eq!(is_about_output_format(&read_store(line).unwrap_err()), expected, "{line}");
        }
    }

    /// Whether the command line is invalid regardless of flag order.
    fn expected_to_fail(line: &str) -> bool {
        line.contains("wrong") || line.ends_with("--endpoints")
    }

    #[test]
    fn flags_are_parsed_in_any_position() {
        for (line, expected) in [
            ("kontiki get a", "kontiki get a"),
            ("kontiki get a --hex", "kontiki get a --hex"),
            ("kontiki --endpoints h:1 get a", "kontiki get --endpoints h:1 a"),
            ("kontiki -w json member --hex list", "kontiki member list -w json --hex"),
            ("kontiki -o json --write-out=table get a", "kontiki get -o json --write-out=table a"),
            ("kontiki -wjson put a -- -1", "kontiki put -wjson a -- -1"),
            ("kontiki --insecure-transport get a", "kontiki get --insecure-transport a"),
            // `--cluster` belongs to the `endpoint` command and is not a global flag, so it is not moved.
            ("kontiki --hex endpoint --cluster status", "kontiki endpoint --cluster status --hex"),
            ("kontiki --hex lock a -- make --hex", "kontiki lock --hex a -- make --hex"),
            ("kontiki --discovery-srv a.b get a", "kontiki get --discovery-srv a.b a"),
            ("kontiki --discovery-srv a.b --name n", "kontiki --name n --discovery-srv a.b"),
            ("kontiki up --directory d", "kontiki up --directory d"),
            ("kontiki --wrong get a", "kontiki --wrong get a"),
            ("kontiki --hex wrong", "kontiki wrong --hex"),
            ("kontiki --endpoints", "kontiki --endpoints"),
        ] {
            assert_eq!(moved(line), expected, "{line}");
        }
    }

    #[test]
    fn empty_server_flags_are_unset() {
        let program = crate::serve::Flags::augment_args(Command::new("s"));
        for (line, expected) in [
            ("s,--cert-file=,--key-file,,--name,a", "s,--name,a"),
            ("s,--data-dir,d,--pre-vote,--data-dir=", "s,--pre-vote"),
            ("s,--experimental-corrupt-check-time=1s,--cert-file=", "s,--experimental-corrupt-check-time=1s"),
            ("s,--auth-token=,--initial-cluster-token,", "s,--auth-token=,--initial-cluster-token,"),
            ("s,put,--name=,", "s,put,--name=,"),
        ] {
            let words = without_empty_flags(&program, line.split(',').map(OsString::from).collect());
            assert_eq!(words.join(OsStr::new(",")), expected, "{line}");
        }
    }

    #[test]
    fn renamed_flags_keep_their_former_variables() {
        let program = crate::serve::Flags::augment_args(Command::new("s"));
        for flag in program.get_arguments() {
            let alias = flag.get_all_aliases().and_then(|all| all.first().copied());
            let expected = alias.map(|alias| format!("ETCD_{}", alias.replace('-', "_").to_uppercase()));
            assert_eq!(flag.get_env().and_then(former_variable), expected.as_deref());
        }
    }
}
