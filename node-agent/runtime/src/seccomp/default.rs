//! Builds the `RuntimeDefault` profile from `data/default.txt`.

use super::profile::{Action, Condition, Operator, Profile, Rule};
use super::syscalls::HOST_ARCHITECTURES;

/// The native architecture's name in `data/default.txt`.
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "aarch64" } else { "x86_64" };

/// Returns the default profile for a container with these capabilities (such as `CAP_CHOWN`). A capability
/// allows its related system calls.
pub fn default_profile(capabilities: &[String]) -> Profile {
    let has = |name: &str| capabilities.iter().any(|capability| capability == name);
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
    Profile {
        default_action: Action::Errno,
        default_errno_ret: None,
        architectures: Some(
            HOST_ARCHITECTURES.iter().map(|architecture| architecture.name().to_string()).collect(),
        ),
        flags: None,
        syscalls: Some(rules.collect()),
    }
}

fn rule(words: &[&str]) -> Option<Rule> {
    let (action, errno_ret, rest) = match words {
        ["allow", rest @ ..] => (Action::Allow, None, rest),
        ["errno", number, rest @ ..] => (Action::Errno, Some(number.parse().ok()?), rest),
        _ => return None,
    };
    let mut halves = rest.split(|word| *word == "if");
    let names = halves.next()?.iter().map(ToString::to_string).collect();
    let args = match halves.next() {
        Some(words) => Some(vec![condition(words)?]),
        None => None,
    };
    Some(Rule { names, action, errno_ret, args })
}

fn condition(words: &[&str]) -> Option<Condition> {
    let number = |word: &str| match word.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => word.parse().ok(),
    };
    let (index, op, value, value_two) = match words {
        [index, "&", mask, "==", value] => (index, Operator::MaskedEqual, number(mask)?, number(value)?),
        [index, "==", value] => (index, Operator::Equal, number(value)?, 0),
        [index, "<", value] => (index, Operator::Less, number(value)?, 0),
        [index, ">", value] => (index, Operator::Greater, number(value)?, 0),
        _ => return None,
    };
    Some(Condition { index: index.parse().ok()?, value, value_two, op })
}

#[cfg(test)]
mod tests {
    use super::super::syscalls::{Architecture, number};
    use super::*;

    #[test]
    fn every_line_of_the_table_is_a_rule_and_every_name_a_call() {
        let all = ["CAP_SYS_ADMIN", "CAP_BPF"].map(String::from);
        let text = include_str!("data/default.txt");
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            let skipped = if ["on", "with", "without"].contains(&words[0]) { 2 } else { 0 };
            let rule = rule(&words[skipped..]).unwrap_or_else(|| panic!("{line}"));
            assert_eq!(rule.args.is_some(), line.contains(" if "), "{line}");
            for name in &rule.names {
                let architectures =
                    [Architecture::X86_64, Architecture::X86, Architecture::Aarch64, Architecture::Arm];
                assert!(architectures.iter().any(|a| number(*a, name).is_some()), "{name}");
            }
        }
        let names = |profile: Profile| -> Vec<String> {
            profile.syscalls.into_iter().flatten().flat_map(|rule| rule.names).collect()
        };
        assert!(names(default_profile(&all)).contains(&"mount".to_string()));
        assert!(!names(default_profile(&[])).contains(&"mount".to_string()));
    }
}
