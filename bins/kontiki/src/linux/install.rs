//! `kontiki install`, `reset-server` and `uninstall`

use anyhow::Context as _;
use clap::Args;
use host::{
    config::{self, Config, Role},
    install::{self, Consent},
    service::{self, BINARY, Lock},
};
use kontiki::program;

use super::settings::{Settings, ShortHelp as _};

/// The flags that `install --help` shows.
#[rustfmt::skip]
const COMMON_FLAGS: [&str; 12] = [
    "join", "token", "server", "no-node", "name", "virtual-ip", "tls-san", "cluster-cidr", "service-cidr",
    "disable", "backup-location", "upgrade-key",
];

/// Install Kontiki as a systemd service, and create or join a cluster.
///
/// A server is also a node. `kontiki token create` prints the command that adds more machines.
///
/// Each flag becomes a key in /etc/kontiki/config.yaml. On an installed machine, only the specified keys are
/// changed, and an empty value removes a key.
///
/// A joining machine inherits the cluster-wide settings. To change them later, use `kontiki config set`.
#[derive(Args)]
#[command(with_short_help(&COMMON_FLAGS))]
pub struct Install {
    /// Write the configuration and the systemd unit without starting the service
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    settings: Settings,
}

impl Install {
    pub fn run(self) -> anyhow::Result<()> {
        install::require_root()?;
        let _lock = Lock::take("install")?;
        let (settings, defaults) = install::complete(self.settings.0)?;
        let config = install::preview(&settings)?;
        let server_dir = config.data_dir(Role::Server);
        let is_new_cluster = config.get("join").is_none() && !server_dir.join("store").exists();
        super::config::check(&config)?;
        install::check(&config)?;
        program::block_on(service::settings::preflight(&config))??;
        if install::is_running() && !install::is_installed_binary() {
            println!("the service continues to use {BINARY}; run `kontiki upgrade` to replace it");
        }
        let progress = |step: &str| println!("{step}");
        let must_rejoin = program::block_on(install::must_rejoin(&config))??;
        // The previous token cannot join the restored cluster, so there is nothing to revert to.
        let before = program::block_on(install::working_configuration())?.filter(|_| !must_rejoin);
        if install::creates_cluster(&config) {
            install::create_cluster(&config)?;
        }
        install::record_defaults(&defaults)?;
        install::write(&settings)?;
        println!("the configuration is in {}", config::FILE);
        if must_rejoin {
            println!("the cluster has returned to an earlier CA; stopping the node so that it joins again");
            install::rejoin_node(&config)?;
        }
        if self.no_start {
            println!("to start: systemctl enable --now kontiki");
            return Ok(());
        }
        let started = program::block_on(async {
            if install::is_current() {
                install::wait(&config, &progress).await
            } else {
                install::start(&config, &progress).await
            }
        })?;
        if let Err(error) = started {
            let error = anyhow::Error::from(error);
            let reverted = before.as_deref().map(|text| program::block_on(install::revert(text, &progress)));
            let advice = match reverted.transpose()? {
                Some(Ok(true)) => "The change was reverted, and the previous configuration is running.",
                Some(Ok(false) | Err(_)) | None => {
                    "The service keeps retrying; `journalctl -u kontiki` shows its log. Run `kontiki \
                     install` again with the flags to change."
                }
            };
            anyhow::bail!("{error:#}\n\n{advice}");
        }
        install::record_defaults(&Config::default())?;
        if let Err(error) = program::block_on(install::label_node(&config))? {
            let error = anyhow::Error::from(error);
            eprintln!("cannot label the Node as a server: {error:#}\nRun `kontiki install` again to retry.");
        }
        report(&config)?;
        warn_about_settings(&config, &settings)?;
        if is_new_cluster && config.has(Role::Server) {
            println!(
                "\nBackups are encrypted with this key. Keep a copy outside the cluster: it is \
                 required for a restore."
            );
            println!("  {}", super::backup::key_of(&server_dir)?);
        } else if config.has(Role::Server) {
            println!(
                "\nA restore requires the key from `sudo kontiki backup key`. Keep a copy outside the \
                 cluster."
            );
        }
        Ok(())
    }
}

/// Warns about a missing backup location, and about flags that lack the expected cluster-wide effect.
fn warn_about_settings(config: &Config, given: &Config) -> anyhow::Result<()> {
    let effective = service::settings::effective(config)?;
    for (key, _) in given.iter().filter(|(key, _)| config.get(key).is_none()) {
        if let Some(value) = effective.text(key) {
            println!("\n{key} is inherited from the cluster: {value}. `kontiki config set` changes it.");
        }
    }
    let status = program::block_on(host::status::of_machine(config))?;
    if let Some(warning) = status.loss_warning() {
        println!("\nNote: {warning}");
    }
    for difference in status.settings {
        eprintln!("\nwarning: {}\n  {}", difference.problem, difference.remedy);
    }
    Ok(())
}

/// Prints that the machine is ready, followed by the next steps.
pub fn report(config: &Config) -> anyhow::Result<()> {
    let what = match (config.has(Role::Server), config.has(Role::Agent)) {
        (true, true) => "a server and a node",
        (true, false) => "a server",
        (false, _) => "a node",
    };
    println!("\n{} is ready as {what}.", config.name());
    if config.get(config::UPGRADE_KEY).is_none() {
        println!("Upgrades are rejected until you pin a key with --upgrade-key; see `kontiki help release`.");
    }
    if !config.has(Role::Server) {
        return Ok(());
    }
    let paths = program::block_on(install::write_kubeconfig(config))??;
    println!("\nTo use the cluster:");
    if paths.len() == 1 {
        println!("  export KUBECONFIG={}", config::KUBECONFIG);
    }
    println!("  {}", super::console_hint());
    println!("  kubectl get nodes");
    let path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|dir| dir.join("kubectl").exists()) {
        println!("kubectl is not part of Kontiki: https://kubernetes.io/docs/tasks/tools/");
    }
    println!("\nTo print the join command for another machine:");
    println!("  sudo kontiki token create            # a node");
    println!("  sudo kontiki token create --server   # a server; three tolerate one failure");
    Ok(())
}

/// Rejoin this machine's server to its cluster as a new member, preserving the node, its pods and its
/// volumes.
///
/// Use it on a server whose data is lost or outdated, such as after a restore on another server. The old
/// store and keys are moved to store-before-TIME in the data directory.
#[derive(Args)]
pub struct ResetServer {
    /// Address of a healthy server
    #[arg(long, value_name = "ADDRESS")]
    join: String,
    /// Token from `kontiki token create --server` on that server
    #[arg(long, env = "KONTIKI_TOKEN", hide_env_values = true)]
    token: String,
}

impl ResetServer {
    pub fn run(self) -> anyhow::Result<()> {
        install::require_root()?;
        let _lock = Lock::take("install")?;
        let invitation = operations::join::Invitation { address: self.join, token: self.token.parse()? };
        let progress = |step: &str| println!("{step}");
        let config = program::block_on(install::reset_server(&invitation, &progress))??;
        program::block_on(install::start(&config, &progress))?
            .context("the server was reset, and keeps trying to join")?;
        report(&config)
    }
}

/// Remove this machine from its cluster, and Kontiki from this machine.
///
/// Deletes the Node, removes the server from the store membership, stops the containers, and deletes the
/// data, configuration, systemd unit and binary. To evict the pods first, run `kubectl drain`.
#[derive(Args)]
pub struct Uninstall {
    /// Allow uninstalling the last server, which deletes the cluster and the backups in the data directory;
    /// volumes also need --delete-volumes
    #[arg(long)]
    delete_cluster: bool,
    /// Allow the deletion of this node's local persistent volumes, including those in the trash
    #[arg(long)]
    delete_volumes: bool,
    /// Continue if the cluster is unreachable; this machine then remains registered as a Node and store
    /// member
    #[arg(long)]
    force: bool,
}

impl Uninstall {
    pub fn run(self) -> anyhow::Result<()> {
        let Self { delete_cluster, delete_volumes, force } = self;
        let consent = Consent { delete_cluster, delete_volumes, force };
        program::block_on(install::uninstall(consent, &|step| println!("{step}")))??;
        println!("Kontiki is uninstalled");
        Ok(())
    }
}
