//! Builds the `RuntimeDefault` profile from `data/default.txt`, and the rules that protect project quotas.

use libcontainer::oci_spec::runtime::{Capabilities, LinuxSeccompArgBuilder};

use super::profile::{self, Action, Condition, Operator, Profile, Rule};
use super::syscalls::HOST_ARCHITECTURES;

/// The native architecture's name in `data/default.txt`.
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "aarch64" } else { "x86_64" };

/// The ioctls with which a file's owner can change its quota project, or stop a directory from passing it on:
/// `FS_IOC_FSSETXATTR`, `FS_IOC_SETFLAGS` and `FS_IOC32_SETFLAGS`.
const QUOTA_IOCTLS: [&str; 3] = ["0x401c5820", "0x40086602", "0x40046602"];

/// Returns the default profile for a container with these capabilities. A capability allows its related
/// system calls.
pub fn default_profile(capabilities: &Capabilities) -> Profile {
    let has = |name: &str| name.trim_start_matches("CAP_").parse().is_ok_and(|it| capabilities.contains(&it));
    let lines = include_str!("data/default.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let rules = lines.filter_map(|line| {
        let words: Vec<&str> = line.split(' ').collect();
        let (applies, rest) = match words[..] {
            ["on", architecture, ref rest @ ..] => (architecture == ARCHITECTURE, rest),
            ["with", capability, ref rest @ ..] => (has(capability), rest),
            ["without", capability, ref rest @ ..] => (!has(capability), rest),
            ref rest => (true, rest),
        };
        if applies { rule(rest) } else { None }
    });
    let mut profile = profile::deny_except(rules.collect());
    profile.set_architectures(Some(HOST_ARCHITECTURES.map(|architecture| architecture.name()).into()));
    profile
}

/// Adds the rules that keep files in their quota project to a profile, or to none. The calls fail as on a file
/// system that lacks them, with `ENOTTY` or `EOPNOTSUPP`.
pub fn protect_quotas(base: Option<Profile>) -> Profile {
    let mut profile = base.unwrap_or_else(|| {
        let mut unconfined = Profile::default();
        unconfined.set_default_action(Action::ScmpActAllow);
        unconfined.set_architectures(Some(HOST_ARCHITECTURES.map(|architecture| architecture.name()).into()));
        unconfined
    });
    let own = profile.syscalls().clone().unwrap_or_default();
    let ioctls = QUOTA_IOCTLS.map(|command| rule(&["errno", "25", "ioctl", "if", "1", "==", command]));
    let mut rules: Vec<Rule> = ioctls.into_iter().flatten().collect();
    // Naming so recent a call in an older allowlist would make the calls in between fail with `EPERM` instead
    // of `ENOSYS`.
    if matches!(profile.default_action(), Action::ScmpActAllow | Action::ScmpActLog)
        || own.iter().flat_map(Rule::names).any(|name| name == "file_setattr")
    {
        rules.extend(rule(&["errno", "95", "file_setattr"]));
    }
    // The first matching rule applies.
    rules.extend(own);
    profile.set_syscalls(Some(rules));
    profile
}

fn rule(words: &[&str]) -> Option<Rule> {
    let (action, errno_ret, rest) = match words {
        ["allow", rest @ ..] => (Action::ScmpActAllow, None, rest),
        ["errno", number, rest @ ..] => (Action::ScmpActErrno, Some(number.parse().ok()?), rest),
        _ => return None,
    };
    let mut halves = rest.split(|word| *word == "if");
    let mut rule = profile::rule(halves.next()?, action);
    let args = match halves.next() {
        Some(words) => Some(vec![condition(words)?]),
        None => None,
    };
    rule.set_errno_ret(errno_ret).set_args(args);
    Some(rule)
}

fn condition(words: &[&str]) -> Option<Condition> {
    let number = |word: &str| match word.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => word.parse().ok(),
    };
    let (index, op, value, value_two) = match words {
        [index, "&", mask, "==", value] => (index, Operator::ScmpCmpMaskedEq, number(mask)?, number(value)?),
        [index, "==", value] => (index, Operator::ScmpCmpEq, number(value)?, 0),
        [index, "<", value] => (index, Operator::ScmpCmpLt, number(value)?, 0),
        [index, ">", value] => (index, Operator::ScmpCmpGt, number(value)?, 0),
        _ => return None,
    };
    let condition = LinuxSeccompArgBuilder::default().index(index.parse::<usize>().ok()?);
    condition.op(op).value(value).value_two(value_two).build().ok()
}

#[cfg(test)]
mod tests {
    use libcontainer::oci_spec::runtime::Capability;

    use super::super::syscalls::{Architecture, number};
    use super::*;

    #[test]
    fn every_line_of_the_table_is_a_rule_and_every_name_a_call() {
        let all = [Capability::SysAdmin, Capability::Bpf].into();
        let text = include_str!("data/default.txt");
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            let skipped = if ["on", "with", "without"].contains(&words[0]) { 2 } else { 0 };
            if ["with", "without"].contains(&words[0]) {
                assert!(words[1].trim_start_matches("CAP_").parse::<Capability>().is_ok(), "{line}");
            }
            let rule = rule(&words[skipped..]).unwrap_or_else(|| panic!("{line}"));
            assert_eq!(rule.args().is_some(), line.contains(" if "), "{line}");
            for name in rule.names() {
                let architectures =
                    [Architecture::X86_64, Architecture::X86, Architecture::Aarch64, Architecture::Arm];
                assert!(architectures.iter().any(|a| number(*a, name).is_some()), "{name}");
            }
        }
        let names = |profile: Profile| -> Vec<String> {
            profile.syscalls().iter().flatten().flat_map(|rule| rule.names().clone()).collect()
        };
        assert!(names(default_profile(&all)).contains(&"mount".to_string()));
        assert!(!names(default_profile(&[].into())).contains(&"mount".to_string()));
    }
}
