//! Prepares a supervised server or agent process, and converts the configuration to its flags.

use std::{
    fs, io,
    net::SocketAddr,
    os::{
        fd::AsRawFd as _,
        unix::fs::{MetadataExt as _, chown, lchown, symlink},
    },
    path::Path,
    process::Command,
    time::Duration,
};

use apiserver::pki::Validity;
use client::error::chain;
use kontiki::program;
use nix::unistd::{self, Gid, Uid};
use operations::{
    ClusterAdmin,
    files::{self, failed},
    join::tokens::{self, SignedDuration},
};
use rustix::{
    fs::{Mode, OFlags},
    thread::{self, CapabilitySet, CapabilitySets},
};
use serde_json::Value;

use super::{Error, health, settings};
use crate::{
    config::{self, Config, Flags, Role, SERVER_USER},
    data_dir, restore,
};

/// The default `listen-etcd` address of an installed server, used by commands such as `kontiki store snapshot`.
pub const STORE_ADDRESS: &str = "127.0.0.1:2379";
/// Lifetime of the token that a server's own node joins with.
const TOKEN_LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// Interval at which a server's own node polls for the server to become ready.
const SERVER_POLL: Duration = Duration::from_millis(250);

/// Reads the configuration and returns the flags for the server or the agent, and the cluster-wide settings
/// among them. For the server, this also drops root privileges, so call it before starting an async runtime.
pub fn prepare_child(role: Role, flags: &Flags) -> Result<(Vec<String>, settings::Values), Error> {
    let mut config = Config::load()?;
    flags.check(&config)?;
    match role {
        Role::Server => claim_for_server(&config)?,
        Role::Agent => prepare_agent(&mut config)?,
    }
    settings::inherit(&config, role)?;
    settings::recover(&config)?;
    config = settings::effective(&config)?;
    let values = settings::values(&config, role);
    if role == Role::Server {
        prepare_server(&mut config)?;
    }
    Ok((flags.arguments(&config, role), values))
}

fn claim_for_server(config: &Config) -> Result<(), Error> {
    let dir = config.data_dir(Role::Server);
    kontiki::data_format::check_server(&dir)?;
    claim(&dir)?;
    // Check before dropping privileges, because reading the firmware UUID requires root.
    operations::identity::check_server(&dir)?;
    Ok(())
}

fn prepare_server(config: &mut Config) -> Result<(), Error> {
    let dir = config.data_dir(Role::Server);
    // Copy the configuration into the data directory for backups, because the unprivileged server cannot read
    // the original.
    let mut copy = config.clone();
    copy.remove("token");
    let (path, text) = (dir.join(restore::CONFIG_COPY), copy.to_yaml());
    if fs::read_to_string(&path).ok().as_ref() != Some(&text)
        && let Err(why) = files::write_private(&path, text.as_bytes())
    {
        // Not fatal: a server must be able to start on a full disk.
        program::print_error(&format!("backups will contain an outdated configuration: {}\n", chain(&why)));
    }
    if let Some(keys) = config.text("pki-dir").filter(|_| !dir.join("pki").exists()) {
        // Link the key directory into the data directory, where CLI commands expect it.
        symlink(keys, dir.join("pki")).map_err(failed("create the symlink", dir.join("pki")))?;
    }
    if let Err(why) = prepare_backups(config, &dir) {
        program::print_error(&format!("backups may fail: {}\n", chain(&why)));
    }
    if let Err(why) = chown_to_server(&files::resolve(&dir)) {
        // Changing the owner can fail if backups are on a network volume with root squashing.
        program::print_error(&format!(
            "cannot change the owner of some files in {} to the server's user: {why}\n",
            dir.display()
        ));
    }

    config.set("data-dir", dir.display().to_string());
    set_default(config, "listen-etcd", STORE_ADDRESS);
    set_default(config, "manifests-dir", &format!("{}/manifests", config::DIR));
    // `join` alone does not identify a joining server: the first server can also have it set, if the other
    // servers changed addresses.
    let is_founder =
        config.get("join").is_none() || dir.join("store").exists() || operations::lineage::of(&dir).is_some();
    if is_founder && !dir.join("joined.json").exists() {
        let is_ipv6 = config.text("service-cidr").is_some_and(|cidrs| is_ipv6_first(&cidrs));
        let auto = if is_ipv6 { "auto6" } else { "auto" };
        let address = config.text("address").unwrap_or_else(|| auto.to_owned());
        set_default(config, "advertise", &address);
    }
    let joined = fs::read(dir.join("joined.json")).ok().and_then(|text| api::json::from_slice(&text).ok());
    become_server(capabilities(config, joined.as_ref())).map_err(Error::User)
}

/// Copies the S3 credentials for the server, and creates the backup directory if it is missing. This runs as
/// root, so it does not trust inherited paths, which an unprivileged server can choose.
fn prepare_backups(config: &mut Config, dir: &Path) -> Result<(), kontiki::FileError> {
    if let Some(original) = config.text(restore::CREDENTIALS_KEY)
        && (config.origin(restore::CREDENTIALS_KEY).is_some()
            || settings::may_copy_credentials(original.as_ref()))
    {
        let (content, copy) =
            (fs::read(&original).map_err(failed("read", original))?, dir.join(restore::CREDENTIALS_COPY));
        config.set(restore::CREDENTIALS_KEY, copy.display().to_string());
        files::write_private(&copy, &content)?;
    }
    let location = config.origin("backup-location").and(config.text("backup-location"));
    location.map_or(Ok(()), |location| create_backup_dir(&location))
}

pub(super) fn create_backup_dir(location: &str) -> Result<(), kontiki::FileError> {
    if location.starts_with('/') && !responds(location.as_ref()) {
        return Err(failed("inspect", location)(io::ErrorKind::TimedOut.into()));
    }
    if location.starts_with('/') && !Path::new(location).exists() {
        let created = fs::create_dir_all(location)
            .and_then(|()| lchown(location, Some(SERVER_USER), Some(SERVER_USER)));
        created.map_err(failed("create directory", location))?;
    }
    Ok(())
}

/// Returns false if `path` is on a network share that hangs. This needs a child process, because a blocked
/// thread would also block the change of the user ID.
pub(super) fn responds(path: &Path) -> bool {
    const POLL: Duration = Duration::from_millis(10);
    const POLLS_MAX: u32 = 500;
    let Ok(mut child) = Command::new("test").arg("-e").arg(path).spawn() else { return true };
    for _ in 0..POLLS_MAX {
        std::thread::sleep(POLL);
        if !matches!(child.try_wait(), Ok(None)) {
            return true;
        }
    }
    _ = child.kill();
    // The process may be unable to exit, so wait only briefly.
    std::thread::sleep(POLL);
    _ = child.try_wait();
    false
}

fn is_ipv6_first(cidrs: &str) -> bool {
    cidrs.split(',').next().is_some_and(|first| first.contains(':'))
}

/// Creates the data directory and makes the server's user its owner. Rejects a directory with unrelated
/// files, because their owner would change too.
pub(crate) fn claim(dir: &Path) -> Result<(), Error> {
    if let Some(parent) = dir.parent() {
        // Create the parents with default permissions, so that the server's user can traverse them.
        fs::create_dir_all(parent).map_err(failed("create directory", parent))?;
    }
    files::create_dir(dir)?;
    let mut entries = fs::read_dir(dir).map_err(failed("read", dir))?.flatten();
    // Also accept a directory that no server has used yet if the operator has placed a CA in it.
    let is_ours = data_dir::is_claimed(dir, Role::Server) || dir.join("pki/ca.key").exists();
    if !is_ours && entries.any(|entry| entry.file_name() != "lost+found") {
        return Err(Error::SharedDirectory(dir.to_owned()));
    }
    let user = Some(SERVER_USER);
    Ok(lchown(files::resolve(dir), user, user).map_err(failed("change the owner of", dir))?)
}

/// Recursively changes the owner to the server's user, for files created by root such as a restored backup.
/// Continues after a failure and returns the first error.
///
/// The server's user could replace any path with a symlink concurrently, so each file is opened once and then
/// accessed through its descriptor.
fn chown_to_server(path: &Path) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = fs::File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let found = file.metadata()?;
    let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
    let mut outcome = Ok(());
    if found.uid() != SERVER_USER && !found.is_symlink() {
        outcome = chown(&opened, Some(SERVER_USER), Some(SERVER_USER));
    }
    if found.is_dir() {
        for entry in fs::read_dir(&opened)? {
            let entry = entry?;
            // A share can be mounted on the default backup location.
            if entry.file_name() == "backups" && !responds(&path.join("backups")) {
                continue;
            }
            let given = chown_to_server(&entry.path());
            outcome = outcome.and(given);
        }
    }
    outcome
}

/// Returns the capabilities that the server needs. A joining server may inherit a virtual IP, so it keeps the
/// network capabilities until it has joined.
fn capabilities(config: &Config, joined: Option<&Value>) -> CapabilitySet {
    let inherits = joined.map_or(config.get("join").is_some(), |of| !of["cluster"]["virtualIp"].is_null());
    let mut set = CapabilitySet::empty();
    set.set(
        CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW,
        inherits || config.get("virtual-ip").is_some(),
    );
    let mut addresses = ["listen", "listen-peer", "listen-etcd", "console-listen"]
        .into_iter()
        .filter_map(|key| config.text(key)?.parse::<SocketAddr>().ok());
    set.set(CapabilitySet::NET_BIND_SERVICE, addresses.any(|address| (1..1024).contains(&address.port())));
    set
}

fn become_server(kept: CapabilitySet) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(SERVER_USER), Gid::from_raw(SERVER_USER));
    thread::set_no_new_privs(true)?;
    thread::set_keep_capabilities(true)?;
    // Change the IDs through libc, which applies the change to all threads, including those of the memory
    // allocator.
    unistd::setgroups(&[])?;
    unistd::setresgid(group, group, group)?;
    unistd::setresuid(user, user, user)?;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    thread::set_capabilities(None, sets)?;
    Ok(thread::set_keep_capabilities(false)?)
}

fn prepare_agent(config: &mut Config) -> Result<(), Error> {
    let dir = config.data_dir(Role::Agent);
    data_dir::claim_for_agent(config)?;
    config.set("agent-data-dir", dir.display().to_string());
    if !config.has(Role::Server) || config.get("agent-server").is_some() {
        return Ok(());
    }
    config.set("join", format!("127.0.0.1:{}", config.api_port()));
    config.remove("token");
    if let Some(address) = config.text("advertise").filter(|address| !address.starts_with("auto")) {
        set_default(config, "address", &address);
    }
    let has_joined = dir.join("joined.json").exists();
    if has_joined {
        // The node keeps the name with which it joined.
        config.remove("name");
    }
    // A certificate that expired while the machine was off, or was issued under a wrong clock, can only be
    // replaced with a token.
    let validity = fs::read(dir.join("pki/client.crt")).ok().and_then(|pem| Validity::of(&pem));
    let is_invalid = validity.is_some_and(|validity| !validity.contains(client::clock::now()));
    if (!has_joined || is_invalid) && !dir.join("left").exists() {
        let token = program::block_on(own_token(config))??;
        config.set("token", token);
        if let Some(name) = Config::load()?.text("name").filter(|_| !has_joined) {
            // The server may have followed a new host name while this process waited for it.
            config.set("name", name);
        }
    }
    Ok(())
}

/// Creates a join token for this server's own node. Only a server token allows a node to use a server's
/// address.
async fn own_token(config: &Config) -> Result<String, operations::join::Error> {
    while health(config, Role::Server).await.is_err() || health::lacks_system_namespace(config).await {
        tokio::time::sleep(SERVER_POLL).await;
    }
    let admin = ClusterAdmin::new(config.data_dir(Role::Server), Some(config.api_port()));
    let description = format!("for the node of the server {}", config.name());
    Ok(admin.create_token(tokens::Role::Server, Some(TOKEN_LIFETIME), &description).await?.to_string())
}

fn set_default(config: &mut Config, key: &str, value: &str) {
    if config.get(key).is_none() {
        config.set(key, value);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_server_keeps_only_the_capabilities_that_it_needs() {
        let network = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
        let joined = |address: Option<&str>| Some(json!({"cluster": {"virtualIp": address}}));
        for (yaml, joined, kept) in [
            ("", None, CapabilitySet::empty()),
            ("virtual-ip: 10.0.0.9", None, network),
            ("listen: 0.0.0.0:443", None, CapabilitySet::NET_BIND_SERVICE),
            ("console-listen: 0.0.0.0:443", None, CapabilitySet::NET_BIND_SERVICE),
            ("join: a", None, network),
            ("join: a", joined(Some("10.0.0.9")), network),
            ("join: a", joined(None), CapabilitySet::empty()),
        ] {
            let config = Config::parse(yaml, Path::new("")).unwrap();
            assert_eq!(capabilities(&config, joined.as_ref()), kept, "{yaml}");
        }
    }
}
