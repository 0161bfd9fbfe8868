//! Exposes every configuration key as a flag, for the commands that write the configuration file.

use std::{collections::BTreeSet, sync::LazyLock};

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use host::config::{Config, Role, Scope, UPGRADE_KEY};
use serde_json::Value;

/// Keys that determine a machine's role. They are listed first in the help.
const FIRST: [&str; 2] = ["join", "token"];

/// All configuration keys. They are kept in a static because clap requires `'static` flag names.
static KEYS: LazyLock<Vec<Key>> = LazyLock::new(keys);

/// Configuration keys specified as flags. Their values are not validated yet.
#[derive(Clone, Default)]
pub struct Settings(pub Config);

struct Key {
    name: String,
    /// The corresponding server or agent flag.
    original: Arg,
    value_name: String,
    heading: Option<&'static str>,
}

fn keys() -> Vec<Key> {
    let switch = |name: &'static str, help: &'static str| Key {
        name: name.to_owned(),
        original: Arg::new(name).help(help).action(ArgAction::SetTrue),
        value_name: String::new(),
        heading: None,
    };
    let mut keys = vec![
        switch("server", "With --join: join as a server as well as a node"),
        switch("no-node", "Run only a server, without pods"),
        Key {
            name: UPGRADE_KEY.to_owned(),
            original: Arg::new(UPGRADE_KEY)
                .help("Public key that upgrades must be signed with; see `kontiki release`")
                .action(ArgAction::Set),
            value_name: "PUBLIC_KEY".to_owned(),
            heading: None,
        },
    ];
    let flags = super::config::flags();
    debug_assert_eq!(
        BTreeSet::from_iter(flags.keys().into_keys()),
        Scope::all().map(|(key, _)| key.to_owned()).collect(),
        "classify every flag as cluster-wide or local in host::config::Scope"
    );
    for (name, key) in flags.keys() {
        let heading = match key.roles.as_slice() {
            _ if FIRST.contains(&name.as_str()) => None,
            _ if Scope::of(&name) != Scope::Local => Some("Cluster-wide"),
            [Role::Server] => Some("Server"),
            [Role::Agent] => Some("Node"),
            _ => Some("Server and node"),
        };
        let value_name = key.flag.get_value_names().and_then(|names| names.first());
        let value_name = value_name.map_or_else(|| "VALUE".to_owned(), ToString::to_string);
        keys.push(Key { name, original: key.flag.clone(), value_name, heading });
    }
    keys
}

impl Key {
    fn is_switch(&self) -> bool {
        matches!(self.original.get_action(), ArgAction::SetTrue)
    }

    fn flag(&'static self) -> Arg {
        let name = self.name.as_str();
        let mut flag = Arg::new(name).long(name).help_heading(self.heading);
        flag = flag.help(self.original.get_help().cloned().unwrap_or_default());
        flag = flag.action(self.original.get_action().clone()).hide(self.original.is_hide_set());
        if let Some(variable) = self.original.get_env() {
            flag = flag.env(variable).hide_env_values(true);
        }
        if self.is_switch() {
            return flag;
        }
        flag.value_name(self.value_name.as_str())
            .allow_hyphen_values(self.original.is_allow_hyphen_values_set())
    }

    fn value(&self, matches: &ArgMatches) -> Option<Value> {
        if self.is_switch() {
            return matches.get_flag(&self.name).then_some(Value::Bool(true));
        }
        // Make paths absolute, because the service has a different working directory.
        let is_path = matches!(self.value_name.as_str(), "FILE" | "DIR" | "SOCKET");
        let absolute = |text: &String| match std::path::absolute(text) {
            Ok(path) if is_path && text != "-" => path.display().to_string(),
            _ => text.clone(),
        };
        let values: Vec<String> = matches.get_many::<String>(&self.name)?.map(absolute).collect();
        Some(match values.as_slice() {
            [empty] if empty.is_empty() => Value::Null,
            [one] => one.as_str().into(),
            _ => values.clone().into(),
        })
    }
}

/// Shortens the help of a command with [`Settings`]. This is a trait so that `#[command(...)]` can call it after
/// the flags have been added.
pub trait ShortHelp {
    /// Makes `--help` show only the `common` flags. `kontiki help COMMAND` still shows all.
    fn with_short_help(self, common: &[&str]) -> Self;
}

impl ShortHelp for Command {
    fn with_short_help(self, common: &[&str]) -> Self {
        let pointer = format!("These are the common flags. `kontiki help {}` lists all.", self.get_name());
        let help = Arg::new("help").short('h').long("help").action(ArgAction::HelpShort);
        self.mut_args(|flag| {
            let is_rare = flag.get_long().is_some_and(|name| !common.contains(&name));
            flag.hide_short_help(is_rare)
        })
        .disable_help_flag(true)
        .arg(help.help("Print the common flags"))
        .after_help(pointer)
        .after_long_help("")
    }
}

impl Args for Settings {
    fn augment_args(command: Command) -> Command {
        command.args(LazyLock::force(&KEYS).iter().map(Key::flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Settings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut settings = Self::default();
        settings.update_from_arg_matches(matches)?;
        Ok(settings)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for key in KEYS.iter() {
            if let Some(value) = key.value(matches) {
                self.0.set(&key.name, value);
            }
        }
        Ok(())
    }
}
