//! The eBPF device controller of cgroup v2.
//!
//! Which devices a control group may use, where there is one tree of groups (version 2): a small program in the kernel decides.
//!
//! ```text
//! a process opens or makes a device ──▶ program of its group: is it one of the allowed ones? ──▶ yes or no
//! ```
//!
//! Without it a container could make the node of the host's disk, as it may make nodes by default, and read it. On version 1 the container library
//! writes the same rules to the controller `devices`.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use nix::libc;
use serde_json::Value;

use crate::error::{Error, Result};

/// A kind of device that may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Allowed {
    /// Block or character device.
    kind: u32,
    /// None is every one.
    major: Option<u32>,
    /// None is every one.
    minor: Option<u32>,
    /// What may be done with it: bits of [`ACCESS`].
    access: u32,
}

/// `BPF_DEVCG_DEV_*`: letters of the specification, and what the kernel says.
const KINDS: [(&str, u32); 2] = [("b", 1), ("c", 2)];
/// `BPF_DEVCG_ACC_*`: to make a node, to read, to write.
const ACCESS: [(char, u32); 3] = [('m', 1), ('r', 2), ('w', 4)];
const ALL: u32 = 7;

/// Devices that every container has, as on other runtimes: numbers of character devices. Nodes may be made of any: they are of no use by themselves.
const ALWAYS: [(u32, Option<u32>); 8] = [
    (1, Some(3)), // null
    (1, Some(5)), // zero
    (1, Some(7)), // full
    (1, Some(8)), // random
    (1, Some(9)), // urandom
    (5, Some(0)), // tty
    (5, Some(2)), // ptmx
    (136, None),  // terminals
];

/// Holds a group to the device rules of a specification: the first forbids everything, and the others allow something. One that allows everything
/// needs no program.
pub fn limit(group: &Path, rules: &Value) -> Result<()> {
    let rules: Vec<&Value> = rules.as_array().into_iter().flatten().collect();
    if rules.iter().any(|rule| rule["allow"] == true && rule["type"].is_null()) {
        return Ok(());
    }
    let limited = load(&program(&allowed(&rules))).and_then(|program| attach(&program, &File::open(group)?));
    match limited {
        // Where we are in somebody's user namespace ourselves the kernel lets nobody make devices, or use those that somebody made.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && !has_all_users() => Ok(()),
        limited => limited.map_err(Error::file("limiting devices of", group)),
    }
}

/// Whether this process knows the same users as the kernel.
fn has_all_users() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

fn allowed(rules: &[&Value]) -> Vec<Allowed> {
    let mut all: Vec<Allowed> =
        KINDS.iter().map(|(_, kind)| Allowed { kind: *kind, major: None, minor: None, access: 1 }).collect();
    let character = KINDS[1].1;
    all.extend(ALWAYS.map(|(major, minor)| Allowed {
        kind: character,
        major: Some(major),
        minor,
        access: ALL,
    }));
    all.extend(rules.iter().filter(|rule| rule["allow"] == true).filter_map(|rule| {
        let number = |field: &str| rule[field].as_u64().and_then(|number| u32::try_from(number).ok());
        let letters = rule["access"].as_str().unwrap_or_default();
        let access = ACCESS.iter().filter(|(letter, _)| letters.contains(*letter)).map(|(_, bit)| bit).sum();
        let (_, kind) = KINDS.iter().find(|(letter, _)| rule["type"] == *letter)?;
        Some(Allowed { kind: *kind, major: number("major"), minor: number("minor"), access })
    }));
    all
}

/// One instruction of the kernel's machine: `struct bpf_insn`. The second byte has the target register below and the source register above.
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

/// Registers: the answer, what the kernel hands over (later a scratch register), and the four things it says.
const ANSWER: u8 = 0;
const REQUEST: u8 = 1;
const KIND: u8 = 2;
const WANTED: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

fn program(allowed: &[Allowed]) -> Vec<Instruction> {
    let one = |code, to: u8, from: u8, offset, constant| Instruction {
        code,
        registers: from << 4 | to,
        offset,
        constant,
    };
    let answer = |yes| [one(SET, ANSWER, 0, 0, yes), one(EXIT, 0, 0, 0, 0)];
    // The request has three words: the access above the kind, then the two numbers.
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
        // What does not hold leads to the next rule: past the other tests and the answer.
        let end = tests.len() + answer(1).len();
        for (at, test) in tests.iter_mut().enumerate().filter(|(_, test)| test.code == IF_DIFFERENT) {
            test.offset = i16::try_from(end - at - 1).expect("a rule has less than ten instructions");
        }
        all.extend(tests);
        all.extend(answer(1));
    }
    all.extend(answer(0));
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
    let wish = Load {
        kind: DEVICES_OF_GROUP,
        instructions: u32::try_from(program.len()).map_err(io::Error::other)?,
        program: program.as_ptr().addr() as u64,
        license: c"GPL".as_ptr().addr() as u64,
        log: [0; 2],
        log_buffer: 0,
    };
    let descriptor = call(PROGRAM_LOAD, &wish)?;
    let descriptor = i32::try_from(descriptor).map_err(io::Error::other)?;
    #[expect(unsafe_code, reason = "the kernel just made the descriptor for us")]
    // SAFETY: nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

fn attach(program: &OwnedFd, group: &File) -> io::Result<()> {
    const PROGRAM_ATTACH: libc::c_int = 8;
    const DEVICES: u32 = 6;
    /// Groups above may have programs of their own; then all must agree.
    const ONE_OF_SEVERAL: u32 = 2;
    let wish = Attach {
        group: group.as_raw_fd().cast_unsigned(),
        program: program.as_raw_fd().cast_unsigned(),
        kind: DEVICES,
        flags: ONE_OF_SEVERAL,
    };
    call(PROGRAM_ATTACH, &wish).map(|_| ())
}

#[expect(unsafe_code, reason = "no library of ours has this call")]
fn call<T>(command: libc::c_int, wish: &T) -> io::Result<libc::c_long> {
    // SAFETY: the kernel reads the wish, as many bytes as are said, and the program it points to; both outlive the call.
    let outcome = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(wish), size_of::<T>()) };
    Ok(nix::errno::Errno::result(outcome)?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use serde_json::json;

    use super::*;

    /// A group of the tree of version 2, wherever that is.
    fn group() -> Option<std::path::PathBuf> {
        let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let line = table.lines().find(|line| line.contains(" - cgroup2 "))?;
        let group =
            Path::new(line.split(' ').nth(4)?).join(format!("kontiki-devices-{}", std::process::id()));
        std::fs::create_dir(&group).ok()?;
        Some(group)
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
            limit(&group, &rules).unwrap();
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
