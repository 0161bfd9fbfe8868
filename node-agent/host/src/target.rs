//! The order in which all commands look for their cluster. `docs/flags.md` describes it for users.

use std::{
    env,
    fs::File,
    path::{Path, PathBuf},
};

/// The main configuration file. Only root can read it, because it may contain a token.
pub const FILE: &str = "/etc/kontiki/config.yaml";
/// The administrator's kubeconfig on a server.
pub const KUBECONFIG: &str = "/etc/kontiki/kubeconfig";
/// Default data directory for a `kontiki up` cluster.
pub const LOCAL_DIR: &str = ".kontiki";
/// Default data directory of a server.
pub const SERVER_DIR: &str = "/var/lib/kontiki";

/// A way to reach a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// A kubeconfig file.
    Kubeconfig(PathBuf),
    /// The kubeconfig files that `$KUBECONFIG` lists.
    KubeconfigVariable,
    /// The data directory of a server, or of a cluster started by `kontiki up`.
    Directory(PathBuf),
    /// This machine's server or node.
    Machine,
}

/// The variables and files that decide the order.
#[derive(Default)]
struct Environment {
    has_kubeconfig_variable: bool,
    data_dir_variable: Option<PathBuf>,
    /// Kontiki is installed, and the user may read its configuration.
    is_machine_administrator: bool,
    has_local_cluster: bool,
    /// A server that was not installed uses the default data directory.
    has_manual_server: bool,
    home_kubeconfig: Option<PathBuf>,
}

/// Returns the targets in order of preference, given the values of `--kubeconfig` and `--data-dir`. A command
/// uses the first target that provides what it needs. The last is always [`Target::Machine`].
pub fn candidates(kubeconfig: Option<&Path>, data_dir: Option<&Path>) -> Vec<Target> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let environment = Environment {
        has_kubeconfig_variable: variable("KUBECONFIG").is_some(),
        data_dir_variable: variable("KONTIKI_DATA_DIR"),
        is_machine_administrator: File::open(FILE).is_ok(),
        has_local_cluster: Path::new(LOCAL_DIR).exists(),
        has_manual_server: !Path::new(FILE).exists() && Path::new(SERVER_DIR).exists(),
        home_kubeconfig: variable("HOME").map(|home| home.join(".kube/config")).filter(|file| file.exists()),
    };
    order(kubeconfig, data_dir, environment)
}

/// Returns the data directory for a command that needs the cluster's files, or `None` if the command targets
/// this machine's server or node.
pub fn directory(data_dir: Option<&Path>) -> Option<PathBuf> {
    candidates(None, data_dir).into_iter().find_map(|target| match target {
        Target::Directory(dir) => Some(Some(dir)),
        Target::Machine => Some(None),
        Target::Kubeconfig(_) | Target::KubeconfigVariable => None,
    })?
}

fn order(kubeconfig: Option<&Path>, data_dir: Option<&Path>, environment: Environment) -> Vec<Target> {
    let steps = [
        kubeconfig.map(|file| Target::Kubeconfig(file.into())),
        data_dir.map(|dir| Target::Directory(dir.into())),
        environment.has_kubeconfig_variable.then_some(Target::KubeconfigVariable),
        environment.data_dir_variable.map(Target::Directory),
        // The local cluster's directory may be left over from a trial, or belong to another user.
        environment.is_machine_administrator.then_some(Target::Machine),
        environment.has_local_cluster.then(|| Target::Directory(LOCAL_DIR.into())),
        environment.has_manual_server.then_some(Target::Machine),
        environment.home_kubeconfig.map(Target::Kubeconfig),
        Some(Target::Machine),
    ];
    steps.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_precede_variables_and_variables_precede_files() {
        let file = |path: &str| Target::Kubeconfig(path.into());
        let dir = |path: &str| Target::Directory(path.into());
        let user = || Environment {
            has_local_cluster: true,
            home_kubeconfig: Some("home".into()),
            ..Environment::default()
        };
        assert_eq!(order(None, None, Environment::default()), [Target::Machine]);
        assert_eq!(order(None, None, user()), [dir(LOCAL_DIR), file("home"), Target::Machine]);
        let manual = Environment { has_manual_server: true, ..user() };
        assert_eq!(order(None, None, manual)[..2], [dir(LOCAL_DIR), Target::Machine]);
        let root = Environment {
            has_kubeconfig_variable: true,
            data_dir_variable: Some("variable".into()),
            is_machine_administrator: true,
            ..user()
        };
        let expected =
            [file("flag"), dir("flag"), Target::KubeconfigVariable, dir("variable"), Target::Machine];
        assert_eq!(order(Some("flag".as_ref()), Some("flag".as_ref()), root)[..5], expected);
    }
}
