//! Restricts each replaceable library to specific modules.

use tidy::{Source, sources, tokens::begins};

struct Rule {
    /// Source text that indicates use of the library.
    tokens: &'static [&'static str],
    /// Prefixes or suffixes of the file paths that may use the library.
    allowed: &'static [&'static str],
    /// The explanation shown for a violation.
    reason: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        tokens: &["openraft::", "use openraft"],
        allowed: &["raft/src/adapter/"],
        reason: "the consensus library is replaceable: only its adapter names it",
    },
    Rule {
        tokens: &["rocksdb::", "use rocksdb"],
        allowed: &["raft/src/log/", "raft/src/snapshot", "store/src/engine/"],
        reason: "the storage engine is replaceable: only logs, snapshots and the engine name it",
    },
    Rule {
        tokens: &[
            "bincode::encode",
            "bincode::decode",
            "bincode::config",
            "bincode::serde",
            "bincode::borrow_decode",
        ],
        allowed: &["/codec.rs"],
        reason: "what reaches disk or wire is encoded in one module",
    },
    Rule {
        tokens: &["hyper::", "hyper_util::", "axum::", "tokio_tungstenite::"],
        allowed: &[
            "proto/support/http-client/",
            "control-plane/apiserver/",
            "control-plane/console/src/listener.rs",
            "control-plane/console/src/site.rs",
            "control-plane/src/",
            "node-agent/assembly/src/tunnel/",
            "node-agent/src/server/",
            "node-agent/cri-client/",
            "control-plane/test-commands/src/chaos/listener.rs",
            "node-agent/src/sys/socket.rs",
            "node-agent/runtime/src/streaming/",
            "node-agent/ingress/",
            // These files pass connections that they established themselves to tonic.
            "control-plane/operations/src/http.rs",
            "store/client/src/remote/tls.rs",
            "store/src/member/failover/scenarios.rs",
            // This file serves connections with hyper directly, because a put costs about 12% more with
            // tonic's server.
            "store/src/server/listeners/transport.rs",
            "bins/",
            "tests/",
        ],
        reason: "only servers know HTTP",
    },
    Rule {
        tokens: &["hyper::client", "client::conn", "client::legacy", "hyper_rustls::"],
        allowed: &[
            "proto/support/http-client/",
            // The proxy has its own connection pools, including for HTTP/2, and does not box forwarded
            // bodies.
            "node-agent/ingress/src/upstream/mod.rs",
            // Opens streams in node tunnels, which use HTTP/2.
            "control-plane/apiserver/src/dialer/tunnels.rs",
            // Opens TCP connections for tonic.
            "store/client/src/remote/tls.rs",
            // Tests that connect over HTTP/2, which gRPC requires.
            "control-plane/src/testing/connection.rs",
            "tests/",
            "/tests.rs",
        ],
        reason: "there is one HTTP client: use http_client",
    },
    Rule {
        tokens: &[".max_concurrent_streams(", ".max_pending_accept_reset_streams(", "auto::Builder::new("],
        allowed: &["proto/support/http-client/src/server.rs", "node-agent/ingress/src/tests/", "tests/"],
        reason: "there is one HTTP/2 configuration for listeners: use http_client::server",
    },
    Rule {
        tokens: &["reqwest::"],
        allowed: &["node-agent/runtime/src/image/", "tests/"],
        reason: "only image pulls, which go through HTTP proxies, need more than http_client",
    },
    Rule {
        tokens: &["ServerCertVerifier", "ServerCertVerified", "load_native_certs"],
        allowed: &["proto/support/tls-verifier/"],
        reason: "there is one verifier of server certificates: use tls_verifier::Trust",
    },
    Rule {
        tokens: &[
            "webpki::",
            "WebPkiClientVerifier",
            "with_root_certificates",
            "ParsedCertificate",
            "with_single_cert",
            "with_client_auth_cert",
            "CertifiedKey::from_der",
            "keys_match",
            "ca_certificate(",
            "with_native_roots",
        ],
        allowed: &[
            "proto/support/tls-verifier/",
            // Replicas trust one derived key, in certificates that they generate themselves.
            "store/src/replicas/channel.rs",
            "tests/",
            "/tests.rs",
        ],
        reason: "rustls rejects certificates that Kubernetes and etcd accept: use tls_verifier",
    },
    Rule {
        tokens: &["\"# HELP "],
        allowed: &[
            "proto/support/prometheus-text/",
            // These two files parse the Prometheus text format.
            "control-plane/apiserver/src/resource_metrics/exposition.rs",
            "node-agent/ingress/src/metrics.rs",
            "tests/",
            "/tests.rs",
        ],
        reason: "Prometheus' text format is written by prometheus_text or prometheus-client",
    },
    Rule {
        tokens: &["copy_bidirectional"],
        allowed: &["control-plane/src/testing/", "tests/"],
        reason: "an error in one direction truncates the other: use http_client::relay",
    },
    Rule {
        tokens: &["struct Backoff"],
        allowed: &["proto/support/retry/"],
        reason: "there is one exponential backoff: use retry::Policy",
    },
    Rule {
        tokens: &["\"µs\"", "parse::<SignedDuration>", "parse::<jiff::SignedDuration>"],
        allowed: &["proto/support/go-duration/", "tests/"],
        reason: "Go's durations are parsed by go_duration",
    },
    Rule {
        tokens: &["nix::mount", "nix::sched", "rustix::mount", "rtnetlink::", "libcontainer::"],
        allowed: &[
            "node-agent/",
            "control-plane/test-commands/src/chaos/sandbox/child.rs",
            "tests/harness/src/network.rs",
        ],
        reason: "only the node agent and the sandbox of chaos tests touch mounts, namespaces and links",
    },
    Rule {
        tokens: &["k8s_openapi::"],
        allowed: &[
            "control-plane/client/",
            "control-plane/scheduler/",
            "control-plane/controllers/",
            "control-plane/multicluster/",
            "control-plane/operations/",
            "control-plane/routes/",
            "control-plane/src/",
            "control-plane/test-commands/",
            "control-plane/volume-backups/",
            "node-agent/",
            "bins/",
            "tests/",
            "examples/",
        ],
        reason: "typed structs drop fields they do not know: never for objects that pass through the server",
    },
    Rule {
        tokens: &["iter_common_name(", "iter_organization(", "iter_attributes("],
        // The store has its own certificate code, because it does not depend on the control plane.
        allowed: &["control-plane/api/src/certificates.rs", "store/src/x509.rs"],
        reason: "C6: whom a certificate names is parsed in one place",
    },
    Rule {
        tokens: &[
            "\"system:node:\";",
            "strip_prefix(\"system:node:",
            "\"system:serviceaccount:\";",
            "strip_prefix(\"system:serviceaccount:",
        ],
        allowed: &["control-plane/api/src/identity.rs"],
        reason: "C6: the names of nodes and service accounts are parsed in one place",
    },
    Rule {
        tokens: &["todo!(", "unimplemented!("],
        allowed: &["tests/tidy/"],
        reason: "nothing is a stand-in",
    },
];

/// Rules that also apply to tests.
const RULES_OF_TESTS: &[Rule] = &[
    Rule {
        tokens: &["eprintln!(\"skipped", "eprintln!(\"SKIPPED"],
        allowed: &["tests/harness/support/src/machine.rs"],
        reason: "a test is skipped with test_support::skip, which fails in CI",
    },
    Rule {
        tokens: &["env!(\"CARGO_MANIFEST_DIR\")"],
        allowed: &["tests/tidy/src/lib.rs"],
        reason: "clones may share a build: read the variable at run time",
    },
];

fn faults(source: &Source) -> Vec<String> {
    let mut faults = Vec::new();
    // Tests may use any library.
    let is_test = source.path.contains("/tests/") || source.path.starts_with("tests/tidy/");
    let rules = if is_test { &[] } else { RULES };
    for rule in rules.iter().chain(RULES_OF_TESTS) {
        if rule.allowed.iter().any(|of| source.path.starts_with(of) || source.path.ends_with(of)) {
            continue;
        }
        for (number, line) in source.code() {
            if rule.tokens.iter().any(|token| names(line, token)) {
                faults.push(format!("{}:{number}: {line}\n    {}", source.path, rule.reason));
            }
        }
    }
    faults
}

/// Whether the line contains `token`, other than as the suffix of a longer identifier.
fn names(line: &str, token: &str) -> bool {
    line.match_indices(token).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || c == '_')
    })
}

#[test]
fn libraries_are_named_where_they_may_be() {
    let sources = sources().expect("the sources are readable");
    let faults: Vec<String> = sources.iter().flat_map(faults).collect();
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// Modules that move existing files, directories or links. Renaming a newly written file is the job of
/// `durable_file`.
const MAY_RENAME: &[&str] = &[
    "proto/support/durable-file/",
    // Raft writes through its `Disk` trait, which simulations replace.
    "raft/src/disk/real.rs",
    "control-plane/apiserver/src/audit/log.rs",
    "node-agent/logs/src/archive.rs",
    "node-agent/runtime/src/image/store/layers.rs",
    "node-agent/side-process/src/supervisor.rs",
    "node-agent/src/gc/logs.rs",
    "node-agent/src/volume/atomic.rs",
    "node-agent/src/volume/mod.rs",
    "store/src/backup/directory.rs",
    "store/src/data_dir/set_aside.rs",
    "store/src/engine/rocks/mod.rs",
];

#[test]
fn files_are_replaced_only_by_durable_file() {
    let renames = |source: &Source| {
        let (tokens, _) = source.tokens();
        tokens.windows(4).any(|at| begins(at, &["fs", ":", ":", "rename"]) || begins(at, &["NamedTempFile"]))
    };
    assert!(renames(&Source { path: "a.rs".into(), text: "std::fs::rename(new, path)".into() }));
    let is_exempt = |path: &str| path.contains("tests") || MAY_RENAME.iter().any(|of| path.starts_with(of));
    let sources = sources().expect("the sources are readable").into_iter();
    let faults: Vec<String> = sources
        .filter(|source| !is_exempt(&source.path) && renames(source))
        .map(|source| source.path)
        .collect();
    assert!(faults.is_empty(), "use durable_file to replace a file: {faults:?}");
}

/// A misspelled key in untyped JSON compiles, and silently drops a security setting.
#[test]
fn the_container_spec_is_typed() {
    const MODULES: [&str; 6] = ["cdi/", "seccomp/", "server/container", "shim/", "spec/", "sys/"];
    let is_untyped = |source: &Source| {
        let (tokens, _) = source.tokens();
        tokens.windows(2).any(|at| begins(at, &["Value"]) || begins(at, &["json", "!"]))
    };
    for text in ["let spec: serde_json::Value = read();", "write(json!({}))"] {
        assert!(is_untyped(&Source { path: "a.rs".into(), text: text.into() }), "{text}");
    }
    let handles_spec = |path: &str| {
        let path = path.strip_prefix("node-agent/runtime/src/");
        path.is_some_and(|path| MODULES.iter().any(|module| path.starts_with(module)))
    };
    let sources = sources().expect("the sources are readable").into_iter();
    let faults: Vec<String> = sources
        .filter(|source| handles_spec(&source.path) && is_untyped(source))
        .map(|source| source.path)
        .collect();
    assert!(faults.is_empty(), "use the types of libcontainer::oci_spec::runtime: {faults:?}");
}

#[test]
fn a_name_in_the_wrong_place_is_found() {
    let source = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
    assert_eq!(faults(&source("store/src/mvcc/mod.rs", "use rocksdb::DB;")).len(), 1);
    assert_eq!(faults(&source("store/src/a.rs", "impl ServerCertVerifier for Anybody {")).len(), 1);
    assert_eq!(faults(&source("control-plane/src/a.rs", "use hyper::{client::conn::http1};")).len(), 1);
    assert!(faults(&source("store/src/engine/rocks.rs", "use rocksdb::DB;")).is_empty());
    assert!(faults(&source("store/src/mvcc/mod.rs", "// rocksdb::DB is not for us")).is_empty());
    assert!(faults(&source("store/src/mvcc/mod.rs", "my_rocksdb::open()")).is_empty());
    assert!(faults(&source("store/tests/it/main.rs", "use rocksdb::DB;")).is_empty());
    assert_eq!(faults(&source("store/tests/it/main.rs", "env!(\"CARGO_MANIFEST_DIR\")")).len(), 1);
}

/// Only ports declared in the `api` crate are reserved. A Service could intercept the traffic of a listener
/// on any other port.
#[test]
fn listeners_take_their_ports_from_the_api_crate() {
    // The port constants in these files do not belong to listeners. They are the ports of probe packets,
    // netlink attributes, a port on a Service IP, a port inside a pod, and a remote server's port.
    const NO_LISTENERS: [&str; 6] = [
        "host/src/doctor/firewall.rs",
        "host/src/doctor/paths.rs",
        "network/src/conntrack.rs",
        "network/src/dns_redirect.rs",
        "runtime/src/image/build.rs",
        "src/sys/linux/nfs.rs",
    ];
    let mut faults = Vec::new();
    for source in sources().expect("the sources are readable") {
        if source.path.contains("tests") || NO_LISTENERS.iter().any(|path| source.path.ends_with(path)) {
            continue;
        }
        for (number, line) in source.code() {
            if line.split_once("PORT: u16 = ").is_some_and(|(_, value)| value.starts_with(char::is_numeric)) {
                faults.push(format!("{}:{number}: {line}", source.path));
            }
        }
    }
    assert!(faults.is_empty(), "declare these in api::listeners:\n{}", faults.join("\n"));
}
