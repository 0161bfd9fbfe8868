//! etcdctl on three members: transfers leadership, then adds and removes a fourth member.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::etcd::server::{TestServer, directory};
use store::{ClusterState, Listeners, Options, Server};
use test_support::{program, skip};

/// Timeout for an awaited condition.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A member's bound peer and client sockets.
struct Sockets {
    peer: TcpListener,
    client: TcpListener,
}

impl Sockets {
    fn bind() -> Self {
        let bind = || TcpListener::bind("127.0.0.1:0").expect("there is a free port");
        Self { peer: bind(), client: bind() }
    }

    fn peer_url(&self) -> String {
        format!("http://{}", self.peer.local_addr().expect("it is bound"))
    }

    /// Returns the client address as `host:port`.
    fn address(&self) -> String {
        self.client.local_addr().expect("it is bound").to_string()
    }

    async fn start(self, options: Options) -> Server {
        let options = options.configure(|it| {
            it.listen_peer = vec![self.peer.local_addr().expect("it is bound")];
            it.client_urls = vec![format!("http://{}", self.address())];
            it.free_bytes_min = 0;
        });
        let listeners = Listeners::new(vec![self.peer], vec![self.client]);
        Server::start_on(options, listeners).await.expect("it starts")
    }
}

/// Runs etcdctl. Returns its stdout on success and its stderr on failure.
async fn execute(program: &PathBuf, endpoints: &str, line: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command.env("ETCDCTL_API", "3").args(["--endpoints", endpoints]).args(line.split_whitespace());
    let output = tokio::task::spawn_blocking(move || command.output());
    let output = output.await.expect("it runs").expect("etcdctl starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Retries an etcdctl command until it succeeds.
async fn run_with_retries(program: &PathBuf, endpoints: &str, line: &str) -> String {
    let attempt = async || execute(program, endpoints, line).await;
    harness::retry(WAIT_TIMEOUT, Duration::from_millis(100), attempt).await.expect(line)
}

async fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let begin = Instant::now();
    while !is_so() {
        assert!(begin.elapsed() < WAIT_TIMEOUT, "in vain until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_moves_the_leadership_and_changes_members() {
    let Some(etcdctl) = program("etcdctl") else { return skip("etcdctl") };
    let scratch = directory().expect("the temporary directory is writable");
    let sockets = ["a", "b", "c"].map(|name| (name, Sockets::bind()));
    let mut urls: BTreeMap<_, _> =
        sockets.iter().map(|(name, sockets)| ((*name).to_owned(), sockets.peer_url())).collect();
    let all = sockets.iter().map(|(_, sockets)| sockets.address()).collect::<Vec<_>>().join(",");
    let mut servers = Vec::new();
    for (name, sockets) in sockets {
        let address = sockets.address();
        let options = Options::member(name, scratch.path().join(name), urls.clone());
        servers.push((sockets.start(options).await, address));
    }
    assert_eq!(run_with_retries(&etcdctl, &all, "put k v").await, "OK\n");

    let leads = |server: &Server| server.handle().leadership_now().is_self;
    // On a busy machine, the leader may have changed since the write.
    wait_until("a leader is elected", || servers.iter().any(|(server, _)| leads(server))).await;
    let (_, leader) = servers.iter().find(|(server, _)| leads(server)).expect("one leads");
    let (heir, _) = servers.iter().find(|(server, _)| !leads(server)).expect("one leads");
    let heir_id = heir.handle().member_id().0;
    let moved = execute(&etcdctl, leader, &format!("move-leader {heir_id:x}")).await;
    assert!(moved.as_ref().is_ok_and(|printed| printed.contains("Leadership transferred")), "{moved:?}");
    wait_until("the heir leads", || leads(heir)).await;

    let fourth = Sockets::bind();
    let add = format!("member add d --learner --peer-urls={}", fourth.peer_url());
    let added = execute(&etcdctl, &all, &add).await.expect("it can be added");
    let id = added.split_whitespace().nth(1).expect("it says which").to_owned();
    urls.insert("d".to_owned(), fourth.peer_url());
    let options = Options::member("d", scratch.path().join("d"), urls);
    let _fourth = fourth.start(options.configure(|it| it.cluster_state = ClusterState::Existing)).await;
    let promoted = run_with_retries(&etcdctl, &all, &format!("member promote {id}")).await;
    assert!(promoted.contains(&format!("{id} promoted in cluster")), "{promoted}");
    let members = heir.handle().raft().status().members;
    let url = &members[&heir.handle().member_id()].0.peer_url;
    let updated = execute(&etcdctl, &all, &format!("member update {heir_id:x} --peer-urls={url}")).await;
    assert!(updated.as_ref().is_ok_and(|printed| printed.contains("updated in cluster")), "{updated:?}");
    let members = execute(&etcdctl, &all, "member list").await.expect("they are known");
    assert_eq!(members.lines().filter(|line| line.ends_with(", false")).count(), 4, "{members}");
    let removed = execute(&etcdctl, &all, &format!("member remove {id}")).await.expect("it can be removed");
    assert!(removed.contains(&format!("{id} removed from cluster")), "{removed}");
}

/// `make-mirror` copies keys to another store until it is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_mirrors_one_store_into_another() {
    let Some(etcdctl) = program("etcdctl") else { return skip("etcdctl") };
    let (from, to) =
        (TestServer::ours().await.expect("it starts"), TestServer::ours().await.expect("it starts"));
    execute(&etcdctl, &from.address, "put before 1").await.expect("it is written");
    let mut mirror = Command::new(&etcdctl);
    mirror.env("ETCDCTL_API", "3").args(["--endpoints", &from.address, "make-mirror", &to.address]);
    let mut mirror = mirror.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("etcdctl starts");
    let begin = Instant::now();
    for (key, value) in [("before", "1"), ("after", "2")] {
        if key == "after" {
            execute(&etcdctl, &from.address, "put after 2").await.expect("it is written");
        }
        while execute(&etcdctl, &to.address, &format!("get {key}")).await != Ok(format!("{key}\n{value}\n")) {
            assert!(begin.elapsed() < WAIT_TIMEOUT, "{key} does not arrive");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    mirror.kill().expect("it still runs");
    mirror.wait().expect("it has ended");
}
