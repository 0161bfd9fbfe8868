//! Supervises real processes, which are this test binary running [`serve`].

use std::{
    fs, io,
    net::{SocketAddr, TcpListener, UdpSocket},
    os::fd::AsFd,
    path::Path,
    time::Duration,
};

use rustix::process::{PidfdFlags, getpid, pidfd_open};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::{Notify, mpsc},
    time::timeout,
};

use crate::{Child, Kind, Supervisor, kill, running::Running, sockets};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The test harness takes both arguments for filters, of which only the first matches a test.
const KIND: Kind = Kind {
    description: "the test server",
    name: c"kontiki-test",
    argument: "a_process_is_adopted_replaced_and_restarted",
    socket: "test.sock",
    user: 60_589,
    binds_ports: false,
    is_adoptable: true,
};

/// Listens on a TCP port and tells each agent its number. Becomes ready when an agent sends a byte.
async fn serve(child: Child, listener: TcpListener) {
    let ready = Notify::new();
    let follow = async |mut agent: UnixStream| -> io::Result<()> {
        agent.write_u16(listener.local_addr()?.port()).await?;
        loop {
            agent.read_u8().await?;
            ready.notify_one();
        }
    };
    child.run(ready.notified(), follow).await.unwrap();
}

/// A running supervisor. Dropping it is like stopping the agent.
struct Agent {
    processes: mpsc::Receiver<(u32, u16)>,
    _task: tasks::Task<()>,
}

impl Agent {
    fn start(directory: &Path, version: u32, configures: bool) -> Self {
        let supervisor =
            Supervisor { kind: &KIND, directory: directory.into(), settings: format!("version-{version}") };
        let (sender, processes) = mpsc::channel(8);
        let task = tasks::spawn("agent", async move {
            let feed = |pid, mut stream: UnixStream| {
                let sender = sender.clone();
                async move {
                    sender.send((pid, stream.read_u16().await?)).await.unwrap();
                    if configures {
                        stream.write_u8(0).await?;
                    }
                    stream.read_u8().await.map(drop)
                }
            };
            match supervisor.run(supervisor.start().await, feed).await {}
        });
        Self { processes, _task: task }
    }

    /// Returns the PID and the port of the next process that the agent feeds.
    async fn next(&mut self) -> (u32, u16) {
        timeout(TIMEOUT, self.processes.recv()).await.unwrap().unwrap()
    }
}

async fn connect(directory: &Path, socket: &str) -> Running {
    Running::connect(directory, socket).await.unwrap().unwrap().0
}

async fn committed(directory: &Path) -> Vec<u32> {
    Running::find(&KIND, directory).await.unwrap().iter().map(|(running, _)| running.pid).collect()
}

async fn scenario(directory: &Path) {
    let (first, port) = Agent::start(directory, 1, true).next().await;
    let status = fs::read_to_string(format!("/proc/{first}/status")).unwrap();
    assert!(status.contains("Uid:\t60589\t60589\t60589") && status.contains("CapPrm:\t0000000000000000"));
    assert_eq!(Agent::start(directory, 1, true).next().await, (first, port), "the process is adopted");

    // A successor that never becomes ready exits with its agent, and its predecessor stays.
    let mut agent = Agent::start(directory, 2, false);
    assert_eq!(agent.next().await.1, port);
    let successor = connect(directory, &KIND.temporary_socket()).await;
    drop(agent);
    timeout(TIMEOUT, successor.exited()).await.unwrap();
    assert_eq!(committed(directory).await, [first]);

    // A ready successor replaces its predecessor, even under the socket name of version 0.1.0.
    let predecessor = connect(directory, KIND.socket).await;
    fs::rename(directory.join(KIND.socket), directory.join(format!("{first}.sock"))).unwrap();
    let mut agent = Agent::start(directory, 2, true);
    let (second, inherited) = agent.next().await;
    timeout(TIMEOUT, predecessor.exited()).await.unwrap();
    assert_eq!((inherited, committed(directory).await), (port, vec![second]));

    connect(directory, KIND.socket).await.kill().await.unwrap();
    let (third, _) = agent.next().await;
    assert_eq!(committed(directory).await, [third], "a crashed process is restarted");

    // A successor starts over if its predecessor exits before the handover.
    drop(agent);
    let mut agent = Agent::start(directory, 3, false);
    agent.next().await;
    connect(directory, KIND.socket).await.kill().await.unwrap();
    let (fourth, port) = agent.next().await;
    assert_eq!(committed(directory).await, [fourth]);

    drop(agent);
    kill(&KIND, directory).await.unwrap();
    std::net::TcpStream::connect(("127.0.0.1", port)).unwrap_err();
    assert_eq!(fs::read_dir(directory).unwrap().count(), 0);

    // A process that no agent can find exits.
    Agent::start(directory, 3, true).next().await;
    let orphan = connect(directory, KIND.socket).await;
    fs::remove_dir_all(directory).unwrap();
    timeout(TIMEOUT, orphan.exited()).await.unwrap();
}

#[test]
fn a_process_is_adopted_replaced_and_restarted() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    if std::env::args().any(|argument| argument.starts_with("version-")) {
        let open = |mut inherited: crate::Sockets| {
            inherited.tcp.pop().map_or_else(|| TcpListener::bind("127.0.0.1:0"), Ok)
        };
        let (child, listener) = Child::enter(&KIND, open).unwrap();
        return runtime().block_on(serve(child, listener));
    }
    if !rustix::process::geteuid().is_root() {
        test_support::skip("root");
        return;
    }
    runtime().block_on(scenario(&tempfile::tempdir().unwrap().path().join("sockets")));
}

#[test]
fn traffic_between_two_processes_reaches_the_second() {
    let (tcp, udp) = (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let (tcp_address, udp_address) = (tcp.local_addr().unwrap(), udp.local_addr().unwrap());
    let udp_client = UdpSocket::bind("127.0.0.1:0").unwrap();
    udp_client.connect(udp_address).unwrap();
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    let pidfd = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    sockets::send(&ours, sockets::copy(std::process::id(), pidfd.as_fd())).unwrap();
    drop((tcp, udp));
    let tcp_client = std::net::TcpStream::connect(tcp_address).unwrap();
    udp_client.send(b"query").unwrap();

    let received = sockets::receive(&theirs).unwrap();
    let udp_at = |address: SocketAddr| received.udp.iter().find(|one| one.local_addr().unwrap() == address);
    let tcp = received.tcp.iter().find(|one| one.local_addr().unwrap() == tcp_address).unwrap();
    assert_eq!(tcp.accept().unwrap().1, tcp_client.local_addr().unwrap());
    assert_eq!(udp_at(udp_address).unwrap().recv(&mut [0; 8]).unwrap(), 5);
    assert!(udp_at(udp_client.local_addr().unwrap()).is_none(), "a connected socket is not a server");
}
