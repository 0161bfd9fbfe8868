//! Maps configuration keys to the clap flags of `kontiki server` and `kontiki agent`.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use clap::{Arg, ArgAction, Command, error::ErrorKind};
use serde_json::Value;

use super::{Config, Error, Role, UPGRADE_KEY, items, scalar};

/// Configuration keys that select whether the machine runs a server, an agent or both. They have no
/// corresponding flag.
const ROLE_KEYS: [&str; 2] = ["server", "no-node"];

/// A configuration validation error.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Fault {
    #[error("{}{name}: {error}", file.as_ref().map(|file| format!("{}: ", file.display())).unwrap_or_default())]
    Key { file: Option<PathBuf>, name: String, error: KeyError },
    #[error("{}", sentence(.0))]
    Flags(clap::Error),
    #[error("no-node: a machine that joins without running a node requires `server: true`")]
    NoRole,
    #[error("data-dir, agent-data-dir: neither directory may contain the other")]
    NestedDirectories,
    #[error(
        "listen: this machine connects to its server at 127.0.0.1, so use 0.0.0.0:PORT or [::]:PORT; \
         `advertise` sets the address for other machines"
    )]
    Listen,
}

impl Fault {
    /// Returns the file that contains the error, if a single key caused it.
    pub fn file(&self) -> Option<&Path> {
        if let Self::Key { file, .. } = self { file.as_deref() } else { None }
    }
}

/// Why a key or its value is invalid.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum KeyError {
    #[error("unknown key; the closest match is `{nearest}`")]
    Unknown { nearest: String },
    #[error("this key is for servers, and this machine is only a node")]
    ForServers,
    #[error("this key is for servers, and this machine is only a node; use `agent-{name}` for the agent")]
    NeedsAgentPrefix { name: String },
    #[error("this key is for nodes, and this machine is only a server")]
    ForNodes,
    #[error("expected an absolute path")]
    RelativePath,
    #[error("expected a value, a list of values or a map of values")]
    Nested,
    #[error("expected true or false")]
    NotBoolean,
    #[error("expected a minisign public key, which is the last line of its .pub file")]
    NotPublicKey,
    #[error("{}", sentence(.0))]
    Value(clap::Error),
}

/// The command-line flags of `kontiki server` and `kontiki agent`.
pub struct Flags {
    server: Command,
    agent: Command,
}

/// A configuration key.
pub struct Key<'a> {
    /// The flag for this configuration key. If both `kontiki server` and `kontiki agent` have it, this is the
    /// server's definition.
    pub flag: &'a Arg,
    /// Whether the key applies to the server, the agent or both.
    pub roles: Vec<Role>,
}

impl Flags {
    /// Creates the flag set from the definitions of the two subcommands.
    pub fn new(server: Command, agent: Command) -> Self {
        Self { server, agent }
    }

    /// Returns all keys that correspond to flags, by name.
    pub fn keys(&self) -> BTreeMap<String, Key<'_>> {
        let mut keys = BTreeMap::new();
        for role in Role::ALL {
            for (name, flag) in self.of(role) {
                keys.entry(name).or_insert_with(|| Key { flag, roles: Vec::new() }).roles.push(role);
            }
        }
        keys
    }

    /// Validates a configuration. Rejects unknown keys, keys for a role that the machine does not run, and
    /// invalid flag values.
    pub fn check(&self, config: &Config) -> Result<(), Error> {
        let keys = self.keys();
        let mut faults = Vec::new();
        for (name, value) in config.iter() {
            if let Err(error) = self.check_key(&keys, config, name, value) {
                let file = config.origin(name).map(PathBuf::from);
                faults.push(Fault::Key { file, name: name.to_owned(), error });
            }
        }
        faults.extend(contradictions(config));
        if !faults.is_empty() {
            return Err(Error::Invalid(faults));
        }
        for role in config.roles() {
            self.parse(role, self.arguments(config, role))
                .map_err(|why| Error::Invalid(vec![Fault::Flags(why)]))?;
        }
        Ok(())
    }

    /// Returns the command-line arguments for a role. The configuration must have been validated.
    pub fn arguments(&self, config: &Config, role: Role) -> Vec<String> {
        self.of(role)
            .filter_map(|(name, flag)| to_arguments(flag, config.get(&name)?).ok())
            .flatten()
            .collect()
    }

    fn check_key(
        &self,
        keys: &BTreeMap<String, Key<'_>>,
        config: &Config,
        name: &str,
        value: &Value,
    ) -> Result<(), KeyError> {
        if ROLE_KEYS.contains(&name) {
            return switch(value).map(drop);
        }
        if name == UPGRADE_KEY {
            let key = value.as_str().and_then(|text| minisign::PublicKey::from_base64(text).ok());
            return key.map(drop).ok_or(KeyError::NotPublicKey);
        }
        let Some(key) = keys.get(name) else {
            let known = keys.keys().map(String::as_str).chain(ROLE_KEYS).chain([UPGRADE_KEY]);
            return Err(KeyError::Unknown { nearest: nearest(name, known).to_owned() });
        };
        let Some(role) = key.roles.iter().copied().find(|role| config.has(*role)) else {
            return Err(if !config.has(Role::Agent) {
                KeyError::ForNodes
            } else if keys.contains_key(&format!("agent-{name}")) {
                KeyError::NeedsAgentPrefix { name: name.to_owned() }
            } else {
                KeyError::ForServers
            });
        };
        let is_directory = matches!(name, "data-dir" | "agent-data-dir");
        if is_directory && !value.as_str().is_some_and(|path| path.starts_with('/')) {
            return Err(KeyError::RelativePath);
        }
        match self.parse(role, to_arguments(key.flag, value)?) {
            // Dependencies between flags are checked later, on the complete command line.
            Err(why) if why.kind() != ErrorKind::MissingRequiredArgument => Err(KeyError::Value(why)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn parse(&self, role: Role, words: Vec<String>) -> Result<(), clap::Error> {
        self.command(role).clone().no_binary_name(true).try_get_matches_from(words).map(drop)
    }

    fn command(&self, role: Role) -> &Command {
        match role {
            Role::Server => &self.server,
            Role::Agent => &self.agent,
        }
    }

    fn of(&self, role: Role) -> impl Iterator<Item = (String, &Arg)> {
        self.command(role).get_arguments().filter_map(move |flag| Some((key(role, flag.get_long()?)?, flag)))
    }
}

/// Finds settings that are valid as flags but do not work on an installed machine.
fn contradictions(config: &Config) -> Vec<Fault> {
    let mut faults = Vec::new();
    if config.roles().is_empty() {
        faults.push(Fault::NoRole);
    }
    // The server's user takes ownership of everything in the server's data directory, so that directory must
    // not contain the agent's pod volumes.
    let [server, agent] = Role::ALL.map(|role| operations::files::resolve(&config.data_dir(role)));
    if server.starts_with(&agent) || agent.starts_with(&server) {
        faults.push(Fault::NestedDirectories);
    }
    let listen = config.text("listen").and_then(|text| text.parse::<SocketAddr>().ok());
    if listen
        .is_some_and(|at| at.port() == 0 || !(at.ip().is_unspecified() || at.ip() == Ipv4Addr::LOCALHOST))
    {
        faults.push(Fault::Listen);
    }
    faults
}

/// Returns the configuration key for a flag. If the server and the agent cannot share a value, the agent's
/// key has the prefix `agent-`.
fn key(role: Role, flag: &str) -> Option<String> {
    match (role, flag) {
        (_, "help" | "version" | "clean-up") => None,
        (Role::Agent, "api-server") => Some("agent-server".to_owned()),
        (Role::Agent, "data-dir" | "config" | "pki-dir") => Some(format!("agent-{flag}")),
        (Role::Server | Role::Agent, _) => Some(flag.to_owned()),
    }
}

/// Converts a flag and its value to command-line arguments.
fn to_arguments(flag: &Arg, value: &Value) -> Result<Vec<String>, KeyError> {
    let long = flag.get_long().unwrap_or_default();
    if matches!(flag.get_action(), ArgAction::SetTrue) {
        return Ok(switch(value)?.then(|| format!("--{long}")).into_iter().collect());
    }
    let values: Option<Vec<String>> = items(value).iter().map(scalar).collect();
    let mut values = values.ok_or(KeyError::Nested)?;
    if values.len() > 1 && !matches!(flag.get_action(), ArgAction::Append) {
        // Join the list into one comma-separated value, as for dual-stack CIDRs.
        values = vec![values.join(",")];
    }
    Ok(values.iter().map(|value| format!("--{long}={value}")).collect())
}

fn switch(value: &Value) -> Result<bool, KeyError> {
    value.as_bool().ok_or(KeyError::NotBoolean)
}

/// Returns the first paragraph of clap's error message. The rest describes command-line usage.
fn sentence(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines: Vec<&str> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
    lines.join(" ").trim_start_matches("error: ").to_owned()
}

fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> &'a str {
    let likeness = |key: &str| strsim::jaro_winkler(&name.to_lowercase(), key);
    known.max_by(|a, b| likeness(a).total_cmp(&likeness(b))).unwrap_or_default()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn flags() -> Flags {
        let flag = |name: &'static str| Arg::new(name).long(name);
        let both = || [flag("name"), flag("data-dir"), flag("join"), flag("token").requires("join")];
        let listen = flag("listen").value_parser(clap::value_parser!(SocketAddr));
        let agent = [flag("node-label").action(ArgAction::Append), flag("quiet").action(ArgAction::SetTrue)];
        Flags::new(
            Command::new("server").args(both()).args([listen, flag("cluster-cidr")]),
            Command::new("agent").args(both()).args(agent),
        )
    }

    fn parse(yaml: &str) -> Config {
        Config::parse(yaml, Path::new("c.yaml")).unwrap()
    }

    #[test]
    fn each_role_gets_its_own_flags() {
        let config = parse(
            "name: a\ndata-dir: /s\nagent-data-dir: /n\ncluster-cidr: [x, z]\nnode-label: {b: 1, c: d}\nquiet: true",
        );
        flags().check(&config).unwrap();
        let arguments = |role| flags().arguments(&config, role).join(" ");
        assert_eq!(arguments(Role::Server), "--name=a --data-dir=/s --cluster-cidr=x,z");
        assert_eq!(
            arguments(Role::Agent),
            "--name=a --data-dir=/n --node-label=b=1 --node-label=c=d --quiet"
        );
    }

    #[test]
    fn errors_include_the_file_and_key() {
        for (yaml, fault) in [
            ("clusterCidr: x", "c.yaml: clusterCidr: unknown key; the closest match is `cluster-cidr`"),
            ("node-lables: x", "the closest match is `node-label`"),
            ("listen: 6443", "c.yaml: listen: invalid value '6443'"),
            ("quiet: 1", "c.yaml: quiet: expected true or false"),
            ("data-dir: here", "expected an absolute path"),
            ("join: a\ndata-dir: /d", "only a node; use `agent-data-dir` for the agent"),
            ("join: a\nno-node: true", "requires `server: true`"),
            ("upgrade-key: release.key.pub", "upgrade-key: expected a minisign public key"),
            ("token: t", "--join"),
            ("data-dir: /data\nagent-data-dir: /data/agent", "neither directory may contain the other"),
            ("data-dir: /var/lib", "neither directory may contain the other"),
            ("listen: 10.0.0.1:6443", "use 0.0.0.0:PORT"),
        ] {
            let message = flags().check(&parse(yaml)).unwrap_err().to_string();
            assert!(message.contains(fault), "{yaml}: {message}");
        }
    }
}
