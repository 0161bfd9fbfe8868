//! Sysctls.
//!
//! Validates the kernel parameters that a pod sets.

use std::collections::BTreeSet;

use api::status::Cause;
use serde_json::Value;

use super::rules::{items, text};

const NAME_BYTES_MAX: usize = 253;
const SHAPE: &str = "must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";

/// Sysctls in the IPC namespace, besides `fs.mqueue.*`.
const IPC: [&str; 10] = [
    "kernel.msg",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shm",
    "kernel.shm_rmid_forced",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
];

/// Validates that sysctl names are well-formed, unique and not in a namespace shared with the host.
pub(super) fn validate(path: &str, spec: &Value, causes: &mut Vec<Cause>) {
    let shares = |field: &str| spec.get(field) == Some(&Value::Bool(true));
    let mut names = BTreeSet::new();
    for (at, sysctl) in items(spec.pointer("/securityContext/sysctls")).enumerate() {
        let path = format!("{path}.securityContext.sysctls[{at}].name");
        let name = text(sysctl, "/name");
        let bad_value = Value::from(name);
        if name.is_empty() {
            causes.push(Cause::required(path.clone(), ""));
        } else if !is_name(name) {
            causes.push(Cause::invalid(path.clone(), &bad_value, SHAPE));
        } else if !names.insert(name) {
            causes.push(Cause::duplicate(path.clone(), &bad_value));
        }
        let dotted = api::names::sysctl_name(name);
        if shares("hostNetwork") && dotted.starts_with("net.") {
            causes.push(Cause::invalid(path, &bad_value, "may not be specified when 'hostNetwork' is true"));
        } else if shares("hostIPC") && (IPC.contains(&dotted.as_str()) || dotted.starts_with("fs.mqueue.")) {
            causes.push(Cause::invalid(path, &bad_value, "may not be specified when 'hostIPC' is true"));
        }
    }
}

/// Whether `name` consists of segments of lowercase letters, digits, `-` and `_`, separated by dots or
/// slashes.
fn is_name(name: &str) -> bool {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_');
    let is_word = |word: &str| {
        let edge = |b: Option<u8>| b.is_some_and(|b| inner(b) && !matches!(b, b'-' | b'_'));
        edge(word.bytes().next()) && edge(word.bytes().next_back()) && word.bytes().all(inner)
    };
    name.len() <= NAME_BYTES_MAX && name.split(['.', '/']).all(is_word)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn malformed_and_host_namespace_sysctls_are_rejected() {
        let (network, ipc) = ("when 'hostNetwork' is true", "when 'hostIPC' is true");
        for (spec, names, fault) in [
            (json!({}), &["kernel.shmmax", "net/ipv4/ip_forward", "safe-and-unsafe"][..], ""),
            (json!({}), &["foo-"], "[0].name: Invalid value: \"foo-\": must have at most 253 characters"),
            (json!({}), &["a", "bar.."], "[1].name: Invalid value: \"bar..\""),
            (json!({}), &[""], "[0].name: Required value"),
            (json!({}), &["a.b", "a.b"], "[1].name: Duplicate value: \"a.b\""),
            (json!({"hostNetwork": true}), &["net/ipv4/conf/eno2.100/x"], network),
            (json!({"hostNetwork": true}), &["kernel.sem"], ""),
            (json!({"hostIPC": true}), &["kernel.sem"], ipc),
            (json!({"hostIPC": true}), &["fs.mqueue.msg_max"], ipc),
        ] {
            let mut spec = spec;
            let sysctls: Vec<Value> = names.iter().map(|name| json!({"name": name, "value": "1"})).collect();
            spec["securityContext"] = json!({ "sysctls": sysctls });
            let mut causes = Vec::new();
            validate("spec", &spec, &mut causes);
            let reported: Vec<String> =
                causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
            assert_eq!(reported.len(), usize::from(!fault.is_empty()), "{names:?} {reported:?}");
            assert!(reported.concat().contains(fault), "{reported:?}");
        }
    }
}
