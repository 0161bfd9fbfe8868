//! The configuration of an installed machine: `/etc/kontiki/config.yaml` and the drop-in files in
//! `config.yaml.d`.
//!
//! Each key is a flag of `kontiki server` or `kontiki agent`. This module reads and merges the files, and
//! interprets only the few keys that describe the machine. [`Flags`] handles all keys.

mod flags;
mod scope;

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

pub use flags::{Fault, Flags, Key, KeyError};
pub use scope::Scope;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::target;
pub use crate::target::{FILE, KUBECONFIG, LOCAL_DIR, SERVER_DIR};

/// The configuration directory.
pub const DIR: &str = "/etc/kontiki";
/// The directory of drop-in files, which are read after the main file in lexical order.
pub const ADDITIONS: &str = "/etc/kontiki/config.yaml.d";
/// Default data directory of an agent.
pub const AGENT_DIR: &str = "/var/lib/kontiki-agent";
/// The UID and GID of an installed server. It is the next number after the IDs of the ingress proxy and
/// cluster DNS.
pub const SERVER_USER: u32 = 60_582;
/// The setting that pins the public key for upgrades. Only the process that supervises the server and the
/// agent reads it, so neither has a flag for it.
pub const UPGRADE_KEY: &str = "upgrade-key";

/// Maximum size of a configuration file, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// An error from loading or validating the configuration.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot read {path}", path = path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("only root can read {FILE}: run this with sudo")]
    NotRoot,
    #[error("this machine is only a node: run this on a server")]
    OnlyNode,
    #[error("this machine is only a server: run this on a node")]
    OnlyServer,
    #[error("{0} is larger than {FILE_BYTES_MAX} bytes")]
    TooLarge(PathBuf),
    #[error("{path}: {message}")]
    Syntax { path: PathBuf, message: String },
    #[error(transparent)]
    LocalCluster(#[from] crate::local::Error),
    #[error("{}", .0.iter().map(Fault::to_string).collect::<Vec<_>>().join("\n"))]
    Invalid(Vec<Fault>),
}

/// One of the two processes that a machine may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// `kontiki server`
    Server,
    /// `kontiki agent`
    Agent,
}

impl Role {
    /// The server and the agent, in startup order.
    pub const ALL: [Self; 2] = [Self::Server, Self::Agent];

    /// Returns the name of the role's subcommand.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

/// A set of configuration keys and values.
#[derive(Clone, Debug, Default)]
pub struct Config {
    settings: BTreeMap<String, Setting>,
}

#[derive(Clone, Debug)]
struct Setting {
    value: Value,
    /// The file that last set the value, for error messages.
    origin: Option<PathBuf>,
}

impl Config {
    /// Loads the main file and its drop-ins. Missing files are treated as empty.
    pub fn load() -> Result<Self, Error> {
        Self::load_file(Path::new(FILE))
    }

    /// Loads the configuration, or returns `None` if the main file does not exist.
    pub fn installed() -> Result<Option<Self>, Error> {
        Path::new(FILE).exists().then(Self::load).transpose()
    }

    /// Loads `file` and the drop-ins in `<file>.d`.
    pub fn load_file(file: &Path) -> Result<Self, Error> {
        Self::parse(&read(file)?, file)?.with_additions(file)
    }

    /// Applies the drop-ins in `<file>.d`, treating `self` as the contents of `file`.
    pub(crate) fn with_additions(mut self, file: &Path) -> Result<Self, Error> {
        let mut dir = file.as_os_str().to_owned();
        dir.push(".d");
        let entries = match fs::read_dir(&dir) {
            Ok(entries) => entries,
            Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(self),
            Err(source) => return Err(Error::Read { path: dir.into(), source }),
        };
        let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        paths.retain(|path| path.extension().is_some_and(|suffix| suffix == "yaml" || suffix == "yml"));
        paths.sort();
        for path in paths {
            self.add(&read(&path)?, &path)?;
        }
        Ok(self)
    }

    /// Parses the contents of one file. `origin` is used in error messages.
    pub fn parse(yaml: &str, origin: &Path) -> Result<Self, Error> {
        let mut config = Self::default();
        config.add(yaml, origin)?;
        Ok(config)
    }

    /// Merges one file: `key` replaces the earlier value, `key+` appends to it, and a null value removes it.
    fn add(&mut self, yaml: &str, origin: &Path) -> Result<(), Error> {
        // Parse `off` and `no` as strings instead of YAML 1.1 booleans.
        let options = serde_saphyr::options! { strict_booleans: true };
        let parsed: Option<BTreeMap<String, Value>> =
            api::yaml::from_slice_with_options(yaml.as_bytes(), options).map_err(|why| {
                // Keep only the first line of the error. The remaining lines quote the file, which may
                // contain a token.
                let message = why.to_string().lines().next().unwrap_or_default().to_owned();
                Error::Syntax { path: origin.to_owned(), message }
            })?;
        for (key, value) in parsed.unwrap_or_default() {
            let (key, value) = match key.strip_suffix('+') {
                Some(key) => (key, self.get(key).into_iter().chain([&value]).flat_map(items).collect()),
                None => (key.as_str(), value),
            };
            if value.is_null() {
                self.remove(key);
            } else {
                self.settings.insert(key.to_owned(), Setting { value, origin: Some(origin.to_owned()) });
            }
        }
        Ok(())
    }

    /// Serializes the configuration with one line per key.
    pub fn to_yaml(&self) -> String {
        self.iter().map(|(key, value)| line(key, value)).collect()
    }

    /// All keys with their values, in alphabetical order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.settings.iter().map(|(key, setting)| (key.as_str(), &setting.value))
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.settings.get(key).map(|setting| &setting.value)
    }

    /// Returns the value of a key in flag syntax: a list is joined with commas.
    pub fn text(&self, key: &str) -> Option<String> {
        let values: Option<Vec<String>> = items(self.get(key)?).iter().map(scalar).collect();
        values.filter(|values| !values.is_empty()).map(|values| values.join(","))
    }

    /// Sets a key.
    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.settings.insert(key.to_owned(), Setting { value: value.into(), origin: None });
    }

    /// Removes a key.
    pub fn remove(&mut self, key: &str) {
        self.settings.remove(key);
    }

    /// Returns the file that set a key.
    pub fn origin(&self, key: &str) -> Option<&Path> {
        self.settings.get(key)?.origin.as_deref()
    }

    /// Returns the roles that this machine runs, server first.
    pub fn roles(&self) -> Vec<Role> {
        Role::ALL.into_iter().filter(|role| self.has(*role)).collect()
    }

    /// Whether this machine runs `role`. A machine that does not join a cluster is the first server of a new
    /// one.
    pub fn has(&self, role: Role) -> bool {
        let is_on = |key: &str| self.get(key) == Some(&Value::Bool(true));
        match role {
            Role::Server => is_on("server") || self.get("join").or(self.get("agent-server")).is_none(),
            Role::Agent => !is_on("no-node"),
        }
    }

    /// The data directory of a role.
    pub fn data_dir(&self, role: Role) -> PathBuf {
        let (key, default) = match role {
            Role::Server => ("data-dir", SERVER_DIR),
            Role::Agent => ("agent-data-dir", AGENT_DIR),
        };
        self.text(key).map_or_else(|| default.into(), PathBuf::from)
    }

    /// The port of this machine's API server.
    pub fn api_port(&self) -> u16 {
        let listen = self.text("listen").and_then(|text| text.parse::<SocketAddr>().ok());
        listen.map_or(operations::join::SERVER_PORT, |address| address.port())
    }

    /// The name of this machine's server and node.
    pub fn name(&self) -> String {
        self.text("name").unwrap_or_else(operations::join::hostname)
    }
}

/// Returns the directory of the local (`up`) cluster that a command targets, or `None` if it targets this
/// machine's installation.
pub fn find_local_cluster(data_dir: Option<&Path>) -> Option<PathBuf> {
    let installed = Config::installed().ok().flatten().map(|config| config.data_dir(Role::Server));
    target::directory(data_dir).filter(|dir| Some(dir) != installed.as_ref())
}

/// Returns the data directory and API port for a command that connects to a server on this machine. Unset
/// arguments default to the values of the [target](target::directory).
pub fn find_server(data_dir: Option<&Path>, port: Option<u16>) -> Result<(PathBuf, Option<u16>), Error> {
    let Some(dir) = target::directory(data_dir) else {
        return match Config::installed()? {
            Some(config) if config.has(Role::Server) => {
                Ok((config.data_dir(Role::Server), port.or(Some(config.api_port()))))
            }
            Some(_) => Err(Error::OnlyNode),
            None if Path::new(SERVER_DIR).exists() => Ok((SERVER_DIR.into(), port)),
            None => Ok((LOCAL_DIR.into(), port)),
        };
    };
    let port = crate::local::api_port(&dir, port)?;
    let installed = Config::installed().ok().flatten().filter(|config| config.data_dir(Role::Server) == dir);
    Ok((dir, port.or(installed.map(|config| config.api_port()))))
}

/// Reads a configuration file. A missing file is treated as empty.
pub(crate) fn read(path: &Path) -> Result<String, Error> {
    if fs::metadata(path).is_ok_and(|file| file.len() > FILE_BYTES_MAX) {
        return Err(Error::TooLarge(path.to_owned()));
    }
    match fs::read_to_string(path) {
        Ok(text) => Ok(text),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(why) if why.kind() == io::ErrorKind::PermissionDenied && path == Path::new(FILE) => {
            Err(Error::NotRoot)
        }
        Err(source) => Err(Error::Read { path: path.to_owned(), source }),
    }
}

/// Returns `text` with `settings` applied. A null value removes its key. Comments and other keys are
/// preserved, unless the YAML style does not allow line-by-line editing.
pub(crate) fn edit(text: &str, settings: &Config, origin: &Path) -> Result<String, Error> {
    let mut wanted = Config::parse(text, origin)?;
    let mut edited: String = text.lines().flat_map(|line| [line, "\n"]).collect();
    for (key, value) in settings.iter() {
        if wanted.get(key).unwrap_or(&Value::Null) == value {
            continue;
        }
        let mut is_inside = false;
        let lines = edited.split_inclusive('\n').filter(|line| {
            let begins = line.strip_prefix(key).is_some_and(|rest| rest.starts_with(':'));
            is_inside = begins || is_inside && line.starts_with([' ', '-']);
            !is_inside
        });
        edited = lines.collect();
        wanted.remove(key);
        if !value.is_null() {
            wanted.set(key, value.clone());
            edited += &line(key, value);
        }
    }
    let is_right = Config::parse(&edited, origin).is_ok_and(|parsed| parsed.iter().eq(wanted.iter()));
    Ok(if is_right { edited } else { wanted.to_yaml() })
}

/// Formats one YAML line. The value is left unquoted if it parses back unchanged. Otherwise it is written as
/// JSON, which is valid YAML.
fn line(key: &str, value: &Value) -> String {
    let plain = value.as_str().map(|text| format!("{key}: {text}\n"));
    let is_same =
        |line: &String| Config::parse(line, Path::new("")).is_ok_and(|of| of.get(key) == Some(value));
    plain.filter(is_same).unwrap_or_else(|| format!("{key}: {value}\n"))
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Converts a value to a list. Map entries become `key=value`.
fn items(value: &Value) -> Vec<Value> {
    let pair = |(key, value): (&String, &Value)| match value {
        Value::Null => Value::from(format!("{key}=")),
        _ => scalar(value).map_or_else(|| value.clone(), |text| format!("{key}={text}").into()),
    };
    match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items.clone(),
        Value::Object(map) => map.iter().map(pair).collect(),
        _ => vec![value.clone()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(yaml: &str) -> Config {
        Config::parse(yaml, Path::new("config.yaml")).unwrap()
    }

    #[test]
    fn drop_ins_replace_append_and_remove_in_lexical_order() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("config.yaml.d")).unwrap();
        for (name, text) in [
            ("config.yaml", "name: a\ntls-san: one\nvirtual-ip: 10.0.0.9\nschedule: off"),
            ("config.yaml.d/20.yaml", "name: c\ntls-san+: [three]"),
            ("config.yaml.d/10.yaml", "name: b\ntls-san+: two\nvirtual-ip:"),
            ("config.yaml.d/15.yaml", "# Nothing yet.\n"),
            ("config.yaml.d/30.yaml.bak", "name: d"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let config = Config::load_file(&dir.path().join("config.yaml")).unwrap();
        assert_eq!(config.to_yaml(), "name: c\nschedule: off\ntls-san: [\"one\",\"two\",\"three\"]\n");
        assert!(config.origin("name").unwrap().ends_with("20.yaml"));
    }

    #[test]
    fn a_joining_machine_is_a_node_by_default() {
        for (yaml, roles) in [
            ("", &Role::ALL[..]),
            ("no-node: true", &[Role::Server][..]),
            ("join: a", &[Role::Agent][..]),
            ("join: a\nserver: true", &Role::ALL[..]),
        ] {
            assert_eq!(parse(yaml).roles(), roles, "{yaml}");
        }
    }

    #[test]
    fn a_list_means_the_same_as_its_values_with_commas() {
        let config = parse("service-cidr: [a, b]\nlisten: ['0.0.0.0:443']\nname: []");
        assert_eq!(config.text("service-cidr").as_deref(), Some("a,b"));
        assert_eq!((config.api_port(), config.text("name")), (443, None));
    }

    #[test]
    fn an_edit_keeps_comments_and_other_keys() {
        let mut settings = parse("tls-san: c\nname: '1'");
        settings.set("token", Value::Null);
        let edit = |text| edit(text, &settings, Path::new("")).unwrap();
        assert_eq!(
            edit("# Mine.\ntls-san:\n- a\n- b\ntoken: t\njoin: x # The first."),
            "# Mine.\njoin: x # The first.\nname: \"1\"\ntls-san: c\n"
        );
        assert_eq!(edit("{name: a, join: x}"), "join: x\nname: \"1\"\ntls-san: c\n");
    }
}
