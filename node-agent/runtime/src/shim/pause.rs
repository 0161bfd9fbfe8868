//! The pause process.
//!
//! The pause process is PID 1 of a pod's shared PID namespace, and its only job is to reap orphaned
//! processes.
//!
//! All containers in the pod can see the pause process, and those with `CAP_SYS_PTRACE` can inspect and
//! control it. It therefore holds no resources or privileges:
//!
//! ```text
//! shim ──▶ helper: creates the namespace ──▶ PID 1: mounts its /proc for the containers,
//!                                            pivots to an empty root in a new mount namespace, closes all files,
//!                                            runs as `nobody` under a minimal seccomp filter, and executes a 130-byte binary
//! ```
//!
//! A chroot is not enough: while the host's mounts remain in the namespace, `/proc/1/root/..` escapes it.

use std::ffi::CStr;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sched::CloneFlags;
use nix::sys::signal::{SigHandler, Signal, signal};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};

use super::process::{close_all_but, drop_all_privileges};
use crate::error::{Error, Result};
use crate::seccomp::Filter;
use crate::seccomp::profile::{Action, deny_except, rule};
use crate::sys::{self, ONE_THREAD, mounts};

/// Starts a pause process in a new PID namespace and returns its host PID. `command` is the shim command. The
/// namespace's `/proc` is mounted at `procfs` before any container joins.
///
/// A new PID namespace applies only to children. A helper therefore creates the namespace, starts the pause
/// process and exits, which reparents the pause process to the shim.
pub fn start(command: &[String], procfs: &Path) -> Result<i32> {
    let output = sys::helper(command, "pause-in-new-namespace")?
        .arg(procfs)
        .args(command)
        .stdin(Stdio::null())
        .output()
        .map_err(Error::system("starting the pause process"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    text.trim().parse().map_err(|_| {
        Error::Shim(format!("starting the pause process: {}", String::from_utf8_lossy(&output.stderr).trim()))
    })
}

/// The entry point of the helper process that creates the PID namespace. Starts the pause process and prints
/// its PID.
pub fn launch(procfs: &str, command: &[&str]) -> Result<()> {
    let (program, arguments) = command
        .split_first()
        .ok_or_else(|| Error::Invalid("no command to start the pause process with".into()))?;
    nix::sched::unshare(CloneFlags::CLONE_NEWPID).map_err(Error::system("creating a PID namespace"))?;
    let mut child = Command::new(program)
        .args(arguments)
        .arg("pause")
        .arg(procfs)
        .env_clear()
        .envs(ONE_THREAD)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .map_err(Error::system("starting the pause process"))?;
    // The pause process closes stdout once it holds no host resources. No container may join before that.
    let mut output_text = Vec::new();
    if let Some(output) = &mut child.stdout {
        output.read_to_end(&mut output_text).map_err(Error::system("waiting for the pause process"))?;
    }
    if output_text != READY {
        return Err(Error::Shim("the pause process exited".into()));
    }
    println!("{}", child.id());
    Ok(())
}

/// The message that the pause process writes before closing stdout.
const READY: &[u8] = b"ready";

/// Sets up and executes the pause binary. Returns only on failure.
pub fn run(procfs: &str) -> Result<()> {
    mounts::procfs(Path::new(procfs))?;
    close_all_but(&[])?;
    pivot_to_empty_root()?;
    ignore_children()?;
    // Close the standard streams on exec, which tells the parent helper process that the pause process is set
    // up.
    let (stdin, stdout, stderr) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
    for stream in [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()] {
        rustix::io::fcntl_setfd(stream, rustix::io::FdFlags::CLOEXEC)
            .map_err(Error::system("setting close-on-exec on the standard streams"))?;
    }
    drop_all_privileges()?;
    seccomp_filter()?.install()?;
    let report = |text| rustix::io::write(&stdout, text).map_err(Error::system("reporting readiness"));
    report(READY)?;
    let Err(failed) = nix::unistd::execve::<_, &CStr>(PROGRAM, &[PROGRAM], &[]);
    report(b", but it does not run")?;
    Err(Error::system("executing the pause binary")(failed))
}

/// The path of the pause binary in its otherwise empty root.
const PROGRAM: &CStr = c"/pause";

/// Pivots to an empty root, and leaves the host's mount, IPC, UTS and cgroup namespaces.
fn pivot_to_empty_root() -> Result<()> {
    let namespaces = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWCGROUP;
    nix::sched::unshare(namespaces).map_err(Error::system("unsharing namespaces"))?;
    let failed = |error: rustix::io::Errno| Error::system("pivoting to an empty root")(error);
    // Keep the following mount changes from propagating to the host.
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).map_err(failed)?;
    // Any existing directory can serve as the mount point of the empty root, and `/proc` always exists.
    const ROOT: &str = "/proc";
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    rustix::mount::mount("tmpfs", ROOT, "tmpfs", flags, Some(c"size=16k,mode=0555")).map_err(failed)?;
    rustix::process::chdir(ROOT).map_err(failed)?;
    write_program(Path::new("pause"))?;
    rustix::mount::mount_remount(ROOT, flags | MountFlags::RDONLY, c"").map_err(failed)?;
    // `pivot_root(".", ".")` mounts the old root on top of the new one, so unmounting `.` then detaches the
    // old root.
    rustix::process::pivot_root(".", ".").map_err(failed)?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).map_err(failed)?;
    rustix::process::chdir("/").map_err(failed)
}

fn write_program(path: &Path) -> Result<()> {
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o555);
    let written = File::create(path).and_then(|mut file| {
        file.write_all(&program())?;
        file.set_permissions(mode)
    });
    written.map_err(Error::file("writing", path))
}

/// Ignores SIGCHLD, so that the kernel reaps children automatically. The setting is preserved across exec.
#[expect(unsafe_code, reason = "changing a signal disposition is unsafe")]
fn ignore_children() -> Result<()> {
    // SAFETY: ignoring a signal installs no handler.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }
        .map(|_| ())
        .map_err(Error::system("ignoring SIGCHLD"))
}

/// Returns a seccomp filter that allows only the remaining setup and waiting, so a container gains nothing by
/// taking over this process.
fn seccomp_filter() -> Result<Filter> {
    let allowed = ["pause", "ppoll", "restart_syscall", "execve", "write", "exit_group"];
    Filter::of(&deny_except(vec![rule(&allowed, Action::ScmpActAllow)]))
}

/// Machine code that waits forever.
#[cfg(target_arch = "x86_64")]
const CODE: &[u8] = &[
    0xb8, 0x22, 0, 0, 0, // mov eax, 34 (pause)
    0x0f, 0x05, // syscall
    0xeb, 0xf7, // jmp to the start
];
/// Machine code that waits forever. AArch64 has no `pause`, but `ppoll` without descriptors or a timeout is
/// equivalent.
#[cfg(target_arch = "aarch64")]
const CODE: &[u8] = &[
    0x00, 0x00, 0x80, 0xd2, // mov x0, 0
    0x01, 0x00, 0x80, 0xd2, // mov x1, 0
    0x02, 0x00, 0x80, 0xd2, // mov x2, 0
    0x03, 0x00, 0x80, 0xd2, // mov x3, 0
    0x28, 0x09, 0x80, 0xd2, // mov x8, 73 (ppoll)
    0x01, 0x00, 0x00, 0xd4, // svc 0
    0xfa, 0xff, 0xff, 0x17, // b to the start
];

/// Builds the pause binary: an ELF file with one segment that maps the whole file.
///
/// | offset | bytes | contents |
/// |---|---|---|
/// | 0 | 64 | ELF header |
/// | 64 | 56 | program header |
/// | 120 | | code |
fn program() -> Vec<u8> {
    const AT: u64 = 0x40_0000;
    const FILE_HEADER: u16 = 64;
    const SEGMENT_HEADER: u16 = 56;
    const MACHINE: u16 = if cfg!(target_arch = "aarch64") { 183 } else { 62 };
    let code_at = u64::from(FILE_HEADER + SEGMENT_HEADER);
    let length = code_at + CODE.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01".to_vec();
    file.resize(16, 0);
    let short = |file: &mut Vec<u8>, numbers: &[u16]| {
        numbers.iter().for_each(|number| file.extend_from_slice(&number.to_le_bytes()));
    };
    let word = |file: &mut Vec<u8>, numbers: &[u32]| {
        numbers.iter().for_each(|number| file.extend_from_slice(&number.to_le_bytes()));
    };
    let long = |file: &mut Vec<u8>, numbers: &[u64]| {
        numbers.iter().for_each(|number| file.extend_from_slice(&number.to_le_bytes()));
    };
    // ELF header: `ET_EXEC`, machine, version 1, entry point, program header offset, and no sections.
    short(&mut file, &[2, MACHINE]);
    word(&mut file, &[1]);
    long(&mut file, &[AT + code_at, u64::from(FILE_HEADER), 0]);
    word(&mut file, &[0]);
    short(&mut file, &[FILE_HEADER, SEGMENT_HEADER, 1, 0, 0, 0]);
    // Program header: `PT_LOAD`, readable and executable, maps the file at `AT`, aligned for pages up to 64
    // KiB.
    word(&mut file, &[1, 5]);
    long(&mut file, &[0, AT, AT, length, length, 0x1_0000]);
    file.extend_from_slice(CODE);
    file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_runs_and_waits() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pause");
        write_program(&path).unwrap();
        let mut child = Command::new(&path).spawn().unwrap();
        let stat = format!("/proc/{}/syscall", child.id());
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let number = if cfg!(target_arch = "aarch64") { "73 " } else { "34 " };
        while !std::fs::read_to_string(&stat).unwrap_or_default().starts_with(number) {
            assert!(std::time::Instant::now() < deadline, "it does not wait");
            assert!(child.try_wait().unwrap().is_none(), "it ended");
            std::thread::yield_now();
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
