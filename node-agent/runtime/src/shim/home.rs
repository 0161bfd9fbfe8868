//! Takes `HOME` from the container's current `/etc/passwd`, unless the image or the pod sets it.

use std::fs::File;
use std::io::{self, Read};

use libcontainer::oci_spec::runtime::Process;
use rustix::fs::{Mode, OFlags, ResolveFlags};

use super::protocol::Create;
use crate::limits::PASSWD_BYTES_MAX;
use crate::spec::user::home_of;

/// Removes the default that the runtime took from the image.
pub fn remove_default(process: &mut Process, container: &Create) {
    process.env_mut().get_or_insert_default().retain(|entry| Some(entry) != container.default_home.as_ref());
}

/// Adds `HOME` if it is missing. Must run inside the container's root.
pub fn add(process: &mut Process) {
    let uid = process.user().uid();
    let environment = process.env_mut().get_or_insert_default();
    if !environment.iter().any(|entry| entry.starts_with("HOME=")) {
        environment.push(format!("HOME={}", home_of(uid, &read_passwd().unwrap_or_default())));
    }
}

/// Reads the untrusted file with full privileges, so it must not block or follow a link out of the container.
fn read_passwd() -> io::Result<String> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    let (root, resolve) = (File::open("/")?, ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS);
    let path = std::path::Path::new("etc/passwd");
    let file = File::from(durable_file::resolve::openat2(&root, path, flags, Mode::empty(), resolve)?);
    // Devices, pipes and most files in `/proc` have no length, so nothing is read from them.
    let length = file.metadata()?.len().min(PASSWD_BYTES_MAX);
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
