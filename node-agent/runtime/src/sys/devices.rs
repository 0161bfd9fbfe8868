//! The eBPF device controller of cgroup v2.
//!
//! Builds the eBPF program that controls device access, and attaches it to a container's cgroup.
//!
//! ```text
//! a process opens or creates a device ──▶ the cgroup's program checks the allowlist ──▶ allow or deny
//! ```
//!
//! Containers have `CAP_MKNOD` by default, so without the eBPF program they could create a device node for
//! the host's disk and read it. On cgroup v1, libcontainer writes the same rules to the `devices` controller.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use libcontainer::oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};
use nix::libc;

use crate::error::{Error, Result};

/// A device allowlist entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AllowedDevice {
    /// Block or character device.
    kind: u32,
    /// The major number, or `None` for any.
    major: Option<u32>,
    /// The minor number, or `None` for any.
    minor: Option<u32>,
    /// The allowed operations, as [`ACCESS`] bits.
    access: u32,
}

/// The OCI device types and their `BPF_DEVCG_DEV_*` values.
const KINDS: [(LinuxDeviceType, u32); 2] = [(LinuxDeviceType::B, 1), (LinuxDeviceType::C, 2)];
/// The `BPF_DEVCG_ACC_*` bits for mknod, read and write.
const ACCESS: [(char, u32); 3] = [('m', 1), ('r', 2), ('w', 4)];
const ALL: u32 = 7;

/// The character devices that every container may use, as in other runtimes. `mknod` is allowed for all
/// devices, because creating a device file grants no access to the device.
const ALWAYS: [(u32, Option<u32>); 9] = [
    (1, Some(3)),    // null
    (1, Some(5)),    // zero
    (1, Some(7)),    // full
    (1, Some(8)),    // random
    (1, Some(9)),    // urandom
    (5, Some(0)),    // tty
    (5, Some(2)),    // ptmx
    (10, Some(200)), // net/tun
    (136, None),     // terminals
];

/// Applies OCI device rules to a cgroup: a deny-all rule followed by allow rules. No program is attached if a
/// rule allows everything.
pub fn limit(group: &Path, rules: &[LinuxDeviceCgroup]) -> Result<()> {
    if rules.iter().any(|rule| rule.allow() && rule.typ().is_none()) {
        return Ok(());
    }
    let limited = load(&program(&allowed(rules))).and_then(|program| attach(&program, &File::open(group)?));
    match limited {
        // Ignore a permission error inside a user namespace. There, the kernel already prevents creating
        // usable device nodes.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !is_initial_user_namespace() => {
            Ok(())
        }
        limited => limited.map_err(Error::file("applying device rules to", group)),
    }
}

/// Whether this process is in the initial user namespace.
fn is_initial_user_namespace() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

fn allowed(rules: &[LinuxDeviceCgroup]) -> Vec<AllowedDevice> {
    let mut all: Vec<AllowedDevice> = KINDS
        .iter()
        .map(|(_, kind)| AllowedDevice { kind: *kind, major: None, minor: None, access: 1 })
        .collect();
    let character = KINDS[1].1;
    all.extend(ALWAYS.map(|(major, minor)| AllowedDevice {
        kind: character,
        major: Some(major),
        minor,
        access: ALL,
    }));
    all.extend(rules.iter().filter(|rule| rule.allow()).filter_map(|rule| {
        let number = |number: Option<i64>| number.and_then(|number| u32::try_from(number).ok());
        let letters = rule.access().as_deref().unwrap_or_default();
        let access = ACCESS.iter().filter(|(letter, _)| letters.contains(*letter)).map(|(_, bit)| bit).sum();
        let (_, kind) = KINDS.iter().find(|(kind, _)| rule.typ() == Some(*kind))?;
        Some(AllowedDevice { kind: *kind, major: number(rule.major()), minor: number(rule.minor()), access })
    }));
    // One entry must allow the whole request, so the entries for a device share their operations.
    let combined = |device: &AllowedDevice| {
        let same = all.iter().filter(|other| AllowedDevice { access: device.access, ..**other } == *device);
        AllowedDevice { access: same.fold(0, |access, other| access | other.access), ..*device }
    };
    all.iter().map(combined).collect()
}

/// An eBPF instruction (`struct bpf_insn`). `registers` holds the destination in the low nibble and the
/// source in the high nibble.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    constant: i32,
}

const LOAD: u8 = 0x61;
const COPY: u8 = 0xbf;
const SET: u8 = 0xb7;
const AND: u8 = 0x57;
const SHIFT_RIGHT: u8 = 0x77;
const IF_DIFFERENT: u8 = 0x55;
const EXIT: u8 = 0x95;

/// The eBPF registers that hold the return value, the context pointer (later reused as scratch space), and
/// the requested device type, access, major number and minor number.
const RESULT: u8 = 0;
const REQUEST: u8 = 1;
const KIND: u8 = 2;
const WANTED: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

fn program(allowed: &[AllowedDevice]) -> Vec<Instruction> {
    let one = |code, to: u8, from: u8, offset, constant| Instruction {
        code,
        registers: from << 4 | to,
        offset,
        constant,
    };
    let exit_with = |yes| [one(SET, RESULT, 0, 0, yes), one(EXIT, 0, 0, 0, 0)];
    // The eBPF program's input has three 32-bit words: `access << 16 | type`, the major number and the minor
    // number.
    let mut all = vec![
        one(LOAD, KIND, REQUEST, 0, 0),
        one(LOAD, MAJOR, REQUEST, 4, 0),
        one(LOAD, MINOR, REQUEST, 8, 0),
        one(COPY, WANTED, KIND, 0, 0),
        one(SHIFT_RIGHT, WANTED, 0, 0, 16),
        one(AND, KIND, 0, 0, 0xffff),
    ];
    for rule in allowed {
        let beyond = ALL & !rule.access;
        let mut tests = vec![
            one(COPY, REQUEST, WANTED, 0, 0),
            one(AND, REQUEST, 0, 0, beyond.cast_signed()),
            one(IF_DIFFERENT, REQUEST, 0, 0, 0),
            one(IF_DIFFERENT, KIND, 0, 0, rule.kind.cast_signed()),
        ];
        for (register, number) in [(MAJOR, rule.major), (MINOR, rule.minor)] {
            tests.extend(number.map(|number| one(IF_DIFFERENT, register, 0, 0, number.cast_signed())));
        }
        // A failed comparison jumps to the next device rule, skipping this rule's remaining comparisons and
        // its return instruction.
        let end = tests.len() + exit_with(1).len();
        for (at, test) in tests.iter_mut().enumerate().filter(|(_, test)| test.code == IF_DIFFERENT) {
            test.offset = i16::try_from(end - at - 1).expect("a rule has fewer than ten instructions");
        }
        all.extend(tests);
        all.extend(exit_with(1));
    }
    all.extend(exit_with(0));
    all
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
struct Load {
    kind: u32,
    instructions: u32,
    program: u64,
    license: u64,
    log: [u32; 2],
    log_buffer: u64,
}

/// The start of `union bpf_attr` for `BPF_PROG_ATTACH`.
#[repr(C)]
struct Attach {
    group: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

fn load(program: &[Instruction]) -> io::Result<OwnedFd> {
    const PROGRAM_LOAD: libc::c_int = 5;
    const DEVICES_OF_GROUP: u32 = 15;
    let attributes = Load {
        kind: DEVICES_OF_GROUP,
        instructions: u32::try_from(program.len()).map_err(io::Error::other)?,
        program: program.as_ptr().addr() as u64,
        license: c"GPL".as_ptr().addr() as u64,
        log: [0; 2],
        log_buffer: 0,
    };
    let descriptor = call(PROGRAM_LOAD, &attributes)?;
    let descriptor = i32::try_from(descriptor).map_err(io::Error::other)?;
    #[expect(unsafe_code, reason = "takes ownership of a descriptor that the kernel just returned")]
    // SAFETY: the descriptor is new and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

fn attach(program: &OwnedFd, group: &File) -> io::Result<()> {
    const PROGRAM_ATTACH: libc::c_int = 8;
    const DEVICES: u32 = 6;
    /// `BPF_F_ALLOW_MULTI`: ancestor cgroups may have their own programs, and all must allow the access.
    const ALLOW_MULTI: u32 = 2;
    let attributes = Attach {
        group: group.as_raw_fd().cast_unsigned(),
        program: program.as_raw_fd().cast_unsigned(),
        kind: DEVICES,
        flags: ALLOW_MULTI,
    };
    call(PROGRAM_ATTACH, &attributes).map(|_| ())
}

#[expect(unsafe_code, reason = "no dependency wraps this call")]
fn call<T>(command: libc::c_int, attributes: &T) -> io::Result<libc::c_long> {
    // SAFETY: the size matches the attribute struct, and both it and the program that it points to outlive
    // the call.
    let outcome =
        unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>()) };
    Ok(nix::errno::Errno::result(outcome)?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use serde_json::{Value, json};

    use super::*;

    /// Creates a test cgroup in the v2 hierarchy, if one is mounted.
    fn group() -> Option<std::path::PathBuf> {
        let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let line = table.lines().find(|line| line.contains(" - cgroup2 "))?;
        let group =
            Path::new(line.split(' ').nth(4)?).join(format!("kontiki-devices-{}", std::process::id()));
        std::fs::create_dir(&group).ok()?;
        Some(group)
    }

    #[test]
    fn every_container_can_use_the_tun_device() {
        let tun = AllowedDevice { kind: KINDS[1].1, major: Some(10), minor: Some(200), access: ALL };
        assert!(allowed(&[]).contains(&tun));
    }

    #[test]
    fn rules_for_the_same_device_add_up() {
        let rule =
            |access: &str| json!({"allow": true, "type": "c", "major": 1, "minor": 11, "access": access});
        let rules: Vec<_> = serde_json::from_value(json!([rule("r"), rule("w")])).unwrap();
        let both = AllowedDevice { kind: KINDS[1].1, major: Some(1), minor: Some(11), access: 6 };
        assert!(allowed(&rules).contains(&both));
    }

    #[test]
    fn a_group_uses_no_device_that_it_is_not_given() {
        if !rustix::process::geteuid().is_root() {
            return test_support::skip("root");
        }
        let Some(group) = group() else {
            test_support::skip("cgroup v2");
            return;
        };
        let kernel_log = json!({"allow": true, "type": "c", "major": 1, "minor": 11, "access": "r"});
        let nothing = json!({"allow": false, "access": "rwm"});
        let run = |rules: Value, script: &str| {
            limit(&group, &serde_json::from_value::<Vec<_>>(rules).unwrap()).unwrap();
            let script = format!("echo $$ > {}/cgroup.procs && {script}", group.display());
            Command::new("sh")
                .args(["-c", &script])
                .stderr(std::process::Stdio::null())
                .status()
                .unwrap()
                .success()
        };
        let outcomes = [
            run(json!([{"allow": true, "access": "rwm"}]), ": < /dev/kmsg"),
            run(json!([nothing, kernel_log]), ": < /dev/kmsg"),
            run(json!([nothing, kernel_log]), ": > /dev/kmsg"),
            run(json!([nothing]), ": < /dev/kmsg"),
            run(json!([nothing]), "head -c 1 /dev/urandom > /dev/null"),
        ];
        std::fs::remove_dir(&group).unwrap();
        assert_eq!(outcomes, [true, true, false, false, true]);
    }
}
