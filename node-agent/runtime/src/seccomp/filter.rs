//! Compiled seccomp filters and their installation.

use libcontainer::oci_spec::runtime::LinuxSeccompFilterFlag as Flag;
use nix::libc;
use serde::{Deserialize, Serialize};

use super::compile::compile;
use super::profile::Profile;
use crate::error::{Error, Result};

/// A classic BPF instruction: opcode, jump offsets for true and false, and a constant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instruction(pub u16, pub u8, pub u8, pub u32);

/// A compiled profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    flags: u32,
    program: Vec<Instruction>,
    /// Whether the profile is known to allow the system calls that start a child process.
    #[serde(default)]
    pub allows_spawn: bool,
}

impl Filter {
    /// Compiles a profile.
    pub fn of(profile: &Profile) -> Result<Self> {
        let mut flags = 0;
        // Without this flag, kernels before 5.16 slow the process down with speculation mitigations.
        for flag in profile.flags().as_deref().unwrap_or(&[Flag::SeccompFilterFlagSpecAllow]) {
            flags |= match flag {
                // A no-op, because the process is single-threaded when the filter is installed.
                Flag::SeccompFilterFlagTsync => 0,
                Flag::SeccompFilterFlagLog => 2,
                Flag::SeccompFilterFlagSpecAllow => 4,
                Flag::SeccompFilterFlagWaitKillableRecv => {
                    return Err(Error::Invalid(format!("the seccomp flag {flag} is not supported")));
                }
            };
        }
        Ok(Self { flags, program: compile(profile)?, allows_spawn: false })
    }

    /// Installs the filter on the calling thread. It is inherited across fork and exec. Requires
    /// `CAP_SYS_ADMIN` or `no_new_privs`.
    #[expect(unsafe_code, reason = "no library installs a filter without also setting no_new_privs")]
    pub fn install(&self) -> Result<()> {
        let instruction = |&Instruction(code, jt, jf, k): &Instruction| libc::sock_filter { code, jt, jf, k };
        let mut program: Vec<libc::sock_filter> = self.program.iter().map(instruction).collect();
        let length = libc::c_ushort::try_from(program.len())
            .map_err(|_| Error::Invalid("the seccomp profile is too long".into()))?;
        let program = libc::sock_fprog { len: length, filter: program.as_mut_ptr() };
        // SAFETY: the kernel copies the program, which lives until after the call, and keeps no pointer to
        // it.
        let outcome = unsafe {
            libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, self.flags, &raw const program)
        };
        nix::errno::Errno::result(outcome).map(|_| ()).map_err(Error::system("installing the seccomp filter"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::default_profile;
    use super::*;

    #[test]
    fn the_kernel_takes_the_default_profile_and_enforces_it() {
        let filter = Filter::of(&default_profile(&[].into())).unwrap();
        let filter: Filter = serde_json::from_str(&serde_json::to_string(&filter).unwrap()).unwrap();
        // The filter applies only to this thread, which exits with the test.
        let limited = std::thread::spawn(move || {
            rustix::thread::set_no_new_privs(true).unwrap();
            filter.install().unwrap();
            let refused = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUSER);
            (refused, std::fs::read_to_string("/proc/thread-self/status").unwrap())
        });
        let (refused, status) = limited.join().unwrap();
        assert_eq!(refused, Err(nix::errno::Errno::EPERM));
        assert!(status.contains("Seccomp:\t2"), "{status}");
    }

    #[test]
    fn speculation_is_allowed_unless_a_profile_lists_its_flags() {
        let mut profile = Profile::default();
        assert_eq!(Filter::of(&profile).unwrap().flags, 4);
        assert_eq!(Filter::of(profile.set_flags(Some(Vec::new()))).unwrap().flags, 0);
    }
}
