//! Sends requests from each node to the Services and to DNS. A failure is a violation unless an active fault
//! allows it.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream, UdpSocket},
    os::fd::AsFd,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::ensure;
use harness::process::run;
use harness::workloads::{Monitor, NAMESPACE, SERVICES};
use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::cluster_faults::{cluster::Member, limits};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Request {
    /// A request to the Service whose pods are stable.
    Steady,
    /// A request to the Service whose pods are continuously replaced.
    Rolled,
    /// A DNS query for the stable Service.
    Dns,
}

impl Request {
    pub const ALL: [Self; 3] = [Self::Steady, Self::Rolled, Self::Dns];
}

/// The destination of each kind of request.
#[derive(Clone, Copy)]
pub struct Addresses {
    pub steady: Ipv4Addr,
    pub rolled: Ipv4Addr,
    pub dns: Ipv4Addr,
}

/// For each kind of request, the time until which failures are allowed.
type Excuses = Mutex<BTreeMap<Request, Instant>>;

/// Sends requests until it is dropped.
pub struct Traffic {
    excuses: Arc<Excuses>,
}

impl Traffic {
    pub fn start(agents: &[Member], addresses: Addresses, monitor: &Monitor) -> anyhow::Result<Self> {
        let traffic = Self { excuses: Arc::default() };
        // Tolerate failures at first, because the pods have only just become ready.
        traffic.excuse(&Request::ALL, limits::AFTERMATH / 3);
        for agent in agents {
            for request in Request::ALL {
                let namespace = File::open(format!("/run/netns/{}", agent.namespace))?;
                let (node, excuses, monitor) =
                    (agent.name.clone(), Arc::downgrade(&traffic.excuses), monitor.clone());
                std::thread::spawn(move || {
                    match move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)) {
                        Ok(()) => repeat(&node, request, addresses, &excuses, &monitor),
                        Err(why) => {
                            monitor.report("traffic", format!("cannot enter the network of {node}: {why}"))
                        }
                    }
                });
            }
        }
        Ok(traffic)
    }

    /// Allows these requests to fail if they are in flight or start within `duration`.
    pub fn excuse(&self, requests: &[Request], duration: Duration) {
        self.excuses.lock().extend(requests.iter().map(|request| (*request, Instant::now() + duration)));
    }
}

fn repeat(node: &str, request: Request, addresses: Addresses, excuses: &Weak<Excuses>, monitor: &Monitor) {
    let mut has_reported = false;
    loop {
        let begin = Instant::now();
        let response = match request {
            Request::Steady => get(addresses.steady),
            Request::Rolled => get(addresses.rolled),
            Request::Dns => resolve(addresses),
        };
        let Some(excused_until) = excuses.upgrade().map(|all| all.lock().get(&request).copied()) else {
            return;
        };
        match response {
            Ok(()) => {
                has_reported = false;
                monitor.count("requests answered");
            }
            Err(_) if excused_until.is_some_and(|until| begin < until) => {
                monitor.count("requests failed in faults")
            }
            Err(why) => {
                monitor.count("requests failed without excuse");
                if !std::mem::replace(&mut has_reported, true) {
                    let why = format!("{why}\n{}", describe_routing(request, addresses));
                    monitor.report(
                        "traffic",
                        format!("{request:?} from {node} failed after {:?}: {why}", begin.elapsed()),
                    );
                }
            }
        }
        std::thread::sleep(limits::REQUEST_PAUSE);
    }
}

/// Describes a Service's endpoints and unreplied conntrack entries on the node whose network namespace this
/// thread is in. The entries matter because a new connection from the same source port goes to the old
/// entry's endpoint.
fn describe_routing(request: Request, addresses: Addresses) -> String {
    let service = match request {
        Request::Steady => addresses.steady,
        Request::Rolled => addresses.rolled,
        Request::Dns => addresses.dns,
    };
    let (service, rules) = (format!("{service} "), run("nft list ruleset").unwrap_or_default());
    let connections = std::fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap_or_default();
    let lines = rules.lines().chain(connections.lines().filter(|line| line.contains("UNREPLIED")));
    lines
        .filter(|line| line.contains(&service))
        .take(limits::LOG_LINES_SHOWN * 2)
        .collect::<Vec<_>>()
        .join("\n")
}

fn get(service: Ipv4Addr) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect_timeout(&(service, 80).into(), limits::REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(limits::REQUEST_TIMEOUT))?;
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.contains(" 200 "), "the answer is {response:?}");
    Ok(())
}

fn resolve(addresses: Addresses) -> anyhow::Result<()> {
    // Build a DNS query: a header with one question, the name, type A and class IN.
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [SERVICES[0], NAMESPACE, "svc", "cluster", "local", ""] {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(limits::REQUEST_TIMEOUT))?;
    socket.connect((addresses.dns, 53))?;
    socket.send(&query)?;
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer)?;
    let response = &buffer[..length];
    let has_address = response.windows(4).any(|four| four == addresses.steady.octets());
    ensure!(has_address, "the answer is {response:02x?}");
    Ok(())
}
