//! Tests the binary's scripting interface: exit codes, stdin, environment variables and shell completion.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is how a test fails")]

use std::io::Write;
use std::net::TcpListener;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use store::{Listeners, Options, Server};
use tokio::io::AsyncBufReadExt;

struct Member {
    _server: Server,
    _directory: tempfile::TempDir,
    url: String,
}

async fn start() -> Member {
    let directory = tempfile::tempdir().unwrap();
    let client = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", client.local_addr().unwrap());
    let options = Options::single(directory.path()).configure(|it| {
        it.client_urls = vec![url.clone()];
        it.free_bytes_min = 0;
    });
    let listeners = Listeners::new(Vec::new(), vec![client]);
    let server = Server::start_on(options, listeners).await.unwrap();
    server.handle().raft().read_index().await.unwrap();
    Member { _server: server, _directory: directory, url }
}

fn program() -> Command {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kontiki-store"));
    program.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    program
}

async fn output(mut program: Command, input: &'static str) -> Output {
    let run = move || {
        let mut child = program.spawn().unwrap();
        // The write can fail if the process exits before reading stdin.
        drop(child.stdin.take().unwrap().write_all(input.as_bytes()));
        child.wait_with_output().unwrap()
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

/// Runs the binary and returns its stdout, stderr and exit code.
async fn run(url: &str, line: &str, input: &'static str) -> (String, String, i32) {
    let mut program = program();
    program.env("ETCDCTL_ENDPOINTS", url).args(line.split_whitespace());
    let output = output(program, input).await;
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr), output.status.code().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_and_exit_codes_report_the_outcome() {
    let member = start().await;
    let url = &member.url;
    assert_eq!(run(url, "put a", "from a pipe").await, ("OK\n".to_owned(), String::new(), 0));
    assert_eq!(run(url, "get a", "").await.0, "a\nfrom a pipe\n");
    let gos = "get --prefix=true --hex=false --insecure-skip-tls-verify=true";
    assert_eq!(run(url, gos, "").await.0, "a\nfrom a pipe\n");
    for (line, input, code, complaint) in [
        ("lease revoke 77", "", 1, "Error: failed to revoke lease (etcdserver: requested lease not found)\n"),
        ("kv get a", "", 2, "omit 'kv', as in 'kontiki-store get'"),
        ("get a --nonsense", "", 2, "unexpected argument"),
        ("get a -w nonsense", "", 4, "invalid value 'nonsense'"),
        ("txn", "nonsense\n", 3, "Error: malformed comparison: nonsense\n"),
        ("watch -i", "nonsense\n", 3, "error reading watch request line: EOF"),
        ("endpoint status -w protobuf", "", 4, "Error: protobuf is not supported"),
        ("get", "", 128, "Error: specify a key"),
        ("lock l false", "", 1, "exit status 1"),
    ] {
        let (_, stderr, exit) = run(url, line, input).await;
        assert!(exit == code && stderr.contains(complaint), "{line}: {exit}, {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_member_is_not_waited_for() {
    // The kernel accepts the connection, but no server responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = silent.local_addr().unwrap().to_string();
    let (_, stderr, exit) = run(&url, "get a --command-timeout 100ms", "").await;
    assert!(exit == 1 && stderr.starts_with("Error: context deadline exceeded"), "{exit}: {stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_arguments_are_read_from_the_environment() {
    let member = start().await;
    run(&member.url, "put a 1", "").await;
    let mut watch = program();
    watch.env("ETCDCTL_ENDPOINTS", &member.url).env("ETCDCTL_WATCH_KEY", "a");
    // `watch` exits if the command that it runs for each event fails.
    watch.args(["watch", "--rev", "1", "--", "sh", "-c", "echo $ETCD_WATCH_KEY $ETCD_WATCH_VALUE; false"]);
    let output = output(watch, "").await;
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "PUT\na\n1\n\"a\" \"1\"\n");
    assert_eq!(output.status.code(), Some(1));
}

/// Builds the command for a single-member cluster that listens on the `client` URL.
fn lone_member(client: &str, directory: &std::path::Path) -> Command {
    let peer = format!("http://{}", free());
    let mut member = Command::new(env!("CARGO_BIN_EXE_kontiki-store"));
    member.args(["--name", "one", "--data-dir"]).arg(directory);
    member.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
    member.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    member.args(["--initial-cluster", &format!("one={peer}")]);
    member.stdin(Stdio::null());
    member
}

fn free() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_blocked_stderr_serves_and_stops() {
    let (unread, mut full) = std::io::pipe().unwrap();
    let stderr = full.try_clone().unwrap();
    // Keep the pipe full until its read end is closed.
    std::thread::spawn(move || while full.write(&[b'x'; 4096]).is_ok() {});
    let (directory, client) = (tempfile::tempdir().unwrap(), format!("http://{}", free()));
    let mut member = lone_member(&client, directory.path());
    member.args(["--log-level", "debug"]).stderr(stderr);
    let mut member = tokio::process::Command::from(member).kill_on_drop(true).spawn().unwrap();
    let served = async {
        while run(&client, "endpoint health", "").await.2 != 0 {}
        for _ in 0..20 {
            assert_eq!(run(&client, "put a 1", "").await.2, 0);
        }
    };
    tokio::time::timeout(Duration::from_secs(60), served).await.expect("it does not serve");
    assert!(Command::new("kill").arg(member.id().unwrap().to_string()).status().unwrap().success());
    let ended = tokio::time::timeout(Duration::from_secs(20), member.wait()).await;
    assert_eq!(ended.expect("it does not stop").unwrap().code(), Some(0));
    drop(unread);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_lines_of_a_log_are_written_without_colours() {
    let (directory, client) = (tempfile::tempdir().unwrap(), format!("http://{}", free()));
    let mut member = lone_member(&client, directory.path());
    let refused = member.env("ETCD_UNSAFE_NO_FSYNC", "true").output().unwrap();
    let stderr = String::from_utf8(refused.stderr).unwrap();
    assert!(stderr.starts_with("Error: ") && stderr.contains("unsafe-no-fsync"), "{stderr}");

    let mut member = lone_member(&client, directory.path());
    member.args(["--enable-pprof"]).stderr(Stdio::piped());
    let member = member.spawn().unwrap();
    let stop = member.id().to_string();
    let healthy = async { while run(&client, "endpoint health", "").await.2 != 0 {} };
    tokio::time::timeout(Duration::from_secs(60), healthy).await.expect("it does not serve");
    assert!(Command::new("kill").arg(stop).status().unwrap().success());
    let stderr = String::from_utf8(member.wait_with_output().unwrap().stderr).unwrap();
    let words = ["--enable-pprof is ignored", "serving", "received SIGTERM"];
    assert!(words.iter().all(|words| stderr.contains(words)), "{stderr}");
    assert!(!stderr.contains('\u{1b}'), "{stderr:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn systemd_waits_for_a_quorum_except_in_a_new_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let [a, b] = [free(), free()].map(|address| format!("http://{address}"));
    let socket = tempfile::Builder::new().make(|path| tokio::net::UnixDatagram::bind(path)).unwrap();
    let start = |name: &str, peer: &str| {
        let (mut member, client) = (program(), format!("http://{}", free()));
        member.args(["--name", name, "--initial-cluster", &format!("a={a},b={b}")]);
        member.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
        member.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        member.arg("--data-dir").arg(directory.path().join(name));
        if name == "a" {
            member.env("NOTIFY_SOCKET", socket.path());
        }
        (tokio::process::Command::from(member).kill_on_drop(true).spawn().unwrap(), client)
    };
    let notified = async || {
        let received =
            tokio::time::timeout(Duration::from_secs(60), socket.as_file().recv(&mut [0; 16])).await;
        received.expect("systemd is not notified").unwrap();
    };
    let (mut first, _) = start("a", &a);
    notified().await;
    first.kill().await.unwrap();

    let (_restarted, client) = start("a", &a);
    let status = async { while !run(&client, "endpoint status", "").await.0.contains("no leader") {} };
    tokio::time::timeout(Duration::from_secs(60), status).await.expect("it reports no status");
    assert!(socket.as_file().try_recv(&mut [0; 16]).is_err(), "S11: ready without a quorum");
    let _peer = start("b", &b);
    notified().await;
}

/// On a single core, the store uses a different Tokio runtime flavor, so this case needs its own test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_on_one_core_serves_watches_and_stops() {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap();
    let core = allowed.trim().split([',', '-']).next().unwrap();
    let (directory, client) = (tempfile::tempdir().unwrap(), format!("http://{}", free()));
    let whole = lone_member(&client, directory.path());
    let mut member = Command::new("taskset");
    member.args(["-c", core]).arg(whole.get_program()).args(whole.get_args());
    let socket = tempfile::Builder::new().make(|path| tokio::net::UnixDatagram::bind(path)).unwrap();
    member.env("NOTIFY_SOCKET", socket.path());
    let member = tokio::process::Command::from(member)
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let mut member = member.unwrap();
    let mut stderr = tokio::io::BufReader::new(member.stderr.take().unwrap()).lines();
    while !stderr.next_line().await.unwrap().expect("it ends before it serves").contains("serving") {}
    let mut state = [0; 7];
    socket.as_file().recv(&mut state).await.unwrap();
    assert_eq!(&state, b"READY=1");
    assert_eq!(run(&client, "put a 1", "").await, ("OK\n".to_owned(), String::new(), 0));
    let mut writers = tokio::task::JoinSet::new();
    for number in 0..8 {
        let client = client.clone();
        writers.spawn(async move { run(&client, &format!("put b/{number} x"), "").await.2 });
    }
    assert_eq!(writers.join_all().await, [0; 8]);
    let mut watch = program();
    watch.env("ETCDCTL_ENDPOINTS", &client);
    watch.args(["watch", "a", "--rev", "1", "--", "sh", "-c", "exit 7"]);
    assert_eq!(
        output(watch, "").await.status.code(),
        Some(1),
        "the watch saw the change, and its command failed"
    );
    let stop = Command::new("kill").arg(member.id().unwrap().to_string()).status().unwrap();
    assert!(stop.success());
    let ended = tokio::time::timeout(Duration::from_secs(10), member.wait()).await;
    assert_eq!(ended.expect("it does not stop").unwrap().code(), Some(0));
}

#[tokio::test]
async fn the_binary_reports_its_name_and_version() {
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(run("", "--version", "").await.0, format!("kontiki-store {version}\netcd Version: 3.6.0\n"));
    let expected = format!("kontiki-store version: {version}\nAPI version: 3.6\n");
    assert_eq!(run("", "version", "").await.0, expected);
}

#[tokio::test]
async fn an_etcd_data_directory_is_not_treated_as_empty() {
    let scratch = tempfile::tempdir().unwrap();
    let data = scratch.path().join("default.etcd");
    std::fs::create_dir_all(data.join("member/snap")).unwrap();
    let file = scratch.path().join("etcd.conf.yml");
    let urls = "listen-client-urls: http://127.0.0.1:0\nlisten-peer-urls: http://127.0.0.1:0";
    std::fs::write(&file, format!("data-dir: {}\n{urls}\nproxy-read-timeout: 0\n", data.display())).unwrap();
    let mut member = program();
    member.env("ETCD_CONFIG_FILE", &file);
    let output = output(member, "").await;
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains("proxy-read-timeout is ignored") && stderr.contains("an etcd data directory"),
        "{stderr}"
    );
    assert_eq!(output.status.code(), Some(1));
}

#[tokio::test]
async fn shells_complete_commands() {
    for (shell, part) in
        [("bash", "complete -F _kontiki__store"), ("zsh", "#compdef kontiki-store"), ("fish", "make-mirror")]
    {
        let (script, _, exit) = run("", &format!("completion {shell}"), "").await;
        assert_eq!(exit, 0, "{shell}");
        assert!(script.contains(part), "{shell}");
    }
}

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[test]
fn the_allocator_avoids_transparent_huge_pages() {
    let output = program().arg("version").env("MALLOC_CONF", "confirm_conf:true").output().unwrap();
    let options = String::from_utf8_lossy(&output.stderr);
    assert!(options.contains("Set conf value: thp:never"), "{options}");
}
