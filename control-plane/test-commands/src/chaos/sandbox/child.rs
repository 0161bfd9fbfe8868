//! The processes that create and enter a sandbox. They must have a single thread.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs,
    io::{self, IoSlice, Read as _},
    mem::MaybeUninit,
    os::{fd::AsFd as _, unix::process::CommandExt as _},
    path::Path,
    process::{Command, ExitCode},
};

use nix::sched::{CloneFlags, setns, unshare};
use rustix::{
    mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_bind_recursive, mount_change, unmount},
    net::{
        self, AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
    },
    process::{Pid, PidfdFlags, getegid, geteuid, pidfd_open, pivot_root},
};

use super::{CREATE, ENTER, ONE_THREAD, View};

/// A user namespace is added only if these are denied. In it, root could not read the files of other users.
const NAMESPACES: CloneFlags =
    CloneFlags::CLONE_NEWNS.union(CloneFlags::CLONE_NEWNET).union(CloneFlags::CLONE_NEWUTS);

/// Does the work of a process that `kontiki chaos` has started, or returns `None` in any other process.
/// Call it before starting a thread.
pub fn run_as_child() -> Option<ExitCode> {
    let result = match &Vec::from_iter(env::args_os().skip(1))[..] {
        [role, root, hostname, view] if role == CREATE => create(Path::new(root), hostname, view),
        [role, owner, program, arguments @ ..] if role == ENTER => enter(owner, program, arguments),
        _ => return None,
    };
    let Err(error) = result else { return Some(ExitCode::SUCCESS) };
    kontiki::program::print_error(&format!("{error}\n"));
    Some(ExitCode::FAILURE)
}

fn create(root: &Path, hostname: &OsStr, view: &OsStr) -> io::Result<()> {
    let view: View = api::json::from_slice(view.as_encoded_bytes()).map_err(io::Error::other)?;
    if unshare(NAMESPACES).is_err() {
        unshare_as_user().map_err(cannot("create a user namespace"))?;
    }
    rustix::system::sethostname(hostname.as_encoded_bytes()).map_err(cannot("set the hostname"))?;
    start_loopback().map_err(cannot("start the loopback interface"))?;
    // Container runtimes also let pods bind every port. It is not essential, and /proc/sys may be read-only.
    _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    change_root(root, &view).map_err(cannot("mount the file system"))?;
    for request in io::stdin().lock().bytes() {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
        let descriptors = [socket.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        net::sendmsg(io::stdin(), &[IoSlice::new(&[request?])], &mut control, SendFlags::empty())?;
    }
    Ok(())
}

/// Returns only if it fails.
fn enter(owner: &OsStr, program: &OsStr, arguments: &[OsString]) -> io::Result<()> {
    let join = || {
        let owner = owner.to_str().and_then(|id| Pid::from_raw(id.parse().ok()?));
        let owner = pidfd_open(owner.ok_or(io::ErrorKind::InvalidInput)?, PidfdFlags::empty())?;
        let directory = env::current_dir()?;
        setns(&owner, NAMESPACES).or_else(|_| setns(&owner, NAMESPACES | CloneFlags::CLONE_NEWUSER))?;
        env::set_current_dir(directory)
    };
    join().map_err(cannot("enter the namespaces"))?;
    let error = Command::new(program).args(arguments).env_remove(ONE_THREAD.0).exec();
    Err(cannot(&format!("start {}", program.display()))(error))
}

/// The user keeps its IDs, so the program has no capabilities, and its files have the usual owner.
fn unshare_as_user() -> io::Result<()> {
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    unshare(NAMESPACES | CloneFlags::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))
}

/// Sets the interface up with a netlink request, as described in rtnetlink(7).
fn start_loopback() -> io::Result<()> {
    let request: [&[u8]; 8] = [
        &32_u32.to_ne_bytes(), // Length
        &16_u16.to_ne_bytes(), // RTM_NEWLINK
        &5_u16.to_ne_bytes(),  // NLM_F_REQUEST | NLM_F_ACK
        &[0; 8],               // Sequence number and sender
        &[0; 4],               // Address family and device type
        &1_u32.to_ne_bytes(),  // Interface index
        &1_u32.to_ne_bytes(),  // Flags: IFF_UP
        &1_u32.to_ne_bytes(),  // Flags to change
    ];
    let (socket, mut response) = (net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?, [0; 20]);
    rustix::io::write(&socket, &request.concat())?;
    rustix::io::read(&socket, &mut response)?;
    let [.., a, b, c, d] = response;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(-code)),
    }
}

fn change_root(root: &Path, view: &View) -> io::Result<()> {
    // No mount may reach the host, which deletes `root` recursively.
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    mount_bind(root, root)?;
    // The host's tree contains `root`, which would otherwise be mounted into itself.
    mount_change(root, MountPropagationFlags::UNBINDABLE)?;
    merge(Path::new("/"), root, view)?;
    env::set_current_dir(root)?;
    pivot_root(".", ".")?;
    Ok(unmount(".", UnmountFlags::DETACH)?)
}

/// Adds the entries of the directory `host` that `own` lacks.
fn merge(host: &Path, own: &Path, view: &View) -> io::Result<()> {
    for entry in fs::read_dir(host).into_iter().flatten().flatten() {
        let (source, target) = (entry.path(), own.join(entry.file_name()));
        let is_covered = view.is_in_volume(&source)
            && !view.needed.iter().any(|needed| source.starts_with(needed) && view.is_in_volume(needed));
        if is_covered && !view.needed.iter().any(|needed| needed.starts_with(&source)) {
            continue;
        } else if is_covered {
            // Only the way to the needed path is recreated, so that its neighbors stay hidden.
            fs::create_dir_all(&target)?;
        }
        let add = || match (fs::symlink_metadata(&target), entry.file_type()?) {
            (Ok(existing), _) if existing.is_dir() => merge(&source, &target, view),
            (Ok(_), _) => Ok(()),
            (Err(_), kind) if kind.is_symlink() => {
                std::os::unix::fs::symlink(fs::read_link(&source)?, &target)
            }
            (Err(_), kind) => {
                if kind.is_dir() { fs::create_dir(&target) } else { fs::write(&target, "") }?;
                Ok(mount_bind_recursive(&source, &target)?)
            }
        };
        // An entry may have been deleted, or be inaccessible, such as the FUSE mount of another user.
        if let Err(error) = add()
            && fs::symlink_metadata(&source).is_ok()
        {
            return Err(cannot(&format!("bind {}", source.display()))(error));
        }
    }
    Ok(())
}

impl View {
    fn is_in_volume(&self, path: &Path) -> bool {
        self.volumes.iter().any(|volume| path.starts_with(volume) && path != volume)
    }
}

fn cannot<E: Into<io::Error>>(action: &str) -> impl FnOnce(E) -> io::Error {
    move |error| io::Error::other(format!("cannot {action}: {}", error.into()))
}
