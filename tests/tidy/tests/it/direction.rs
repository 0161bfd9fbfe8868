//! Enforces the direction of dependencies between packages.

use tidy::{Package, Section, packages};

/// Each package and the workspace packages that it may depend on. Unlisted packages (the facade crate,
/// `host`, the other binaries and tests) may depend on anything.
const MAY_DEPEND_ON: &[(&str, &[&str])] = &[
    ("test-support", &[]),
    ("proto", &[]),
    ("http-client", &[]),
    ("tls-verifier", &[]),
    ("prometheus-text", &[]),
    ("fair-share", &[]),
    ("listener", &[]),
    ("retry", &[]),
    ("tasks", &[]),
    ("go-duration", &[]),
    ("durable-file", &[]),
    ("api", &[]),
    ("key-pair", &[]),
    ("raft", &["proto"]),
    ("store", &["proto", "raft", "store-client"]),
    ("store-client", &["proto"]),
    ("store-ctl", &["proto", "store", "store-client"]),
    ("expressions", &["api"]),
    ("registry", &["key-pair", "api", "expressions", "store-client"]),
    ("apiserver", &["api", "expressions", "registry", "proto"]),
    ("client", &["api", "proto"]),
    ("scheduler", &["api", "client", "expressions"]),
    ("routes", &["api"]),
    ("controllers", &["key-pair", "api", "client", "routes"]),
    (
        "operations",
        &[
            "http-client",
            "proto",
            "api",
            "client",
            "registry",
            "apiserver",
            "raft",
            "store",
            "store-client",
            "multicluster",
        ],
    ),
    ("multicluster", &["api", "client"]),
    ("volume-backups", &["api", "client", "registry", "apiserver", "operations"]),
    ("chaos", &["api", "proto", "store-client"]),
    ("history", &["api", "client", "registry", "apiserver"]),
    ("monitoring", &["proto", "api", "client", "registry", "apiserver"]),
    ("console", &["api", "registry", "apiserver", "monitoring", "store-client"]),
    ("pod-logs", &["api", "client", "proto"]),
    ("cri-client", &["proto"]),
    ("node-agent", &["api", "client", "cri-client", "proto", "runtime", "network", "dns", "pod-logs"]),
    ("node-sim", &["api", "client", "node-agent"]),
    ("runtime", &["api", "client", "cri-client", "proto", "network"]),
    ("network", &["api", "client", "proto"]),
    ("dns", &["api", "client", "proto", "network"]),
    ("side-process", &[]),
    ("ingress", &["api", "client", "proto", "routes", "side-process"]),
    (
        "node",
        &[
            "api",
            "apiserver",
            "client",
            "dns",
            "ingress",
            "network",
            "node-agent",
            "operations",
            "pod-logs",
            "registry",
            "runtime",
            "side-process",
            "store",
        ],
    ),
    ("test-commands", &["api", "apiserver", "chaos", "client", "kontiki", "operations", "store-client"]),
    // A single-role binary must not contain the installer, which is in `host`.
    ("store-bin", &["store", "store-ctl"]),
    ("apiserver-bin", &["kontiki"]),
    ("scheduler-bin", &["kontiki"]),
    ("controllers-bin", &["kontiki"]),
    ("node-bin", &["kontiki"]),
];

/// Additional allowed dev-dependencies: implementations of the traits that a package calls.
const TESTS_MAY_USE: &[(&str, &[&str])] = &[
    ("store-client", &["store"]),
    ("registry", &["store"]),
    ("apiserver", &["store", "store-client", "client"]),
    ("client", &["registry", "apiserver", "store-client"]),
    ("runtime", &["node-agent"]),
    ("operations", &["kontiki"]),
    ("volume-backups", &["kontiki"]),
    ("node", &["kontiki"]),
];

fn row<'a>(table: &[(&str, &'a [&'a str])], name: &str) -> Option<&'a [&'a str]> {
    table.iter().find(|(of, _)| *of == name).map(|(_, row)| *row)
}

fn faults(package: &Package, ours: &[String]) -> Vec<String> {
    let Some(allowed) = row(MAY_DEPEND_ON, &package.name) else { return Vec::new() };
    let in_tests = row(TESTS_MAY_USE, &package.name).unwrap_or_default();
    let forbidden = |(name, section): &&(String, Section)| {
        let tests = *section == Section::Dev
            && (["test-support", "key-pair"].contains(&name.as_str()) || in_tests.contains(&name.as_str()));
        ours.contains(name) && !allowed.contains(&name.as_str()) && !tests
    };
    let edges = package.dependencies.iter().filter(forbidden);
    edges
        .map(|(name, section)| {
            format!("{}/Cargo.toml: {} -> {name} ({section:?})", package.directory, package.name)
        })
        .collect()
}

#[test]
fn no_package_depends_on_a_higher_layer() {
    let packages = packages().expect("the manifests are readable");
    // `workspace-hack` has no code and only unifies features.
    let has_code = |name: &String| name != "workspace-hack";
    let ours: Vec<String> = packages.iter().map(|p| p.name.clone()).filter(has_code).collect();
    for (name, _) in MAY_DEPEND_ON {
        assert!(ours.iter().any(|of| of == name), "{name} is in the table but not in the workspace");
    }
    // Every package may depend on the packages in proto/support.
    let is_support =
        |name: &String| packages.iter().any(|p| p.name == *name && p.directory.starts_with("proto/support/"));
    let restricted: Vec<String> = ours.into_iter().filter(|name| !is_support(name)).collect();
    let faults: Vec<String> = packages.iter().flat_map(|p| faults(p, &restricted)).collect();
    assert!(faults.is_empty(), "forbidden dependencies:\n{}", faults.join("\n"));
}

#[test]
fn a_forbidden_edge_is_found() {
    let ours = ["store".to_owned(), "scheduler".to_owned()];
    let edge = |section| Package {
        name: "scheduler".into(),
        directory: "control-plane/scheduler".into(),
        dependencies: vec![("store".into(), section)],
    };
    assert_eq!(faults(&edge(Section::Normal), &ours).len(), 1);
    assert_eq!(faults(&edge(Section::Dev), &ours).len(), 1);
}
