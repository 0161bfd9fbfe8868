//! System call numbers by architecture.

use std::collections::HashMap;
use std::sync::LazyLock;

use libcontainer::oci_spec::runtime::Arch;

/// A system call ABI. The variants are in the column order of `data/syscalls.txt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// 64-bit x86.
    X86_64,
    /// 32-bit x86.
    X86,
    /// 64-bit ARM.
    Aarch64,
    /// 32-bit ARM.
    Arm,
}

/// This machine's native architecture, followed by its 32-bit compatibility architecture.
pub const HOST_ARCHITECTURES: [Architecture; 2] = if cfg!(target_arch = "aarch64") {
    [Architecture::Aarch64, Architecture::Arm]
} else {
    [Architecture::X86_64, Architecture::X86]
};

impl Architecture {
    /// Returns the kernel's `AUDIT_ARCH_*` value.
    pub fn audit(self) -> u32 {
        match self {
            Self::X86_64 => 0xc000_003e,
            Self::X86 => 0x4000_0003,
            Self::Aarch64 => 0xc000_00b7,
            Self::Arm => 0x4000_0028,
        }
    }

    /// Returns the name used in seccomp profiles.
    pub fn name(self) -> Arch {
        match self {
            Self::X86_64 => Arch::ScmpArchX86_64,
            Self::X86 => Arch::ScmpArchX86,
            Self::Aarch64 => Arch::ScmpArchAarch64,
            Self::Arm => Arch::ScmpArchArm,
        }
    }
}

type Table = HashMap<&'static str, [Option<u32>; 4]>;

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let lines = include_str!("data/syscalls.txt").lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| {
            let mut words = line.split(' ');
            let name = words.next()?;
            Some((name, std::array::from_fn(|_| words.next().and_then(|word| word.parse().ok()))))
        })
        .collect()
});

/// Returns a system call's number, or `None` if it does not exist on the architecture.
pub fn number(architecture: Architecture, name: &str) -> Option<u32> {
    TABLE.get(name)?[architecture as usize]
}
