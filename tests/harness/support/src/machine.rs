//! Finds test tools, and skips tests whose prerequisites are missing.

use std::io::Write;
use std::path::PathBuf;

/// Prerequisites that may be missing in CI, with the reason. Tools do not belong here: `make test` installs
/// them.
const MAY_BE_MISSING_IN_CI: &[(&str, &str)] = &[
    ("IPv6", "the kernel may be built or started without it"),
    ("loop devices", "the kernel may be built without them"),
    ("ACLs", "the temporary file system may lack them"),
    ("XFS", "the kernel may be built without it"),
    ("cgroup v2", "a machine with cgroup v1 need not mount it"),
    ("the cpu cgroup controller", "a container's host need not delegate it"),
    ("the memory cgroup controller", "a container's host need not delegate it"),
    ("two exclusive CPUs", "a runner may have one CPU, or a share of its host's"),
    ("project quotas", "they need a file system that was made and mounted for them"),
];

/// Reports that the test is skipped because the machine lacks `what`. The caller returns afterwards.
///
/// # Panics
///
/// Panics if `CI=true` and `what` is not on this file's allowlist, because a passing CI run must mean that
/// the tests ran.
#[track_caller]
pub fn skip(what: &str) {
    let in_ci = std::env::var_os("CI").is_some_and(|value| value == "true");
    assert!(
        may_skip(what, in_ci),
        "the machine lacks {what}, and with CI=true the test is not skipped: see tests/harness/support/src/machine.rs"
    );
    eprintln!("skipped: the machine lacks {what}");
    // A Rust test can only pass or fail, so `make test` counts skips from this file.
    if let Some(path) = std::env::var_os("KONTIKI_SKIPS") {
        let [package, test] =
            ["CARGO_PKG_NAME", "NEXTEST_TEST_NAME"].map(|name| std::env::var(name).unwrap_or_default());
        let line = format!("{package} {test}\t{what}\n");
        let file = std::fs::File::options().append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("the test runner created the file");
    }
}

fn may_skip(what: &str, in_ci: bool) -> bool {
    !in_ci || MAY_BE_MISSING_IN_CI.iter().any(|(listed, _)| *listed == what)
}

/// Finds a binary in `PATH`, or else in `KONTIKI_PEERS`, where `make test` unpacks test tools.
pub fn program(name: &str) -> Option<PathBuf> {
    let mut lists = ["PATH", "KONTIKI_PEERS"].into_iter().filter_map(std::env::var_os);
    lists.find_map(|list| std::env::split_paths(&list).map(|at| at.join(name)).find(|path| path.is_file()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ci_skips_only_what_is_listed() {
        assert!(may_skip("etcdctl", false));
        assert!(!may_skip("etcdctl", true));
        assert!(may_skip("project quotas", true));
    }
}
