//! Crates that must not be built, even as transitive dependencies.

use std::process::Command;

use tidy::root;

/// Each banned crate and the reason.
const BANNED: &[(&str, &str)] = &[
    ("ring", "one cryptography library: aws-lc-rs"),
    ("openssl-sys", "one cryptography library: aws-lc-rs"),
    ("native-tls", "one TLS library: rustls"),
    ("serde_yaml", "unmaintained: serde-saphyr"),
];

/// Runs a `cargo tree` command, and returns a predicate for the crates that it lists.
fn built_by(cargo: &mut Command) -> impl Fn(&str) -> bool + use<> {
    cargo.args(["--edges", "normal,build", "--prefix", "none", "--format", "{p}"]);
    let output = cargo.current_dir(root()).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout).into_owned();
    move |name: &str| tree.lines().any(|line| line.split(' ').next() == Some(name))
}

/// Uses `cargo tree`, because the lock file also lists optional crates that are never enabled.
#[test]
fn no_banned_crate_is_built() {
    let built = built_by(Command::new(env!("CARGO")).args(["tree", "--workspace"]));
    assert!(built("serde_json"), "the tree is not empty");
    let faults: Vec<String> =
        BANNED.iter().filter(|(name, _)| built(name)).map(|(name, why)| format!("{name}: {why}")).collect();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Each entry lists a package, its enabled features, a crate that must be among its dependencies, and crates
/// that must not be.
const LEAN: &[(&str, &str, &str, &[&str])] = &[
    ("kontiki-store", "default", "librocksdb-sys", &["kontiki-api", "kontiki-apiserver", "k8s-openapi"]),
    ("kontiki-store", "", "kontiki-raft", &["librocksdb-sys", "bindgen", "clang-sys"]),
    (
        "kontiki",
        "default",
        "kontiki-apiserver",
        &["kontiki-runtime", "kontiki-node-agent", "kontiki-network", "kontiki-dns", "kontiki-ingress"],
    ),
    ("kontiki", "testing", "kontiki-node-sim", &["librocksdb-sys", "kontiki-runtime", "kontiki-ingress"]),
    ("kontiki", "testing,simulation", "kube", &["age", "object_store", "kube-derive", "kube-runtime"]),
    ("kontiki-scheduler-bin", "", "kontiki-scheduler", &["librocksdb-sys", "kontiki-runtime"]),
];

#[test]
fn unused_dependencies_are_not_built() {
    for (package, features, needed, unneeded) in LEAN {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["tree", "--package", package, "--no-default-features", "--features", features]);
        // Resolve dependencies as an embedding application would, without the flag that unifies workspace
        // features.
        let built = built_by(cargo.env("CARGO_ENCODED_RUSTFLAGS", ""));
        assert!(built(needed), "{package} with {features:?} builds no {needed}");
        for name in *unneeded {
            assert!(!built(name), "{package} with {features:?} builds {name}");
        }
    }
}

/// Features that only a binary may enable, as (crate, feature prefix) pairs.
const BINARY_ONLY: &[(&str, &str)] = &[
    ("jsonwebtoken", "aws_lc_rs"),
    ("jsonwebtoken", "rust_crypto"),
    ("k8s-openapi", "v1_"),
    ("serde_json", "arbitrary_precision"),
    ("serde_json", "preserve_order"),
    ("tracing", "max_level_"),
    ("tracing", "release_max_level_"),
];

#[test]
fn the_library_enables_no_feature_that_belongs_to_the_binary() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args("tree --package kontiki --all-features --edges normal --prefix none".split(' '));
    cargo.args(["--format", "{p} ,{f}"]).env("CARGO_ENCODED_RUSTFLAGS", "");
    let output = cargo.current_dir(root()).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    for (name, feature) in BINARY_ONLY {
        let lines: Vec<&str> = tree.lines().filter(|line| line.starts_with(&format!("{name} "))).collect();
        assert!(!lines.is_empty(), "{name} is not a dependency");
        assert!(lines.iter().all(|line| !line.contains(&format!(",{feature}"))), "{lines:?}");
    }
}
