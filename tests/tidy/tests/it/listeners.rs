//! Product code accepts connections only through the `listener` crate.

use tidy::{Source, sources_without_tests};

const LOOP: &str = "its own accept loop";
const UNLIMITED: &str = "no connection limit";

/// Path prefixes that may accept connections in another way.
const ALLOWED: &[(&str, &str)] = &[
    ("proto/support/listener/", UNLIMITED),
    // The simulated network has no sockets, and the fixture's proxies only carry a test's own connections.
    ("control-plane/src/simulation/", LOOP),
    ("control-plane/src/testing/", LOOP),
    // A chaos run must fail, not retry, if it runs out of file descriptors.
    ("control-plane/test-commands/src/chaos/", LOOP),
    // A blocking call that receives one terminal from a new container.
    ("node-agent/runtime/src/shim/io.rs", LOOP),
    // A side process follows one agent at a time, on a socket that only root can reach.
    ("node-agent/side-process/src/child.rs", LOOP),
    // The proxy limits connections by the memory that they share with requests.
    ("node-agent/ingress/src/listen/tcp.rs", UNLIMITED),
    // Unix sockets that only root can reach.
    ("node-agent/runtime/src/server/", UNLIMITED),
    ("node-agent/runtime/src/shim/mod.rs", UNLIMITED),
    ("node-agent/src/sys/socket.rs", UNLIMITED),
];

/// Receivers of other methods named `accept`: join invitations, TLS acceptors, SPDY connections and streams,
/// and the agent's in-process queue. `self` is a socket only in an implementation of `listener::Socket`.
const NOT_SOCKETS: &[&str] = &["invitation", "self", "acceptor", "connection", "incoming", "stream", "local"];

/// Returns the line and kind of each way to accept connections outside tests.
fn uses(source: &Source) -> Vec<(usize, &'static str)> {
    let all = source.tokens().0;
    let words: Vec<&str> = all.iter().map(|token| token.text).collect();
    let kind = |at: usize| match &words[at..] {
        [receiver, ".", "accept", "(", ")", ..] => (!NOT_SOCKETS.contains(receiver)).then_some(LOOP),
        ["listener" | "socket", ".", "incoming", "(", ..]
        | ["TcpListener" | "UnixListener" | "net", ":", ":", "accept" | "accept_with", ..]
        | ["axum", ":", ":", "serve", ..]
        | ["poll_accept" | "accept4" | "serve_with_shutdown", ..]
        | ["TcpListenerStream" | "UnixListenerStream" | "TcpIncoming", ..] => Some(LOOP),
        ["accept_unlimited" | "incoming_unlimited", ..] => Some(UNLIMITED),
        _ => None,
    };
    (0..all.len()).filter_map(|at| Some((all[at].line, kind(at)?))).collect()
}

#[test]
fn connections_are_accepted_only_by_the_listener() {
    let (mut faults, mut unused) = (Vec::new(), ALLOWED.to_vec());
    for source in sources_without_tests().unwrap() {
        for (line, kind) in uses(&source) {
            let allows = |(path, allowed): &(&str, &str)| source.path.starts_with(path) && *allowed == kind;
            unused.retain(|entry| !allows(entry));
            if !ALLOWED.iter().any(allows) {
                faults.push(format!("{}:{line}: {kind}", source.path));
            }
        }
    }
    assert!(faults.is_empty(), "use listener::Listener:\n{}", faults.join("\n"));
    assert!(unused.is_empty(), "remove these from ALLOWED: {unused:?}");
}

#[test]
fn every_way_to_accept_is_found() {
    let count = |text: &str| uses(&Source { path: "a.rs".into(), text: text.into() }).len();
    for text in [
        "self.socket.accept().await",
        "TcpListener::bind(address)?.accept()",
        "TcpListener::accept(&socket)",
        "for stream in listener.incoming() {}",
        "socket.poll_accept(context)",
        "UnixListenerStream::new(socket)",
        "TcpIncoming::from(socket)",
        "axum::serve(socket, router)",
        "listener::accept_unlimited(&socket)",
    ] {
        assert_eq!(count(text), 1, "{text}");
        assert_eq!(count(&format!("#[cfg(test)] mod tests {{ {text} }}")), 0, "{text}");
    }
    assert_eq!(count("invitation.accept().await; tls.accept(stream); listener.next().await;"), 0);
}
