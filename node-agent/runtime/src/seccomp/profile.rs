//! The seccomp profile format: the `linux.seccomp` section of the OCI runtime specification, also used for
//! `Localhost` profile files.

use libcontainer::oci_spec::runtime::LinuxSeccompArgBuilder;
pub use libcontainer::oci_spec::runtime::{
    LinuxSeccomp as Profile, LinuxSeccompAction as Action, LinuxSeccompArg as Condition,
    LinuxSeccompOperator as Operator, LinuxSyscall as Rule,
};
use serde::Deserialize;

/// Parses a profile file. Unknown architectures are ignored, because they cannot be this machine's.
pub fn parse(text: &[u8]) -> serde_json::Result<Profile> {
    #[derive(Deserialize)]
    struct File {
        architectures: Option<Vec<String>>,
        syscalls: Option<Vec<FileRule>>,
        #[serde(flatten)]
        profile: Profile,
    }
    let File { architectures, syscalls, mut profile } = api::json::from_slice(text)?;
    profile.set_syscalls(syscalls.map(|rules| rules.into_iter().map(FileRule::into_rule).collect()));
    let known = architectures.map(|names| names.iter().filter_map(|name| name.parse().ok()).collect());
    profile.set_architectures(known);
    Ok(profile)
}

/// A rule in a profile file.
#[derive(Deserialize)]
struct FileRule {
    args: Option<Vec<FileCondition>>,
    #[serde(flatten)]
    rule: Rule,
}

/// A condition in a profile file. Tools that are written in Go omit zeros.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct FileCondition {
    #[serde(default)]
    index: usize,
    #[serde(default)]
    value: u64,
    value_two: Option<u64>,
    op: Operator,
}

impl FileRule {
    fn into_rule(self) -> Rule {
        let Self { args, mut rule } = self;
        let condition = |FileCondition { index, value, value_two, op }| {
            let mut builder = LinuxSeccompArgBuilder::default().index(index).value(value).op(op);
            if let Some(value_two) = value_two {
                builder = builder.value_two(value_two);
            }
            builder.build().expect("every field has a default")
        };
        rule.set_args(args.map(|args| args.into_iter().map(condition).collect()));
        rule
    }
}

/// Returns a profile that denies the system calls that match no rule.
pub fn deny_except(rules: Vec<Rule>) -> Profile {
    let mut profile = Profile::default();
    profile.set_default_action(Action::ScmpActErrno).set_syscalls(Some(rules));
    profile
}

/// Returns an unconditional rule for these system calls.
pub fn rule(names: &[&str], action: Action) -> Rule {
    let mut rule = Rule::default();
    rule.set_names(names.iter().map(ToString::to_string).collect()).set_action(action);
    rule
}

#[cfg(test)]
mod tests {
    use libcontainer::oci_spec::runtime::Arch;

    use super::super::Filter;
    use super::*;

    #[test]
    fn unknown_architectures_and_fields_are_ignored() {
        let text = r#"{"defaultAction": "SCMP_ACT_LOG", "archMap": [], "architectures":
            ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_NEW", "SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]}"#;
        let known = vec![Arch::ScmpArchX86_64, Arch::ScmpArchX86, Arch::ScmpArchAarch64, Arch::ScmpArchArm];
        assert_eq!(*parse(text.as_bytes()).unwrap().architectures(), Some(known));
    }

    #[test]
    fn a_profile_that_cannot_be_enforced_is_refused() {
        for text in [
            r#"{"syscalls": []}"#,
            r#"{"defaultAction": "SCMP_ACT_LOG", "syscalls": [{"name": "read", "action": "SCMP_ACT_KILL"}]}"#,
            r#"{"defaultAction": "SCMP_ACT_NOTIFY"}"#,
            r#"{"defaultAction": "SCMP_ACT_LOG", "syscalls": [{"names": ["read"]}]}"#,
            r#"{"defaultAction": "SCMP_ACT_LOG", "syscalls": [{"names": ["read"], "action": "SCMP_ACT_NOTIFY"}]}"#,
            r#"{"defaultAction": "SCMP_ACT_LOG", "flags": ["SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV"]}"#,
        ] {
            assert!(!parse(text.as_bytes()).is_ok_and(|profile| Filter::of(&profile).is_ok()), "{text}");
        }
    }
}
