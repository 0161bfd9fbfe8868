//! The seccomp profile format: the `linux.seccomp` section of the OCI runtime specification, also used for
//! `Localhost` profile files.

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
        #[serde(flatten)]
        profile: Profile,
    }
    let File { architectures, mut profile } = api::json::from_slice(text)?;
    let known = architectures.map(|names| names.iter().filter_map(|name| name.parse().ok()).collect());
    profile.set_architectures(known);
    Ok(profile)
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
            r#"{"defaultAction": "SCMP_ACT_NOTIFY"}"#,
            r#"{"defaultAction": "SCMP_ACT_LOG", "syscalls": [{"names": ["read"]}]}"#,
            r#"{"defaultAction": "SCMP_ACT_LOG", "syscalls": [{"names": ["read"], "action": "SCMP_ACT_NOTIFY"}]}"#,
            r#"{"defaultAction": "SCMP_ACT_LOG", "flags": ["SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV"]}"#,
        ] {
            assert!(!parse(text.as_bytes()).is_ok_and(|profile| Filter::of(&profile).is_ok()), "{text}");
        }
    }
}
