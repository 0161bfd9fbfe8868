//! The seccomp profile format: the `linux.seccomp` section of the OCI runtime specification, also used for
//! `Localhost` profile files.

use serde::{Deserialize, Serialize};

/// A seccomp profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Profile {
    /// The action for system calls that match no rule.
    pub default_action: Action,
    /// The errno for the default action, if it returns one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_errno_ret: Option<u32>,
    /// Architectures to allow in addition to the native one, such as `SCMP_ARCH_X86`.
    pub architectures: Option<Vec<String>>,
    /// Flags for `seccomp(2)`, such as `SECCOMP_FILTER_FLAG_LOG`.
    pub flags: Option<Vec<String>>,
    /// The rules.
    pub syscalls: Option<Vec<Rule>>,
}

/// A rule that assigns an action to a set of system calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    /// The system call names.
    pub names: Vec<String>,
    /// The action to take on a match.
    pub action: Action,
    /// The errno for the action, if it returns one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errno_ret: Option<u32>,
    /// Conditions on the system call's arguments, which must all hold. However, if two conditions test the
    /// same argument, any one condition in the list is enough for a match.
    pub args: Option<Vec<Condition>>,
}

/// A condition on a system call argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// The zero-based argument index.
    pub index: u32,
    /// The value to compare with, or the mask for [`Operator::MaskedEqual`].
    pub value: u64,
    /// The expected value of the masked argument.
    #[serde(default)]
    pub value_two: u64,
    /// The comparison operator.
    pub op: Operator,
}

/// The action to take for a system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Allows the call.
    #[serde(rename = "SCMP_ACT_ALLOW")]
    Allow,
    /// Allows and logs the call.
    #[serde(rename = "SCMP_ACT_LOG")]
    Log,
    /// Fails the call with an errno.
    #[serde(rename = "SCMP_ACT_ERRNO")]
    Errno,
    /// Passes the call to a ptrace tracer.
    #[serde(rename = "SCMP_ACT_TRACE")]
    Trace,
    /// Sends SIGSYS to the thread.
    #[serde(rename = "SCMP_ACT_TRAP")]
    Trap,
    /// Kills the thread.
    #[serde(rename = "SCMP_ACT_KILL", alias = "SCMP_ACT_KILL_THREAD")]
    KillThread,
    /// Kills the process.
    #[serde(rename = "SCMP_ACT_KILL_PROCESS")]
    KillProcess,
}

/// How an argument is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operator {
    /// `argument != value`.
    #[serde(rename = "SCMP_CMP_NE")]
    NotEqual,
    /// `argument < value`.
    #[serde(rename = "SCMP_CMP_LT")]
    Less,
    /// `argument <= value`.
    #[serde(rename = "SCMP_CMP_LE")]
    LessOrEqual,
    /// `argument == value`.
    #[serde(rename = "SCMP_CMP_EQ")]
    Equal,
    /// `argument >= value`.
    #[serde(rename = "SCMP_CMP_GE")]
    GreaterOrEqual,
    /// `argument > value`.
    #[serde(rename = "SCMP_CMP_GT")]
    Greater,
    /// `(argument & value) == value_two`.
    #[serde(rename = "SCMP_CMP_MASKED_EQ")]
    MaskedEqual,
}
