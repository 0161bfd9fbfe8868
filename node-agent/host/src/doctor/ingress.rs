//! Checks the ingress proxy of this machine.

use std::{
    fs,
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
};

use super::{Fault, Finding, Skip, Subject, Verdict, probe};

pub(super) fn check(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.node()?;
    let port = node.ingress_ports[0];
    let (_, pid) =
        listeners().into_iter().find(|(listening, _)| *listening == port).ok_or(Skip::NoIngress)?;
    // The proxy rejects an invalid request itself, so no application is involved.
    let mut stream = TcpStream::connect_timeout(&(node.address, port).into(), probe::REQUEST_TIMEOUT)
        .map_err(|why| Skip::Send("a request", why))?;
    let response = stream
        .set_read_timeout(Some(probe::REQUEST_TIMEOUT))
        .and_then(|()| stream.write_all(b"? ? ?\r\n\r\n"))
        .and_then(|()| stream.read(&mut [0]));
    let finding = response.is_err_and(|why| why.kind() == ErrorKind::WouldBlock).then(|| {
        let problem =
            format!("The ingress proxy does not respond on port {port}: it is paused or overloaded");
        Finding::new(problem, format!("kill -CONT {pid}   # if that does not help: kill -KILL {pid}"))
            .of(Fault::Port)
    });
    Ok(Verdict::new(format!("responds on port {port}"), finding))
}

/// Returns the TCP ports on which the proxy listens. It has none until there is an Ingress or a Gateway.
pub(super) fn ports() -> Vec<u16> {
    let mut ports: Vec<u16> = listeners().into_iter().map(|(port, _)| port).collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// Returns the port and process ID of each of the proxy's TCP listeners.
fn listeners() -> Vec<(u16, u32)> {
    let is_proxy = |pid: &u32| {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command.split('\0').nth(1) == Some("ingress-proxy")
    };
    let listener = |line: &str| {
        let port = line.split_whitespace().nth(3)?.rsplit(':').next()?.parse().ok()?;
        let mut pids = line.split(',').filter_map(|part| part.strip_prefix("pid=")?.parse().ok());
        Some((port, pids.find(is_proxy)?))
    };
    probe::run(&["ss", "-Htlnp"]).unwrap_or_default().lines().filter_map(listener).collect()
}
