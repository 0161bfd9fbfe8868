//! Only the listed files start child processes that they do not wait for on the spot.
//!
//! `Command::output` and `Command::status` are allowed everywhere, because the process ends with the call.

use tidy::{Source, sources_without_tests, tokens::begins};

/// The files that may spawn, fork or daemonize a process, grouped by what ends that process.
const OWNERS: &[&str] = &[
    // Servers that outlive the agent. A new one is a `side_process::Kind`, not another entry here.
    "node-agent/side-process/src/child.rs",
    "node-agent/side-process/src/supervisor.rs",
    // Shims and their children, which are killed through the shim's or the container's cgroup.
    "node-agent/runtime/src/shim/",
    // Backup processes, which run in a limited cgroup and are killed when their task is dropped.
    "node-agent/src/backup/restic.rs",
    // Helpers that the spawning function waits for, or kills when it is dropped.
    "node-agent/network/src/nftables.rs",
    "node-agent/network/src/pod/cni/call.rs",
    "node-agent/network/src/pod/wireguard.rs",
    "node-agent/runtime/src/lsm/apparmor.rs",
    "node-agent/runtime/src/sys/namespaces.rs",
    "node-agent/src/credential_provider/mod.rs",
    // Helpers that are also ended by the death of the agent.
    "node-agent/src/node/shutdown.rs",
    "node-agent/src/sys/freezer.rs",
];

/// Whether a file is part of a running node. `node-agent/host` supervises the main process instead.
fn is_node(path: &str) -> bool {
    path.starts_with("node-agent/") && !path.starts_with("node-agent/host/")
}

fn starts_process(source: &Source) -> bool {
    // `spawn` without an argument is `Command::spawn`.
    const CALLS: [&[&str]; 4] =
        [&[".", "spawn", "(", ")"], &["fork", "(", ")"], &["setsid"], &["daemon", "("]];
    let (tokens, _) = source.tokens();
    (0..tokens.len()).any(|at| CALLS.iter().any(|call| begins(&tokens[at..], call)))
}

#[test]
fn a_node_starts_processes_only_in_their_owners() {
    let mut sources = sources_without_tests().unwrap();
    sources.retain(|source| is_node(&source.path) && starts_process(source));
    let paths: Vec<&str> = sources.iter().map(|source| source.path.as_str()).collect();
    let faults = Vec::from_iter(paths.iter().filter(|path| !OWNERS.iter().any(|of| path.starts_with(of))));
    assert!(
        faults.is_empty(),
        "use side_process::Supervisor, or say in OWNERS what ends the process: {faults:?}"
    );
    let unused = Vec::from_iter(OWNERS.iter().filter(|of| !paths.iter().any(|path| path.starts_with(*of))));
    assert!(unused.is_empty(), "remove these from OWNERS: {unused:?}");
}

#[test]
fn every_way_to_start_a_process_is_found() {
    for (text, is_found) in [
        ("Command::new(binary).spawn()?", true),
        ("unsafe { nix::unistd::fork() }", true),
        ("rustix::process::setsid()?", true),
        ("daemon(false, false)", true),
        ("tasks.spawn(serve()); Command::new(binary).output()", false),
        ("#[cfg(test)] mod tests { command.spawn() }", false),
    ] {
        assert_eq!(starts_process(&Source { path: "a.rs".into(), text: text.into() }), is_found, "{text}");
    }
}
