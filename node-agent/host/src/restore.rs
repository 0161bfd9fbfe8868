//! `kontiki restore`: restores a backup onto an empty machine as a single-server cluster, or recovers from
//! quorum loss.
//!
//! [`operations::backup::restore`] restores the data. This module derives the new machine's configuration and
//! manages its service.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use client::error::chain;
use operations::{
    backup::{
        self, Key, Source,
        restore::{self, Member},
    },
    files::{failed, resolve},
    join::{address, server::PEER_PORT},
};
use serde_json::{Map, Value};

use crate::{
    config::{self, Config, Flags, Role, SERVER_USER, Scope},
    install,
};

/// The copy of the configuration in an installed server's data directory.
pub const CONFIG_COPY: &str = "config.yaml";
/// The copy of the S3 credentials in an installed server's data directory.
pub const CREDENTIALS_COPY: &str = "s3-credentials";
/// The configuration key for the path of the original S3 credentials file.
pub const CREDENTIALS_KEY: &str = "backup-s3-credentials-file";

/// Machine-specific configuration keys, which are not restored from a backup. Keys with the prefix `agent-`
/// are also machine-specific.
const MACHINE_KEYS: [&str; 17] = [
    // Servers write the backups, so restoring this setting would let a compromised server choose the key that
    // verifies upgrades.
    config::UPGRADE_KEY,
    "join",
    "token",
    "server",
    "name",
    "advertise",
    "address",
    "secondary-address",
    "provider-id",
    "peer",
    "listen",
    "listen-peer",
    "listen-etcd",
    "console-listen",
    "data-dir",
    "pki-dir",
    "config",
];
/// Machine-specific options in a JSON configuration, which are not restored.
pub(crate) const MACHINE_OPTIONS: [&str; 13] = [
    "name",
    "dataDir",
    "pkiDir",
    "advertise",
    "peers",
    "hasJoined",
    "joinAddress",
    "listen",
    "listenPeer",
    "listenEtcd",
    "listenShared",
    "consoleListen",
    "virtualIp",
];
/// Options that a joined server inherits from its cluster, and the corresponding configuration keys.
const CLUSTER_KEYS: [(&str, &str); 4] = [
    ("clusterCidr", "cluster-cidr"),
    ("serviceCidr", "service-cidr"),
    ("virtualIp", "virtual-ip"),
    ("podEncryption", "pod-encryption"),
];
/// Inherited cluster options that have no configuration key.
const CLUSTER_OPTIONS: [&str; 3] = ["domain", "apis", "clusterToken"];
/// The file for restored options that the old server did not set through configuration keys.
const OPTIONS_FILE: &str = "/etc/kontiki/server.json";
/// Files that configure processes running as root, and that hold the key for verifying upgrades. They are
/// never restored from a backup.
const MACHINE_PATHS: [&str; 4] =
    [config::FILE, config::ADDITIONS, config::KUBECONFIG, "/etc/kontiki/registries.yaml"];
/// Connection timeout for checking whether a server still holds the virtual IP.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a cluster cannot be restored.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Backup(#[from] backup::Error),
    #[error(transparent)]
    Install(#[from] install::Error),
    #[error(transparent)]
    Runtime(#[from] kontiki::program::Error),
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error("a restored server starts without peers and keeps its keys in its data directory: remove `{0}`")]
    ConflictingKey(&'static str),
    #[error("the cluster's virtual IP cannot be used here: {}. To restore without that address, add --virtual-ip ''", chain(.0))]
    VirtualIpUnusable(network::announce::Error),
    #[error(
        "a server still responds at the cluster's virtual IP {0}: stop the old servers. To restore \
         without that address, add --virtual-ip ''"
    )]
    VirtualIpInUse(IpAddr),
    #[error("this machine has no default route: specify its address with --advertise")]
    NoAddress,
    #[error(
        "the backup would create files outside {dir}: {0:?}. If they belong to the server's configuration, add --allow-path for each file or its directory",
        dir = config::DIR
    )]
    PathsNotAllowed(Vec<PathBuf>),
}

/// The options of `kontiki restore`.
#[derive(Clone, Debug)]
pub struct Mode {
    /// Continue even if a check is inconclusive or an explicitly named backup contains objects that cannot be
    /// decrypted.
    pub force: bool,
    /// The caller will not start the service, so systemd is not needed.
    pub no_start: bool,
    /// Files and directories outside [`config::DIR`] where the backup may create files.
    pub allowed_paths: Vec<PathBuf>,
}

/// Restores a backup and installs the service without starting it. `source` is an archive, or a location
/// whose newest archive is used. Settings in `given` override this machine's, which override the backup's.
/// Blocks the calling thread.
pub fn from_backup(
    source: &str,
    key: &Key,
    given: &Config,
    flags: &Flags,
    mode: Mode,
    progress: &dyn Fn(&str),
) -> Result<Config, Error> {
    let mut own = Config::load()?;
    for (name, value) in given.iter() {
        own.set(name, value.clone());
    }
    restore::check_empty(&own.data_dir(Role::Server))?;
    let (mut archive, verified) = backup::open_source(source, &s3_options(&own), key, mode.force, progress)?;
    let (theirs, ours) = (&archive.manifest.version, env!("CARGO_PKG_VERSION"));
    if theirs != ours {
        progress(&format!(
            "the backup was created by Kontiki {theirs}, and this is {ours}: the nodes may run a different \
         version"
        ));
    }
    let is_node = own.data_dir(Role::Agent).join("joined.json").exists();
    let (mut settings, files) = plan(&archive.manifest.source, archive.manifest.files()?, &own, is_node)?;
    let files = confine(files, &mode.allowed_paths, progress)?;
    for (name, value) in given.iter() {
        settings.set(name, value.clone());
    }
    let config = install::preview(&settings)?;
    flags.check(&config)?;
    let check = if mode.no_start { install::check_without_systemd } else { install::check };
    check(&config)?;
    check_addresses(&config)?;
    progress("checking that the old servers are stopped");
    if mode.force
        && let Some(why) = archive.unreadable()
    {
        progress(&format!("warning: {why}"));
    }
    kontiki::program::block_on(archive.check_old_servers(mode.force))??;
    let pending = archive.restore(&config.data_dir(Role::Server), member(&config)?)?;
    if config.has(Role::Agent) && !is_node {
        pending.replace_node(&config.name())?;
    }
    for (path, content) in &files {
        restore_file(path, content, progress)?;
    }
    // The backup's configuration replaces any settings that this machine inherited earlier.
    for role in Role::ALL {
        operations::files::remove(&config.data_dir(role).join(crate::service::settings::MARKER))?;
        operations::files::remove(&config.data_dir(role).join(crate::service::settings::FILE))?;
    }
    // The restored cluster has no Upgrade object, so nothing could finalize this machine's upgrade or roll it back.
    crate::upgrade::abandon()?;
    install::write(&settings)?;
    pending.finish()?;
    progress(&format!("warning: {}", restore::CREDENTIALS_WARNING));
    for id in &verified.join_tokens {
        progress(&format!("  the backup has the join token {id}; to revoke it: kontiki token delete {id}"));
    }
    Ok(config)
}

/// Turns the server in `data_dir` into a single-member cluster. If `stops_service` is set, stops the service
/// once quorum loss is confirmed. The caller must restart the service on success; on failure, this function
/// restarts it if it was running. Blocks the calling thread.
pub fn from_survivor(
    data_dir: &Path,
    stops_service: bool,
    force: bool,
    progress: &dyn Fn(&str),
) -> Result<(), Error> {
    progress("checking whether the servers have a majority");
    restore::check_quorum_is_lost(data_dir, force)?;
    let was_running = stops_service && install::is_running();
    if stops_service {
        install::stop()?;
    }
    let recovered = restore::from_survivor(data_dir);
    if recovered.is_err() && was_running {
        install::start_in_background()?;
    }
    let (snapshot, kept) = recovered?;
    progress(&format!("this server is now a single-server cluster at revision {}", snapshot.revision));
    progress(&format!("the old store is kept in {}; delete it once the cluster is healthy", kept.display()));
    Ok(())
}

/// Extracts the S3 connection options from a configuration.
fn s3_options(config: &Config) -> backup::Options {
    let mut options = backup::Options::default();
    options.s3_endpoint = config.text("backup-s3-endpoint");
    options.http_proxy.url = config.text("https-proxy");
    let exceptions = config.text("no-proxy").unwrap_or_default();
    options.http_proxy.exceptions = exceptions.split_terminator(',').map(str::to_owned).collect();
    options.s3_region = config.text("backup-s3-region");
    options.s3_ca_file = config.text("backup-s3-ca-file").map(PathBuf::from);
    options.s3_credentials_file = config.text(CREDENTIALS_KEY).map(PathBuf::from);
    options
}

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Resolves the paths, and limits new files to [`config::DIR`] and `allowed`. A compromised server can list
/// any path in its backup as a configuration file, so the allowed paths must not come from the backup.
///
/// Files at other paths cause an error rather than being skipped. Without them, the restored server might
/// fail to start, and would prune the objects whose manifests are missing.
fn confine(files: Files, allowed: &[PathBuf], progress: &dyn Fn(&str)) -> Result<Files, Error> {
    let (mut accepted, mut refused) = (Files::new(), Vec::new());
    for (path, content) in files {
        let path = resolve(&path);
        let is_below = |root: &Path| path.starts_with(resolve(root));
        let is_allowed = is_below(Path::new(config::DIR)) || allowed.iter().any(|root| is_below(root));
        if MACHINE_PATHS.iter().any(|root| is_below(Path::new(root))) {
            progress(&format!("warning: skipping {path:?}, which configures this machine"));
        } else if is_allowed || path.is_file() {
            // Accept a path that already exists, because an existing file is only compared with the backup
            // and never overwritten.
            accepted.insert(path, content);
        } else {
            refused.push(path);
        }
    }
    if refused.is_empty() { Ok(accepted) } else { Err(Error::PathsNotAllowed(refused)) }
}

/// Returns the settings and files needed to restore a backup of the server `old` on a machine whose
/// configuration is `own`. If the machine is already a node, the old server's local settings could disable or
/// reconfigure that node, so only its manifests directory is restored.
fn plan(old: &Source, mut files: Files, own: &Config, is_node: bool) -> Result<(Config, Files), Error> {
    let old_dir = Path::new(old.options["dataDir"].as_str().unwrap_or_default());
    let copy = files.remove(&old_dir.join(CONFIG_COPY));
    let text = String::from_utf8_lossy(copy.as_deref().unwrap_or_default());
    let old_config = Config::parse(&text, Path::new("the backup's configuration"))?;
    let mut settings = Config::default();
    let is_restored = |key: &str| {
        let is_local = Scope::of(key) == Scope::Local && key != "manifests-dir";
        !(MACHINE_KEYS.contains(&key) || key.starts_with("agent-") || is_node && is_local)
    };
    for (key, value) in old_config.iter().filter(|(key, _)| is_restored(key)) {
        settings.set(key, value.clone());
    }
    if let (Some(content), Some(path)) =
        (files.remove(&old_dir.join(CREDENTIALS_COPY)), settings.text(CREDENTIALS_KEY))
        && own.get(CREDENTIALS_KEY).is_none()
    {
        files.insert(path.into(), content);
    }
    for (option, key) in CLUSTER_KEYS.into_iter().filter(|(option, _)| !old.options[*option].is_null()) {
        settings.set(key, old.options[option].clone());
    }
    let listen = old.options["listen"].as_str().and_then(|text| text.parse::<SocketAddr>().ok());
    if let Some(listen) = listen.filter(|listen| listen.port() != 0)
        && (listen.is_ipv6() || listen.port() != operations::join::SERVER_PORT)
    {
        let any = if listen.is_ipv6() { "[::]" } else { "0.0.0.0" };
        settings.set("listen", format!("{any}:{}", listen.port()));
    }
    // Prefer the original JSON file to the server's options. Those include the effect of every key, so
    // removing a key would no longer change anything.
    let original = old_config.text("config").and_then(|path| files.remove(Path::new(&path)));
    let original = original.and_then(|text| api::json::from_slice::<Map<String, Value>>(&text).ok());
    let has_all_sources = copy.is_some() && (old_config.get("config").is_none() || original.is_some());
    let defaults = serde_json::to_value(kontiki::Options::default()).unwrap_or_default();
    let mut options: Map<String, Value> = old.options.as_object().cloned().unwrap_or_default();
    options.retain(|name, value| {
        let is_needed = !has_all_sources || CLUSTER_OPTIONS.contains(&name.as_str());
        is_needed && *value != defaults[name.as_str()]
    });
    options.extend(original.unwrap_or_default());
    options.retain(|name, _| !MACHINE_OPTIONS.contains(&name.as_str()));
    if !options.is_empty() {
        files.insert(OPTIONS_FILE.into(), format!("{:#}\n", Value::Object(options)).into_bytes());
        settings.set("config", OPTIONS_FILE);
    }
    // Save the machine's name in the configuration, because the hostname that it defaults to may change.
    settings.set("name", own.name());
    for (key, _) in own.iter() {
        settings.remove(key);
    }
    settings.set("server", true);
    for key in ["join", "token"] {
        settings.set(key, Value::Null);
    }
    Ok((settings, files))
}

/// Rejects settings that would prevent the server from starting, or divert nodes from a cluster that is still
/// running.
fn check_addresses(config: &Config) -> Result<(), Error> {
    if let Some(key) = ["join", "peer", "pki-dir"].into_iter().find(|key| config.get(key).is_some()) {
        return Err(Error::ConflictingKey(key));
    }
    let Some(ip) = config.text("virtual-ip").and_then(|text| text.parse::<IpAddr>().ok()) else {
        return Ok(());
    };
    network::announce::check(ip).map_err(Error::VirtualIpUnusable)?;
    match TcpStream::connect_timeout(&SocketAddr::new(ip, config.api_port()), PROBE_TIMEOUT) {
        Ok(_) => Err(Error::VirtualIpInUse(ip)),
        Err(_) => Ok(()),
    }
}

/// Returns the restored server's member entry. If the server starts at another address, it updates its peer
/// URL automatically.
fn member(config: &Config) -> Result<Member, Error> {
    let listen = config.text("listen-peer").and_then(|text| text.parse::<SocketAddr>().ok());
    let advertise = config.text("advertise").or(config.text("address")).unwrap_or_default();
    let ranges = config.text("service-cidr").unwrap_or_default();
    let is_ipv6 = advertise == "auto6" || ranges.split(',').next().is_some_and(|first| first.contains(':'));
    let ip = listen.map(|listen| listen.ip()).filter(|ip| !ip.is_unspecified());
    let ip = ip.or(advertise.parse().ok()).or_else(|| address::detect(is_ipv6));
    let ip = ip.ok_or(Error::NoAddress)?;
    let address = SocketAddr::new(ip, listen.map_or(PEER_PORT, |listen| listen.port()));
    Ok(Member { name: config.name(), peer_url: format!("https://{address}") })
}

/// Restores a configuration file, readable by the server's user, unless it already exists.
fn restore_file(path: &Path, content: &[u8], progress: &dyn Fn(&str)) -> Result<(), Error> {
    let found = fs::read(path);
    if !found.as_ref().is_err_and(|why| why.kind() == io::ErrorKind::NotFound) {
        if found.map_err(failed("read", path))? != content {
            progress(&format!(
                "{} differs from the copy in the backup and was left unchanged",
                path.display()
            ));
        }
        return Ok(());
    }
    crate::data_dir::create_public_parents(path)?;
    let options = durable_file::Options::new().mode(0o640).owner(None, Some(SERVER_USER));
    Ok(options.write(path, content).map_err(failed("write", path))?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn planned(options: Value, files: &[(&str, &str)], own: &str) -> (String, Files) {
        let old = json!({"name": "s2", "clusterToken": "kontiki", "options": options, "backups": {}});
        let files =
            files.iter().map(|(path, text)| (PathBuf::from(path), text.as_bytes().to_vec())).collect();
        let own = Config::parse(own, Path::new("")).unwrap();
        let is_node = own.get("join").is_some();
        let (settings, files) = plan(&serde_json::from_value(old).unwrap(), files, &own, is_node).unwrap();
        (settings.to_yaml().replace('\n', ", "), files)
    }

    #[test]
    fn cluster_settings_are_restored_but_machine_settings_are_not() {
        let options = json!({
            "dataDir": "/d", "listen": "10.0.0.2:443", "virtualIp": "10.0.0.9", "domain": "cluster.local", "scheduler": false,
        });
        let old = "join: s1\nname: s2\nupgrade-key: k\nagent-config: /a\ntls-san: old\nno-node: true\nbackup-s3-credentials-file: /c";
        let (settings, files) = planned(
            options,
            &[("/d/config.yaml", old), ("/d/s3-credentials", "secret")],
            "name: new\ntls-san: new",
        );
        assert_eq!(
            settings.replace('"', ""),
            "backup-s3-credentials-file: /c, join: null, listen: 0.0.0.0:443, no-node: true, server: true, token: null, \
             virtual-ip: 10.0.0.9, "
        );
        assert_eq!(files, Files::from([("/c".into(), b"secret".to_vec())]));
    }

    #[test]
    fn a_node_gets_no_identity_from_the_backup_and_an_existing_node_keeps_its_settings() {
        let old = "secondary-address: fd00::1\nprovider-id: i-1\nno-node: true\nmax-pods: 9\nmanifests-dir: /m\ntls-san: a";
        for (own, expected) in
            [("", "manifests-dir max-pods no-node tls-san"), ("join: s1", "manifests-dir tls-san")]
        {
            let (settings, _) = planned(json!({"dataDir": "/d"}), &[("/d/config.yaml", old)], own);
            let keys = old.lines().filter_map(|line| line.split(':').next());
            let mut restored: Vec<&str> = keys.filter(|key| settings.contains(key)).collect();
            restored.sort_unstable();
            assert_eq!(restored.join(" "), expected);
        }
    }

    #[test]
    fn a_server_that_listened_on_ipv6_does_so_again() {
        let (settings, _) = planned(json!({"listen": "[::]:6443", "virtualIp": "fd00::9"}), &[], "");
        assert!(settings.contains("[::]:6443"), "{settings}");
    }

    #[test]
    fn options_from_flags_are_restored() {
        let options =
            json!({"dataDir": "/d", "advertise": "10.0.0.2", "tokenAuthFile": "/t", "scheduler": true});
        let (settings, files) = planned(options, &[("/t", "token")], "");
        assert!(settings.contains(OPTIONS_FILE), "{settings}");
        let written: Value = serde_json::from_slice(&files[Path::new(OPTIONS_FILE)]).unwrap();
        assert_eq!((written, files.len()), (json!({"tokenAuthFile": "/t"}), 2));
    }

    #[test]
    fn a_backup_cannot_choose_where_root_creates_files() {
        let (written, skipped, refused) = (Some(1), Some(0), None);
        for (path, allowed, expected) in [
            ("/etc/kontiki/manifests/a.yaml", None, written),
            (OPTIONS_FILE, None, written),
            ("/srv/manifests/a.yaml", Some("/srv/manifests"), written),
            ("/srv/manifests/../a.yaml", Some("/srv/manifests"), refused),
            ("/etc/cron.d/planted", None, refused),
            ("/etc/kontiki/../cron.d/planted", None, refused),
            ("/etc/kontiki/config.yaml", None, skipped),
            ("/etc/kontiki/manifests/../config.yaml.d/key.yaml", Some("/"), skipped),
        ] {
            let (files, allowed) = (Files::from([(path.into(), Vec::new())]), allowed.map(PathBuf::from));
            let accepted = confine(files, allowed.as_slice(), &|_| {});
            assert_eq!(accepted.ok().map(|files| files.len()), expected, "{path}");
        }
    }

    #[test]
    fn an_unreadable_file_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("loop");
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert!(
            matches!(restore_file(&path, b"new", &|_| {}), Err(Error::File(why)) if why.action == "read")
        );
    }
}
