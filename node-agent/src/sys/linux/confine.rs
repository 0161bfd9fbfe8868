//! Runs a trusted program on an untrusted directory.
//!
//! The program opens files by path, so a pod could replace a directory with a symlink after the program lists
//! it. To prevent this, the program runs in its own mount namespace, with the directory mounted `nosymfollow`
//! and `nodev`.

use std::{ffi::CString, fs, io, os::unix::ffi::OsStrExt as _, path::Path};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use rustix::{
    fs::{Mode, mkdir, statvfs},
    io::Errno,
    process::{Signal, chdir, set_parent_process_death_signal},
};
use tokio::process::Command;

/// The path of the untrusted directory, relative to the program's working directory.
pub(crate) const DATA: &str = "data";
const MS_NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(0x100);
const ST_NOSYMFOLLOW: u64 = 0x2000;

/// Builds a command that sees `directory` at [`DATA`] and is killed when this process exits. Temporary files
/// go to a private tmpfs at `scratch`, so they need no disk space or cleanup.
pub(crate) fn command(
    binary: &Path,
    scratch: &Path,
    directory: &Path,
    is_writable: bool,
) -> io::Result<Command> {
    fs::create_dir_all(scratch)?;
    let absolute = |path: &Path| io::Result::Ok(CString::new(path.canonicalize()?.as_os_str().as_bytes())?);
    let (scratch, directory) = (absolute(scratch)?, absolute(directory)?);
    let enter = move || -> io::Result<()> {
        const NONE: Option<&str> = None;
        let mut flags = MS_NOSYMFOLLOW | MsFlags::MS_NODEV | MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
        set_parent_process_death_signal(Some(Signal::KILL))?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        mount(Some("tmpfs"), scratch.as_c_str(), Some("tmpfs"), flags, Some("size=256m,mode=700"))?;
        chdir(scratch.as_c_str())?;
        mkdir(DATA, Mode::RWXU)?;
        mount(Some(directory.as_c_str()), DATA, NONE, MsFlags::MS_BIND, NONE)?;
        flags.set(MsFlags::MS_RDONLY, !is_writable);
        mount(NONE, DATA, NONE, flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT, NONE)?;
        // Verify that the mount has `nosymfollow`, because kernels before Linux 5.10 silently ignore the
        // flag.
        if statvfs(DATA)?.f_flag.bits() & ST_NOSYMFOLLOW == 0 {
            return Err(Errno::NOSYS.into());
        }
        Ok(())
    };
    let mut command = Command::new(binary);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("TMPDIR", ".").kill_on_drop(true);
    #[expect(unsafe_code, reason = "the closure only makes system calls, and neither allocates nor locks")]
    unsafe {
        command.pre_exec(enter);
    }
    Ok(command)
}
