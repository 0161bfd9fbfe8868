//! Kills a process after a given number of side effects.
//!
//! Uses ptrace, because `LD_PRELOAD` cannot intercept the system calls that rustix makes directly. All
//! threads are traced. Child processes are not, and survive the crash, as shims do.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::thread::JoinHandle;

use nix::libc::{self, c_long};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// The system calls that change files or mounts, or send a request to the kernel or a shim.
#[rustfmt::skip]
const CHANGES: &[&[c_long]] = &[
    &[libc::SYS_mkdirat, libc::SYS_mknodat, libc::SYS_unlinkat, libc::SYS_renameat2],
    &[libc::SYS_linkat, libc::SYS_symlinkat, libc::SYS_fchmod, libc::SYS_fchmodat, libc::SYS_fchownat],
    &[libc::SYS_mount, libc::SYS_move_mount, libc::SYS_umount2, libc::SYS_sendto, libc::SYS_sendmsg],
    #[cfg(target_arch = "x86_64")]
    &[libc::SYS_mkdir, libc::SYS_rmdir, libc::SYS_unlink, libc::SYS_rename, libc::SYS_symlink,
      libc::SYS_chmod, libc::SYS_renameat],
    // `renameat`, for which the libc crate has no constant on this architecture.
    #[cfg(target_arch = "aarch64")]
    &[38],
];

/// A traced process.
pub struct Traced {
    pid: Pid,
    tracer: JoinHandle<bool>,
}

impl Traced {
    /// Starts a process that is killed after `steps` side effects.
    #[expect(unsafe_code, reason = "the child makes one system call between fork and exec")]
    pub fn spawn(mut command: Command, steps: usize) -> Self {
        let (sender, started) = std::sync::mpsc::channel();
        // Only the thread that started the process can trace it.
        let tracer = std::thread::spawn(move || {
            let trace_me = || {
                ptrace(libc::PTRACE_TRACEME, Pid::from_raw(0), 0, 0);
                Ok(())
            };
            let id = unsafe { command.pre_exec(trace_me) }.spawn().map(|child| child.id()).unwrap();
            let pid = Pid::from_raw(id.try_into().unwrap());
            sender.send(pid).unwrap();
            trace(pid, steps)
        });
        Self { pid: started.recv().unwrap(), tracer }
    }

    pub fn has_exited(&self) -> bool {
        self.tracer.is_finished()
    }

    /// Kills the process early. It may have exited already.
    pub fn kill(&self) {
        let _ = kill(self.pid, Signal::SIGKILL);
    }

    /// Waits for the process to exit. Returns whether it used all its steps.
    pub fn wait(self) -> bool {
        self.tracer.join().unwrap()
    }
}

fn trace(process: Pid, mut steps: usize) -> bool {
    let mut changing = std::collections::HashSet::new();
    let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_EXITKILL;
    // The loop ends when no thread is left.
    while let Ok(status) = waitpid(None, Some(WaitPidFlag::__WALL | WaitPidFlag::__WNOTHREAD)) {
        let (thread, mut signal) = (status.pid().unwrap(), 0);
        match status {
            // The first stop of the process, and of each new thread.
            WaitStatus::Stopped(_, Signal::SIGTRAP | Signal::SIGSTOP) => {
                ptrace(libc::PTRACE_SETOPTIONS, thread, 0, options as usize);
            }
            WaitStatus::Stopped(_, other) => signal = other as usize,
            WaitStatus::PtraceSyscall(_) if steps > 0 => {
                // The kernel's `struct ptrace_syscall_info`. The fourth word is the call's number on entry,
                // and its result on exit.
                let mut info = [0; 11];
                ptrace(libc::PTRACE_GET_SYSCALL_INFO, thread, size_of_val(&info), info.as_mut_ptr() as usize);
                let [kind, _, _, value, arguments @ ..]: [c_long; 11] = info;
                if kind.to_ne_bytes()[0] == libc::PTRACE_SYSCALL_INFO_ENTRY {
                    changing.extend(is_change(thread, value, &arguments).then_some(thread));
                } else if changing.remove(&thread) && value >= 0 {
                    steps -= 1;
                    if steps == 0 {
                        kill(process, Signal::SIGKILL).unwrap();
                    }
                }
            }
            _ => {}
        }
        ptrace(libc::PTRACE_SYSCALL, thread, 0, signal);
    }
    steps == 0
}

fn is_change(thread: Pid, call: c_long, arguments: &[c_long]) -> bool {
    match call {
        libc::SYS_openat => arguments[2] & c_long::from(libc::O_CREAT) != 0,
        // Log output and the wake-ups of the async runtime do not count.
        libc::SYS_write => {
            let target = std::fs::read_link(format!("/proc/{thread}/fd/{}", arguments[0]));
            arguments[0] > 2 && target.is_ok_and(|target| target.as_os_str() != "anon_inode:[eventfd]")
        }
        _ => CHANGES.iter().any(|calls| calls.contains(&call)),
    }
}

/// Ignores errors, because the thread may have been killed.
#[expect(unsafe_code, reason = "the only request that writes to memory is given the size of its buffer")]
fn ptrace(request: libc::c_uint, thread: Pid, address: usize, data: usize) {
    unsafe { libc::ptrace(request, thread.as_raw(), address, data) };
}
