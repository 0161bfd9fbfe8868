//! Lets store commands, such as `kontiki store snapshot save`, connect to the installed server without flags.

use std::{
    fs::File,
    io::Write as _,
    net::{Ipv4Addr, SocketAddr},
    os::{fd::AsRawFd as _, unix::process::CommandExt as _},
    process::Command,
};

use operations::{files::failed, pki::Pki};
use rustix::fs::{MemfdFlags, memfd_create};

use super::{Error, STORE_ADDRESS};
use crate::config::{self, Config, Role};

/// The flags that explicitly select a store or credentials. Each has a corresponding environment variable.
const OWN_CHOICE: [&str; 5] = ["endpoints", "discovery-srv", "cacert", "cert", "key"];

/// Re-executes this command with the installed server's address and a new client certificate in the
/// `ETCDCTL_*` variables. Returns without doing so if no server is installed, the user is not root, or the
/// command selects another store or cluster.
pub fn use_installed_store() -> Result<(), Error> {
    let is_given = |flag: &&str| {
        let variable = format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"));
        let flag = format!("--{flag}");
        std::env::var_os(variable).is_some_and(|value| !value.is_empty())
            || std::env::args_os().any(|word| word.to_string_lossy().split('=').next() == Some(flag.as_str()))
    };
    if OWN_CHOICE.iter().any(is_given) || config::find_local_cluster(None).is_some() {
        return Ok(());
    }
    let Ok(Some(config)) = Config::installed() else { return Ok(()) };
    // Missing keys are not an error, because some store commands work on files and need no server.
    let Ok(pki) = Pki::load(&config.data_dir(Role::Server).join("pki")) else { return Ok(()) };
    let listen = config.text("listen-etcd").unwrap_or_else(|| STORE_ADDRESS.to_owned());
    let Ok(mut address) = listen.parse::<SocketAddr>() else { return Ok(()) };
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let client = pki.store_client("kontiki-admin")?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("kontiki").args(std::env::args_os().skip(1));
    command.env("ETCDCTL_ENDPOINTS", format!("https://{address}"));
    // The new process inherits these memfds, and they are freed when it exits.
    let mut files = Vec::new();
    for (variable, text) in [
        ("ETCDCTL_CACERT", pki.store_ca()),
        ("ETCDCTL_CERT", client.certificate.as_str()),
        ("ETCDCTL_KEY", client.key.as_str()),
    ] {
        let created = memfd_create(variable, MemfdFlags::empty()).map_err(std::io::Error::from);
        let mut file = File::from(created.map_err(failed("create an in-memory file for", variable))?);
        file.write_all(text.as_bytes()).map_err(failed("write", variable))?;
        command.env(variable, format!("/proc/self/fd/{}", file.as_raw_fd()));
        files.push(file);
    }
    Err(failed("execute", "/proc/self/exe")(command.exec()).into())
}
