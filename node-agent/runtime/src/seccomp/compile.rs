//! Compiles a seccomp profile to a classic BPF program.
//!
//! ```text
//! architecture? ─┬─ ours ──────▶ number < 128? ─┬─▶ number < 64? ... ─▶ allow
//!                ├─ 32 bits ───▶ ...            └─▶ number < 200? ... ─▶ argument 0 = 2? ─┬─▶ allow
//!                └─ other ─────▶ kill process                                             └─▶ fail
//! ```
//!
//! Filtering a system call takes about ten comparisons regardless of profile size: adjacent system call
//! numbers with the same verdict form a range, and ranges are found by binary search.

use std::collections::BTreeMap;

use libcontainer::oci_spec::runtime::LinuxSeccompArgBuilder;

use super::filter::Instruction;
use super::profile::{Action, Condition, Operator, Profile, Rule};
use super::syscalls::{Architecture, HOST_ARCHITECTURES, number};
use crate::error::{Error, Result};

/// The kernel's maximum BPF program length, in instructions.
const INSTRUCTIONS_MAX: usize = 4096;
/// Maximum number of system call arguments.
const ARGUMENTS: usize = 6;

/// Offsets in `struct seccomp_data` of the system call number, the architecture, and the arguments (8 bytes
/// each).
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;
const ARGUMENTS_AT: u32 = 16;

const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const IF_EQUAL: u16 = 0x15;
const IF_GREATER: u16 = 0x25;
const IF_GREATER_OR_EQUAL: u16 = 0x35;
const RETURN: u16 = 0x06;

/// `EPERM`, the default errno for denied system calls.
const NOT_PERMITTED: u32 = 1;
/// `ENOSYS`, which makes programs fall back to an older system call.
const NO_SUCH_CALL: u32 = 38;

/// A placeholder jump offset for a failed condition, patched once the rule's length is known.
const FAIL: u8 = u8::MAX;

/// Arguments that the kernel truncates to 32 bits. A 64-bit comparison could be bypassed by setting the upper
/// bits.
const HALVES: [(&str, &[usize]); 20] = [
    ("arch_prctl", &[0]),
    ("bpf", &[0]),
    ("fcntl", &[1]),
    ("getsockopt", &[1, 2]),
    ("ioctl", &[1]),
    ("keyctl", &[0]),
    ("kill", &[1]),
    ("madvise", &[2]),
    ("msgctl", &[1]),
    ("open", &[1, 2]),
    ("openat", &[2, 3]),
    ("personality", &[0]),
    ("prctl", &[0]),
    ("quotactl", &[0]),
    ("seccomp", &[0, 1]),
    ("semctl", &[2]),
    ("setns", &[1]),
    ("setsockopt", &[1, 2]),
    ("shmctl", &[1]),
    ("socket", &[0, 1, 2]),
];

/// The system calls through which 32-bit x86 also reaches others. The first argument selects a call by its
/// position in the list, counted from 1.
const MULTIPLEXERS: [(&str, &str); 2] = [
    (
        "socketcall",
        "socket bind connect listen accept getsockname getpeername socketpair send recv sendto recvfrom \
         shutdown setsockopt getsockopt sendmsg recvmsg accept4 recvmmsg sendmmsg",
    ),
    (
        "ipc",
        "semop semget semctl semtimedop - - - - - - msgsnd msgrcv msgget msgctl - - - - - - \
         shmat shmdt shmget shmctl",
    ),
];

/// The first system call number of the x32 ABI. These numbers alias the regular calls and would bypass rules
/// for them. Few kernels support x32, so denying it is safe.
const X32: u32 = 0x4000_0000;

/// The rules and the fallback action for one system call number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Verdict {
    rules: Vec<(Vec<Test>, u32)>,
    otherwise: u32,
}

/// A condition, and whether to compare only the argument's lower 32 bits.
type Test = (Condition, bool);

/// Compiles a profile to BPF instructions.
pub fn compile(profile: &Profile) -> Result<Vec<Instruction>> {
    let actions = profile.syscalls().iter().flatten().map(Rule::action);
    if actions.chain([profile.default_action()]).any(|action| action == Action::ScmpActNotify) {
        return Err(Error::Invalid("the seccomp action SCMP_ACT_NOTIFY is not supported".into()));
    }
    let named = |name| profile.architectures().iter().flatten().any(|known| *known == name);
    let [own, other] = HOST_ARCHITECTURES;
    let mut program = vec![Instruction(LOAD, 0, 0, ARCHITECTURE_AT)];
    for architecture in [Some(own), Some(other).filter(|other| named(other.name()))].into_iter().flatten() {
        let block = block(profile, architecture)?;
        program.push(Instruction(IF_EQUAL, 1, 0, architecture.audit()));
        program.push(jump(block.len()));
        program.extend(block);
    }
    program.push(Instruction(RETURN, 0, 0, result(Action::ScmpActKillProcess, None)));
    if program.len() > INSTRUCTIONS_MAX {
        let length = program.len();
        return Err(Error::Invalid(format!("the seccomp profile is too long: {length} instructions")));
    }
    Ok(program)
}

/// Encodes an action as a `SECCOMP_RET_*` value.
fn result(action: Action, errno: Option<u32>) -> u32 {
    action.as_u32(Some(errno.unwrap_or(NOT_PERMITTED) & 0xffff))
}

fn block(profile: &Profile, architecture: Architecture) -> Result<Vec<Instruction>> {
    let mut program = vec![Instruction(LOAD, 0, 0, NUMBER_AT)];
    program.extend(search(&ranges(profile, architecture)?));
    Ok(program)
}

/// Groups system call numbers into ranges with the same verdict, keyed by each range's first number.
fn ranges(profile: &Profile, architecture: Architecture) -> Result<Vec<(u32, Verdict)>> {
    let plain = |otherwise| Verdict { rules: Vec::new(), otherwise };
    let default = result(profile.default_action(), profile.default_errno_ret());
    let unknown = match profile.default_action() {
        Action::ScmpActAllow | Action::ScmpActLog | Action::ScmpActTrace => default,
        _ => result(Action::ScmpActErrno, Some(NO_SUCH_CALL)),
    };
    let newer = first_newer_number(profile, architecture);
    let gap = |number: u32| plain(if number >= newer { unknown } else { default });
    let mut starts = BTreeMap::from([(0, plain(default)), (newer, plain(unknown))]);
    if architecture == Architecture::X86_64 {
        starts.insert(X32, plain(result(Action::ScmpActErrno, Some(NO_SUCH_CALL))));
    }
    for (number, verdict) in verdicts(profile, architecture, default)? {
        starts.insert(number, verdict);
        starts.entry(number + 1).or_insert_with(|| gap(number + 1));
    }
    let mut ranges: Vec<(u32, Verdict)> = Vec::new();
    for (start, verdict) in starts {
        if ranges.last().is_none_or(|(_, last)| *last != verdict) {
            ranges.push((start, verdict));
        }
    }
    Ok(ranges)
}

/// Returns the first number above all system calls that a profile names. Its author cannot have known those
/// calls, so they must appear unimplemented: glibc falls back from `clone3` to `clone` only after `ENOSYS`.
fn first_newer_number(profile: &Profile, architecture: Architecture) -> u32 {
    const PRIVATE_TO_ARM: u32 = 0x0f_0000;
    let names = profile.syscalls().iter().flatten().flat_map(Rule::names);
    let numbers = names.filter_map(|name| number(architecture, name));
    numbers.filter(|number| *number < PRIVATE_TO_ARM).max().map_or(X32, |last| last + 1)
}

/// A system call's conditional rules, and its unconditional action, if any.
type Found = (Vec<(Vec<Test>, u32)>, Option<u32>);

/// Returns the verdict for each system call in the profile. Conditional rules apply in order, and an
/// unconditional rule is the fallback.
fn verdicts(profile: &Profile, architecture: Architecture, default: u32) -> Result<BTreeMap<u32, Verdict>> {
    // A 64-bit process can make 32-bit calls. The filter then sees upper bits that the call ignores.
    let is_32_bit = matches!(architecture, Architecture::X86 | Architecture::Arm);
    let mut found: BTreeMap<u32, Found> = BTreeMap::new();
    for rule in profile.syscalls().iter().flatten() {
        let action = result(rule.action(), rule.errno_ret());
        let conditions = rule.args().as_deref().unwrap_or(&[]);
        if let Some(wrong) = conditions.iter().find(|condition| condition.index() >= ARGUMENTS) {
            return Err(Error::Invalid(format!("invalid system call argument index {}", wrong.index())));
        }
        // As in runc, a rule that repeats the default does not override another rule for the same call.
        if action == default {
            continue;
        }
        // Ignore unknown names, which belong to other architectures or newer kernels.
        for (name, number) in rule.names().iter().filter_map(|name| Some((name, number(architecture, name)?)))
        {
            let (rules, otherwise) = found.entry(number).or_default();
            let halves = HALVES.iter().find(|(call, _)| call == name).map_or(&[][..], |(_, halves)| halves);
            let tests = conditions.iter().map(|c| (*c, is_32_bit || halves.contains(&c.index())));
            let tests: Vec<Test> = tests.collect();
            if tests.is_empty() {
                otherwise.get_or_insert(action);
            } else if has_alternatives(conditions) {
                rules.extend(tests.into_iter().map(|test| (vec![test], action)));
            } else {
                rules.push((tests, action));
            }
        }
    }
    for (multiplexer, calls) in MULTIPLEXERS {
        let Some(number) = number(architecture, multiplexer) else { continue };
        // An unconditional rule for the multiplexer itself decides.
        if let (rules, None) = found.entry(number).or_default() {
            rules.extend(multiplexed_rules(profile, calls, default));
        }
    }
    let verdict =
        |(rules, otherwise): (_, Option<u32>)| Verdict { rules, otherwise: otherwise.unwrap_or(default) };
    Ok(found.into_iter().map(|(number, parts)| (number, verdict(parts))).collect())
}

/// Returns a multiplexer's rules for `calls`. A filter cannot read the arguments of a multiplexed call, so
/// a rule with conditions always applies if it denies the call, and never if it allows it.
fn multiplexed_rules(profile: &Profile, calls: &str, default: u32) -> Vec<(Vec<Test>, u32)> {
    let mut all = Vec::new();
    for (selector, call) in (1_u64..).zip(calls.split(' ')) {
        let rules =
            profile.syscalls().iter().flatten().filter(|rule| rule.names().iter().any(|name| name == call));
        let rules = rules.filter(|rule| {
            let allows = matches!(rule.action(), Action::ScmpActAllow | Action::ScmpActLog);
            !allows || rule.args().as_deref().unwrap_or_default().is_empty()
        });
        let actions = rules.map(|rule| result(rule.action(), rule.errno_ret()));
        // The kernel orders actions as signed numbers, the strictest first.
        let strictest = actions.filter(|action| *action != default).min_by_key(|action| action.cast_signed());
        let Some(action) = strictest else { continue };
        // `ipc` ignores the upper 16 bits of its selector.
        let condition = LinuxSeccompArgBuilder::default().index(0_usize).op(Operator::ScmpCmpMaskedEq);
        let condition = condition.value(0xffff_u64).value_two(selector).build().expect("every field is set");
        all.push((vec![(condition, true)], action));
    }
    all
}

fn has_alternatives(conditions: &[Condition]) -> bool {
    conditions
        .iter()
        .enumerate()
        .any(|(at, one)| conditions[..at].iter().any(|two| one.index() == two.index()))
}

fn jump(distance: usize) -> Instruction {
    Instruction(JUMP, 0, 0, u32::try_from(distance).unwrap_or(u32::MAX))
}

/// Emits BPF instructions that binary-search the ranges of system call numbers.
fn search(ranges: &[(u32, Verdict)]) -> Vec<Instruction> {
    match ranges {
        [] => Vec::new(),
        [(_, verdict)] => emit_verdict(verdict),
        _ => {
            let (lower, upper) = ranges.split_at(ranges.len() / 2);
            let lower = search(lower);
            // Conditional jumps are limited to 255 instructions, so use an unconditional jump for the long
            // branch.
            let mut program = vec![Instruction(IF_GREATER_OR_EQUAL, 0, 1, upper[0].0), jump(lower.len())];
            program.extend(lower);
            program.extend(search(upper));
            program
        }
    }
}

fn emit_verdict(verdict: &Verdict) -> Vec<Instruction> {
    let mut program = Vec::new();
    for (tests, action) in &verdict.rules {
        let mut rule: Vec<Instruction> = tests.iter().flat_map(test).collect();
        rule.push(Instruction(RETURN, 0, 0, *action));
        let end = rule.len();
        for (at, instruction) in rule.iter_mut().enumerate() {
            let distance = u8::try_from(end - at - 1).unwrap_or(FAIL);
            for target in [&mut instruction.1, &mut instruction.2].into_iter().filter(|t| **t == FAIL) {
                *target = distance;
            }
        }
        program.extend(rule);
    }
    program.push(Instruction(RETURN, 0, 0, verdict.otherwise));
    program
}

/// Emits a comparison that falls through if the condition holds. BPF registers have 32 bits, so an argument
/// is compared in halves, upper half first.
fn test((condition, lower_only): &Test) -> Vec<Instruction> {
    let (value, value_two, op) = (condition.value(), condition.value_two().unwrap_or(0), condition.op());
    let place = ARGUMENTS_AT + 8 * condition.index() as u32;
    let halves = |value: u64| ((value >> 32) as u32, value as u32);
    let (upper, lower) = halves(value);
    let (load_upper, load_lower) = (Instruction(LOAD, 0, 0, place + 4), Instruction(LOAD, 0, 0, place));
    let last = match op {
        Operator::ScmpCmpEq => Instruction(IF_EQUAL, 0, FAIL, lower),
        Operator::ScmpCmpNe => Instruction(IF_EQUAL, FAIL, 0, lower),
        Operator::ScmpCmpGt => Instruction(IF_GREATER, 0, FAIL, lower),
        Operator::ScmpCmpLe => Instruction(IF_GREATER, FAIL, 0, lower),
        Operator::ScmpCmpGe => Instruction(IF_GREATER_OR_EQUAL, 0, FAIL, lower),
        Operator::ScmpCmpLt => Instruction(IF_GREATER_OR_EQUAL, FAIL, 0, lower),
        Operator::ScmpCmpMaskedEq => {
            // As in libseccomp, the mask applies to both sides.
            let (wanted_upper, wanted_lower) = halves(value_two & value);
            let of = |load, mask, wanted| {
                [load, Instruction(AND, 0, 0, mask), Instruction(IF_EQUAL, 0, FAIL, wanted)]
            };
            let first = (!lower_only).then(|| of(load_upper, upper, wanted_upper));
            return first.into_iter().flatten().chain(of(load_lower, lower, wanted_lower)).collect();
        }
    };
    let mut program = Vec::new();
    if !lower_only {
        program.push(load_upper);
        // If the upper 32 bits of the argument and the operand differ, they decide the result, and the two
        // instructions that compare the lower 32 bits are skipped.
        match op {
            Operator::ScmpCmpEq => program.push(Instruction(IF_EQUAL, 0, FAIL, upper)),
            Operator::ScmpCmpNe => program.push(Instruction(IF_EQUAL, 0, 2, upper)),
            Operator::ScmpCmpGt | Operator::ScmpCmpGe => {
                program.extend([Instruction(IF_GREATER, 3, 0, upper), Instruction(IF_EQUAL, 0, FAIL, upper)])
            }
            Operator::ScmpCmpLt | Operator::ScmpCmpLe => {
                program.extend([Instruction(IF_GREATER, FAIL, 0, upper), Instruction(IF_EQUAL, 0, 2, upper)])
            }
            Operator::ScmpCmpMaskedEq => {}
        }
    }
    program.extend([load_lower, last]);
    program
}

#[cfg(test)]
mod tests {
    use libcontainer::oci_spec::runtime::Capability;

    use super::super::{default_profile, profile, protect_quotas};
    use super::*;

    /// A minimal BPF interpreter.
    fn run(program: &[Instruction], architecture: u32, number: u32, arguments: [u64; 6]) -> u32 {
        let (mut at, mut accumulator) = (0, 0);
        loop {
            let Instruction(code, yes, no, k) = program[at];
            at += 1;
            let mut branch = |holds: bool| at += usize::from(if holds { yes } else { no });
            match code {
                LOAD => {
                    accumulator = match k {
                        NUMBER_AT => number,
                        ARCHITECTURE_AT => architecture,
                        place => {
                            let argument = arguments[(place - ARGUMENTS_AT) as usize / 8];
                            if place % 8 == 0 { argument as u32 } else { (argument >> 32) as u32 }
                        }
                    }
                }
                AND => accumulator &= k,
                JUMP => at += k as usize,
                IF_EQUAL => branch(accumulator == k),
                IF_GREATER => branch(accumulator > k),
                IF_GREATER_OR_EQUAL => branch(accumulator >= k),
                RETURN => return k,
                other => panic!("instruction {other:#x}"),
            }
        }
    }

    const ALLOW: u32 = 0x7fff_0000;
    const REFUSE: u32 = 0x0005_0001;
    const NONE: u32 = 0x0005_0026;

    fn evaluate(profile: &Profile, name: &str, first: u64) -> u32 {
        let number = number(HOST_ARCHITECTURES[0], name).unwrap_or_else(|| panic!("{name}"));
        run(&compile(profile).unwrap(), HOST_ARCHITECTURES[0].audit(), number, [first, 0, 0, 0, 0, 0])
    }

    #[test]
    fn the_default_profile_allows_what_programs_need_and_no_more() {
        let (plain, admin) = (default_profile(&[].into()), default_profile(&[Capability::SysAdmin].into()));
        const NEW_USER_NAMESPACE: u64 = 0x1000_0000;
        for (name, first, without, with) in [
            ("read", 0, ALLOW, ALLOW),
            ("execve", 0, ALLOW, ALLOW),
            ("mount", 0, REFUSE, ALLOW),
            ("unshare", 0, REFUSE, ALLOW),
            ("keyctl", 0, REFUSE, REFUSE),
            ("io_uring_setup", 0, REFUSE, REFUSE),
            ("clone", 17, ALLOW, ALLOW),
            ("clone", NEW_USER_NAMESPACE | 17, REFUSE, ALLOW),
            ("clone3", 0, NONE, ALLOW),
            ("socket", 2, ALLOW, ALLOW),
            ("socket", 40, REFUSE, REFUSE),
            ("socket", 1 << 32 | 40, REFUSE, REFUSE),
            ("socket", 38, REFUSE, REFUSE),
            ("socket", 41, ALLOW, ALLOW),
            ("personality", 0xffff_ffff, ALLOW, ALLOW),
            ("personality", 0x4_0000, REFUSE, REFUSE),
        ] {
            assert_eq!(evaluate(&plain, name, first), without, "{name} {first:#x}");
            assert_eq!(evaluate(&admin, name, first), with, "{name} {first:#x} as administrator");
        }
        let program = compile(&plain).unwrap();
        assert_eq!(run(&program, HOST_ARCHITECTURES[0].audit(), 9_999, [0; 6]), NONE, "a call of the future");
        assert_eq!(
            run(
                &program,
                HOST_ARCHITECTURES[1].audit(),
                number(HOST_ARCHITECTURES[1], "read").unwrap(),
                [0; 6]
            ),
            ALLOW
        );
        assert_eq!(run(&program, 1, 0, [0; 6]), 0x8000_0000, "another architecture");
        assert!(program.len() < 1_000, "{} instructions", program.len());
    }

    #[test]
    fn the_default_profile_keeps_files_in_their_quota_project() {
        const GET_ATTRIBUTES: u64 = 0x801c_581f;
        const SET_ATTRIBUTES: u64 = 0x401c_5820;
        const UNSUPPORTED: u32 = 0x0005_0019;
        let profile = default_profile(&[].into());
        let program = compile(&profile).unwrap();
        for architecture in HOST_ARCHITECTURES {
            let ioctl = number(architecture, "ioctl").unwrap();
            let verdicts = [GET_ATTRIBUTES, SET_ATTRIBUTES, 1 << 32 | SET_ATTRIBUTES]
                .map(|command| run(&program, architecture.audit(), ioctl, [3, command, 0, 0, 0, 0]));
            assert_eq!(verdicts, [ALLOW, UNSUPPORTED, UNSUPPORTED]);
        }
        let mut names = profile.syscalls().iter().flatten().flat_map(Rule::names);
        assert!(names.all(|name| name != "file_setattr"));
    }

    #[test]
    fn upper_bits_do_not_hide_an_argument_of_a_32_bit_call() {
        let text = br#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
            {"names": ["umask"], "action": "SCMP_ACT_ERRNO", "args": [{"value": 7, "op": "SCMP_CMP_EQ"}]}]}"#;
        let program = block(&profile::parse(text).unwrap(), Architecture::X86).unwrap();
        let umask = number(Architecture::X86, "umask").unwrap();
        let verdicts = [7, 1 << 32 | 7, 8].map(|mask| run(&program, 0, umask, [mask, 0, 0, 0, 0, 0]));
        assert_eq!(verdicts, [REFUSE, REFUSE, ALLOW]);
    }

    #[test]
    fn a_rule_also_covers_the_multiplexed_form_of_its_call() {
        let mut profile = Profile::default();
        let rule = profile::rule(&["connect", "shmget"], Action::ScmpActErrno);
        profile.set_default_action(Action::ScmpActAllow).set_syscalls(Some(vec![rule]));
        let program = block(&profile, Architecture::X86).unwrap();
        for (name, selector, expected) in [
            ("socketcall", 3, REFUSE),
            ("socketcall", 1, ALLOW),
            ("ipc", 23, REFUSE),
            ("ipc", 1 << 16 | 23, REFUSE),
            ("ipc", 24, ALLOW),
        ] {
            let number = number(Architecture::X86, name).unwrap();
            assert_eq!(run(&program, 0, number, [selector, 0, 0, 0, 0, 0]), expected, "{name} {selector}");
        }
    }

    #[test]
    fn any_profile_can_be_made_to_keep_files_in_their_quota_project() {
        const GET_FLAGS: u64 = 0x8008_6601;
        const UNSUPPORTED: u32 = 0x0005_0019;
        let mut allowlist =
            profile::deny_except(vec![profile::rule(&["ioctl", "file_setattr"], Action::ScmpActAllow)]);
        allowlist.set_architectures(Some(HOST_ARCHITECTURES.map(Architecture::name).into()));
        for base in [None, Some(default_profile(&[].into())), Some(allowlist)] {
            let program = compile(&protect_quotas(base)).unwrap();
            for architecture in HOST_ARCHITECTURES {
                let verdict = |name: &str, command: u64| {
                    let call = number(architecture, name).unwrap();
                    run(&program, architecture.audit(), call, [3, command, 0, 0, 0, 0])
                };
                for command in [0x401c_5820, 0x4008_6602, 0x4004_6602, 0x1_4008_6602] {
                    assert_eq!(verdict("ioctl", command), UNSUPPORTED, "{command:x}");
                }
                assert_eq!(verdict("ioctl", GET_FLAGS), ALLOW);
                assert_ne!(verdict("file_setattr", 0), ALLOW);
            }
        }
    }

    #[test]
    fn syscall_aliases_cannot_bypass_rules() {
        let deny = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
            {"names": ["mount"], "action": "SCMP_ACT_ERRNO"},
            {"names": ["ioctl"], "action": "SCMP_ACT_ERRNO", "args": [{"index": 1, "value": 21522, "op": "SCMP_CMP_EQ"}]}]}"#;
        let profile = profile::parse(deny.as_bytes()).unwrap();
        let program = compile(&profile).unwrap();
        let (x86_64, x86) = (Architecture::X86_64, Architecture::X86);
        if HOST_ARCHITECTURES[0] == x86_64 {
            let mount = number(x86_64, "mount").unwrap();
            assert_eq!(run(&program, x86_64.audit(), mount, [0; 6]), REFUSE);
            assert_eq!(run(&program, x86_64.audit(), X32 | mount, [0; 6]), NONE);
            assert_eq!(run(&program, x86_64.audit(), u32::MAX, [0; 6]), NONE);
            let mount = number(x86, "mount").unwrap();
            assert_eq!(run(&program, x86.audit(), mount, [0; 6]), 0x8000_0000, "it is not named");
        }
        let ioctl = number(HOST_ARCHITECTURES[0], "ioctl").unwrap();
        // The `TIOCSTI` ioctl injects terminal input. The kernel reads only the lower 32 bits of an ioctl
        // command, so setting the upper bits must not bypass the filter.
        for command in [0x5412, 1 << 32 | 0x5412] {
            assert_eq!(run(&program, HOST_ARCHITECTURES[0].audit(), ioctl, [0, command, 0, 0, 0, 0]), REFUSE);
        }
    }

    #[test]
    fn each_syscall_gets_the_action_of_its_rule() {
        let profile = default_profile(&[].into());
        let program = compile(&profile).unwrap();
        for name in profile.syscalls().iter().flatten().filter(|r| r.args().is_none()).flat_map(Rule::names) {
            let Some(number) = number(HOST_ARCHITECTURES[0], name) else { continue };
            let expected = if name == "clone3" { NONE } else { ALLOW };
            assert_eq!(run(&program, HOST_ARCHITECTURES[0].audit(), number, [0; 6]), expected, "{name}");
        }
    }

    #[test]
    fn arguments_are_compared_with_all_their_bits() {
        type Holds = fn(u64) -> bool;
        const BIG: u64 = 5 << 32 | 7;
        let around = [0, 7, 6 << 32, 5 << 32 | 6, BIG, 5 << 32 | 8, 4 << 32 | 9, u64::MAX];
        let table: [(Operator, Holds); 7] = [
            (Operator::ScmpCmpEq, |a| a == BIG),
            (Operator::ScmpCmpNe, |a| a != BIG),
            (Operator::ScmpCmpLt, |a| a < BIG),
            (Operator::ScmpCmpLe, |a| a <= BIG),
            (Operator::ScmpCmpGt, |a| a > BIG),
            (Operator::ScmpCmpGe, |a| a >= BIG),
            (Operator::ScmpCmpMaskedEq, |a| a & BIG == 4 << 32 | 1),
        ];
        for (op, holds) in table {
            // The second value has bits outside the mask.
            let condition = LinuxSeccompArgBuilder::default().op(op).value(BIG).value_two(6_u64 << 32 | 9);
            let mut rule = profile::rule(&["read"], Action::ScmpActAllow);
            rule.set_args(Some(vec![condition.build().unwrap()]));
            let profile = profile::deny_except(vec![rule]);
            for argument in around {
                let expected = if holds(argument) { ALLOW } else { REFUSE };
                assert_eq!(evaluate(&profile, "read", argument), expected, "{op:?} {argument:#x}");
            }
        }
    }

    #[test]
    fn calls_that_are_newer_than_a_profile_appear_unimplemented() {
        const LOG: u32 = 0x7ffc_0000;
        for (action, older, newer) in [
            (Action::ScmpActErrno, REFUSE, NONE),
            (Action::ScmpActKill, 0, NONE),
            (Action::ScmpActLog, LOG, LOG),
        ] {
            let mut profile = profile::deny_except(vec![profile::rule(&["statx"], Action::ScmpActAllow)]);
            profile.set_default_action(action);
            let verdicts = ["mount", "statx", "clone3"].map(|name| evaluate(&profile, name, 0));
            assert_eq!(verdicts, [older, ALLOW, newer], "{action:?}");
        }
    }

    #[test]
    fn a_rule_that_repeats_the_default_action_has_no_effect() {
        let rules =
            [Action::ScmpActAllow, Action::ScmpActErrno].map(|action| profile::rule(&["mount"], action));
        let mut profile = profile::deny_except(rules.into());
        assert_eq!(evaluate(&profile, "mount", 0), ALLOW);
        assert_eq!(evaluate(profile.set_default_action(Action::ScmpActAllow), "mount", 0), REFUSE);
    }

    #[test]
    fn an_omitted_index_or_value_is_zero() {
        let text = r#"{"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [
            {"names": ["personality"], "action": "SCMP_ACT_ALLOW", "args": [{"op": "SCMP_CMP_EQ"}]}]}"#;
        let profile = profile::parse(text.as_bytes()).unwrap();
        assert_eq!([0, 8].map(|first| evaluate(&profile, "personality", first)), [ALLOW, REFUSE]);
    }

    #[test]
    fn profiles_of_files_are_read_as_they_are_written() {
        let text = r#"{"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"], "syscalls": [
            {"names": ["mkdir", "mkdirat", "no_such_call"], "action": "SCMP_ACT_ERRNO", "errnoRet": 13, "args": null},
            {"names": ["kill"], "action": "SCMP_ACT_KILL", "args": [
                {"index": 1, "value": 9, "op": "SCMP_CMP_EQ"}, {"index": 1, "value": 15, "valueTwo": 0, "op": "SCMP_CMP_EQ"}]}]}"#;
        let profile = profile::parse(text.as_bytes()).unwrap();
        assert_eq!(evaluate(&profile, "mkdirat", 0), 0x0005_000d);
        assert_eq!(evaluate(&profile, "read", 0), ALLOW);
        let kill = |signal| {
            let number = number(HOST_ARCHITECTURES[0], "kill").unwrap();
            run(&compile(&profile).unwrap(), HOST_ARCHITECTURES[0].audit(), number, [1, signal, 0, 0, 0, 0])
        };
        assert_eq!(
            [kill(9), kill(15), kill(1)],
            [0, 0, ALLOW],
            "two conditions on one argument are alternatives"
        );
    }
}
