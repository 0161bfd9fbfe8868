//! Profiles as people write them: the section `linux.seccomp` of the OCI runtime specification, which is also what a `Localhost` profile's file has.

use serde::{Deserialize, Serialize};

/// A profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Profile {
    /// For calls that no rule names.
    pub default_action: Action,
    /// The error of the default action, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_errno_ret: Option<u32>,
    /// Architectures besides the machine's own, such as `SCMP_ARCH_X86`.
    pub architectures: Option<Vec<String>>,
    /// Flags of the kernel's call, such as `SECCOMP_FILTER_FLAG_LOG`.
    pub flags: Option<Vec<String>>,
    /// The rules.
    pub syscalls: Option<Vec<Rule>>,
}

/// What happens to some calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rule {
    /// Which.
    pub names: Vec<String>,
    /// What happens.
    pub action: Action,
    /// The error, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errno_ret: Option<u32>,
    /// Only if all of these hold. Several about the same argument are alternatives.
    pub args: Option<Vec<Condition>>,
}

/// A condition about an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// Which argument, from 0.
    pub index: u32,
    /// What it is compared with; the mask for [`Operator::MaskedEqual`].
    pub value: u64,
    /// What the masked argument is compared with.
    #[serde(default)]
    pub value_two: u64,
    /// How.
    pub op: Operator,
}

/// What happens to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// It is made.
    #[serde(rename = "SCMP_ACT_ALLOW")]
    Allow,
    /// It is made, and logged.
    #[serde(rename = "SCMP_ACT_LOG")]
    Log,
    /// It fails.
    #[serde(rename = "SCMP_ACT_ERRNO")]
    Errno,
    /// A tracer decides.
    #[serde(rename = "SCMP_ACT_TRACE")]
    Trace,
    /// The thread gets SIGSYS.
    #[serde(rename = "SCMP_ACT_TRAP")]
    Trap,
    /// The thread ends.
    #[serde(rename = "SCMP_ACT_KILL", alias = "SCMP_ACT_KILL_THREAD")]
    KillThread,
    /// The process ends.
    #[serde(rename = "SCMP_ACT_KILL_PROCESS")]
    KillProcess,
}

/// How an argument is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operator {
    /// Another number.
    #[serde(rename = "SCMP_CMP_NE")]
    NotEqual,
    /// Less.
    #[serde(rename = "SCMP_CMP_LT")]
    Less,
    /// Less, or the same.
    #[serde(rename = "SCMP_CMP_LE")]
    LessOrEqual,
    /// The same.
    #[serde(rename = "SCMP_CMP_EQ")]
    Equal,
    /// More, or the same.
    #[serde(rename = "SCMP_CMP_GE")]
    GreaterOrEqual,
    /// More.
    #[serde(rename = "SCMP_CMP_GT")]
    Greater,
    /// The same in some of its bits.
    #[serde(rename = "SCMP_CMP_MASKED_EQ")]
    MaskedEqual,
}
