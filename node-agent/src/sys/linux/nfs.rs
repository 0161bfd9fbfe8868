//! Mounts NFS exports. Uses `mount.nfs` if installed, which supports all versions and options. Otherwise
//! mounts NFSv4 directly through the kernel.

use std::{
    io,
    net::{IpAddr, ToSocketAddrs, UdpSocket},
    path::Path,
};

use rustix::mount::MountFlags;

/// Possible locations of the NFS mount helper.
const TOOLS: [&str; 2] = ["/sbin/mount.nfs", "/usr/sbin/mount.nfs"];
/// The NFSv4 port.
const PORT: u16 = 2049;

/// Options that map to mount flags instead of filesystem data.
const FLAGS: [(&str, MountFlags); 7] = [
    ("ro", MountFlags::RDONLY),
    ("nosuid", MountFlags::NOSUID),
    ("nodev", MountFlags::NODEV),
    ("noexec", MountFlags::NOEXEC),
    ("noatime", MountFlags::NOATIME),
    ("nodiratime", MountFlags::NODIRATIME),
    ("relatime", MountFlags::RELATIME),
];
/// Options to drop, because they are defaults or are only meaningful to `mount(8)`.
const NO_OPTIONS: [&str; 5] = ["rw", "defaults", "_netdev", "auto", "noauto"];

/// Mounts `server:/path`, blocking while it waits for the server.
pub(super) fn mount(share: &str, options: &[String], at: &Path) -> io::Result<()> {
    // A pod chooses the server, and `mount` passes it on to `mount.nfs` without `--`.
    if share.starts_with('-') {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "an NFS server name cannot start with '-'"));
    }
    if TOOLS.iter().any(|tool| Path::new(tool).exists()) {
        return super::disk::run_command(&mut super::disk::mount_command("nfs", options, share.as_ref(), at));
    }
    let (server, _) =
        split(share).ok_or_else(|| io::Error::other("expected an NFS share as server:/path"))?;
    let address = (server, PORT).to_socket_addrs()?.next();
    let address = address.ok_or_else(|| io::Error::other("the server has no address"))?.ip();
    let (flags, text) = kernel_options(options, address, own_address(address)?);
    let text = std::ffi::CString::new(text).map_err(io::Error::other)?;
    Ok(rustix::mount::mount(share, at, "nfs4", flags, Some(&*text))?)
}

/// Splits a share into server and path. The server may be a bracketed IPv6 address.
fn split(share: &str) -> Option<(&str, &str)> {
    let at = share.find(":/")?;
    let server = share[..at].trim_start_matches('[').trim_end_matches(']');
    Some((server, &share[at + 1..]))
}

/// Returns the local source address for reaching `other`, without sending a packet.
fn own_address(other: IpAddr) -> io::Result<IpAddr> {
    let any = if other.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    socket.connect((other, PORT))?;
    Ok(socket.local_addr()?.ip())
}

fn kernel_options(options: &[String], server: IpAddr, own: IpAddr) -> (MountFlags, String) {
    let mut flags = MountFlags::empty();
    let mut text = vec![format!("addr={server}"), format!("clientaddr={own}")];
    for option in options.iter().flat_map(|option| option.split(',')) {
        match FLAGS.iter().find(|(name, _)| *name == option) {
            Some((_, flag)) => flags |= *flag,
            None if NO_OPTIONS.contains(&option) => {}
            None => text.push(option.to_owned()),
        }
    }
    if !text.iter().any(|option| option.starts_with("vers=") || option.starts_with("nfsvers=")) {
        text.push("vers=4.1".to_owned());
    }
    (flags, text.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_and_options_use_the_kernel_format() {
        assert_eq!(split("[fd00::1]:/x"), Some(("fd00::1", "/x")));
        assert_eq!(split("nas.local:/x/y"), Some(("nas.local", "/x/y")));
        assert_eq!(split("nas"), None);
        let (server, own) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let of = |options: &[&str]| {
            let options: Vec<String> = options.iter().map(|option| (*option).to_owned()).collect();
            kernel_options(&options, server, own)
        };
        let addresses = "addr=10.0.0.1,clientaddr=10.0.0.2";
        assert_eq!(of(&[]), (MountFlags::empty(), format!("{addresses},vers=4.1")));
        assert_eq!(
            of(&["ro,hard", "nfsvers=4.2", "rw"]),
            (MountFlags::RDONLY, format!("{addresses},hard,nfsvers=4.2"))
        );
    }

    #[test]
    fn a_server_name_is_never_taken_for_an_option() {
        let error = mount("--fstab=/volume/a:/fstab", &[], Path::new("/nonexistent")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}
