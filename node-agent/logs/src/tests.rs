//! Tests of the archive that use a real directory and a receiver on a real socket.

use std::{
    collections::BTreeMap, fs, io::Write, os::unix::fs::symlink, path::PathBuf, sync::Arc, time::Duration,
};

use api::log_search::{Position, Search, SearchResponse};
use jiff::Timestamp;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};
use tokio_util::sync::CancellationToken;

use crate::{Archive, Budget, Destination, Forwarder, Identity, Owner, Protocol};

const WEB: &str = "shop_web-5d4f-x_u1";
const BUDGET: Budget = Budget { bytes: 200 << 10, age: Duration::from_secs(3600) };

struct Node {
    dir: tempfile::TempDir,
    archive: Arc<Archive>,
}

impl Node {
    fn new() -> Self {
        Self::in_dir(tempfile::tempdir().unwrap())
    }

    fn in_dir(dir: tempfile::TempDir) -> Self {
        Self {
            archive: Arc::new(Archive::open(dir.path().join("pods"), dir.path().join("kept"), BUDGET)),
            dir,
        }
    }

    fn restarted(self) -> Self {
        Self::in_dir(self.dir)
    }

    fn log(&self, pod: &str) -> PathBuf {
        self.dir.path().join("pods").join(pod).join("app/0.log")
    }

    /// Appends lines in CRI format. Each item is a timestamp in seconds and text that starts with the `F` or
    /// `P` tag.
    fn write<T: AsRef<str>>(&self, pod: &str, lines: impl IntoIterator<Item = (i64, T)>) {
        fs::create_dir_all(self.log(pod).parent().unwrap()).unwrap();
        let line = |(second, text): (i64, T)| format!("{} stdout {}\n", at(second), text.as_ref());
        let text: String = lines.into_iter().map(line).collect();
        let mut file = fs::File::options().create(true).append(true).open(self.log(pod)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    fn describe_web(&self) {
        let labels = BTreeMap::from([("pod-template-hash".to_owned(), "5d4f".to_owned())]);
        let owner = Owner { kind: "ReplicaSet".into(), name: "web-5d4f".into() };
        self.archive.describe(WEB, &Identity::new("shop", "web-5d4f-x", "u1", &labels, Some(owner)));
    }

    /// Removes the logs of a pod as the agent does.
    fn delete(&self, pod: &str) {
        self.archive.keep(pod);
        fs::remove_dir_all(self.dir.path().join("pods").join(pod)).unwrap();
        self.archive.maintenance(Timestamp::now(), &CancellationToken::new());
    }

    fn kept(&self, pod: &str) -> Vec<String> {
        let files = fs::read_dir(self.dir.path().join("kept").join(pod)).into_iter().flatten();
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
    }

    fn find(&self, search: &Search) -> SearchResponse {
        self.archive.find(search, Timestamp::now(), &CancellationToken::new()).unwrap()
    }

    fn texts(&self, search: &Search) -> Vec<String> {
        self.find(search).lines.into_iter().map(|line| line.text).collect()
    }
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn all() -> Search {
    Search { lines: 5_000, ..Search::default() }
}

#[test]
fn lines_outlive_rotation_their_pod_and_the_agent() {
    let node = Node::new();
    node.write(WEB, [(1, "F one"), (2, "P tw"), (2, "F o")]);
    node.write("shop2_other_u2", [(3, "F other")]);
    node.describe_web();
    node.archive.keep(WEB);
    fs::rename(node.log(WEB), node.log(WEB).with_extension("log.19700101-000003")).unwrap();
    node.write(WEB, [(4, "P last words")]);
    assert_eq!(node.texts(&all()), ["one", "two", "other", "last words"]);
    node.delete(WEB);
    assert_eq!(node.kept(WEB).iter().filter(|name| name.ends_with(".zst")).count(), 2);
    let node = node.restarted();
    let deleted: Vec<bool> = node.find(&all()).lines.iter().map(|line| line.deleted).collect();
    assert_eq!(deleted, [true, true, false, true]);
    for (search, expected) in [
        (Search { workload: "deployment/web".into(), ..all() }, "one,two,last words"),
        (Search { namespace: "shop".into(), grep: "^t|ds$".into(), ..all() }, "two,last words"),
        (Search { selector: "!pod-template-hash".into(), ..all() }, "other"),
        (Search { pod: "other".into(), ..all() }, "other"),
        (Search { container: "sidecar".into(), ..all() }, ""),
        (Search { after: Some(Position::before(at(2))), until: Some(at(4)), ..all() }, "two,other"),
        (Search { newest: true, lines: 2, ..all() }, "other,last words"),
    ] {
        assert_eq!(node.texts(&search).join(","), expected, "{search:?}");
    }
}

#[test]
fn pages_give_each_line_of_a_long_log_once() {
    let node = Node::new();
    let expected: Vec<String> = (0..20_000).map(|number| format!("line {number}")).collect();
    node.write(WEB, (0..).zip(&expected).map(|(number, text)| (number / 3_000, format!("F {text}"))));
    for is_compressed in [false, true] {
        if is_compressed {
            node.delete(WEB);
        }
        let (mut search, mut texts) = (all(), Vec::new());
        loop {
            let found = node.find(&search);
            search.after = found.lines.last().map(|line| line.position());
            texts.extend(found.lines.into_iter().map(|line| line.text));
            if !found.more {
                break;
            }
        }
        assert!(texts == expected, "{} lines", texts.len());
        assert!(node.texts(&Search { newest: true, ..all() }) == expected[15_000..]);
        assert_eq!(node.texts(&Search { newest: true, grep: "line 7$".into(), ..all() }), ["line 7"]);
    }
}

#[test]
fn a_crash_during_compression_creates_no_duplicates() {
    let node = Node::new();
    node.write(WEB, [(1, "F one")]);
    let (text, kept) = (fs::read(node.log(WEB)).unwrap(), node.dir.path().join("kept").join(WEB));
    node.delete(WEB);
    fs::write(kept.join("app_0_1000000000.log"), text).unwrap();
    fs::write(kept.join("app_0_1000000000.tmp"), "half").unwrap();
    let node = node.restarted();
    assert_eq!((node.texts(&all()), node.kept(WEB).len()), (vec!["one".to_owned()], 1));
}

#[test]
fn logs_are_removed_for_budget_disk_pressure_and_age() {
    let node = Node::new();
    node.write("live_pod_u", [(0, "F live")]);
    node.write(WEB, [(1, "F quiet")]);
    node.delete(WEB);
    for number in 0..20 {
        let pod = format!("noisy_p{number}_u");
        node.write(&pod, [(2 + number, "F noise")]);
        node.delete(&pod);
    }
    assert_eq!(node.texts(&all()).join(" "), format!("live quiet{}", " noise".repeat(15)));
    assert!(!node.archive.shrink(BUDGET.bytes), "the pod that fills the disk is evicted instead");
    assert!(node.archive.shrink(0));
    assert!(!node.archive.shrink(0), "lasting pressure does not empty the archive");
    assert!(node.texts(&all()).join(" ").starts_with("live quiet noise") && node.texts(&all()).len() <= 9);
    node.archive.maintenance(Timestamp::now() + BUDGET.age * 2, &CancellationToken::new());
    assert_eq!(node.texts(&all()), ["live"]);
    assert!(!node.archive.shrink(0) && !node.dir.path().join("kept").join(WEB).exists());
}

#[test]
fn symbolic_links_among_the_logs_are_not_followed() {
    let node = Node::new();
    node.write(WEB, [(1, "F secret")]);
    let thief = node.log("evil_pod_u");
    let container = thief.parent().unwrap();
    fs::create_dir_all(container).unwrap();
    symlink(node.log(WEB), &thief).unwrap();
    symlink(node.log(WEB).parent().unwrap(), container.with_file_name("other")).unwrap();
    assert!(node.texts(&Search { namespace: "evil".into(), ..all() }).is_empty());
}

#[test]
fn a_search_fails_where_no_log_can_be_linked() {
    let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
    let archive = Arc::new(Archive::open(dir.path().join("pods"), elsewhere.path().to_owned(), BUDGET));
    let node = Node { dir, archive };
    node.write(WEB, [(1, "F one")]);
    let found = node.archive.find(&all(), Timestamp::now(), &CancellationToken::new());
    assert!(found.unwrap_err().to_string().contains("not on the same mount"));
}

/// Responds to one request and returns the request's text.
async fn receive(listener: &TcpListener, status: u16, response: &str) -> String {
    let mut stream = BufReader::new(listener.accept().await.unwrap().0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).await.unwrap() > 0);
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    stream.read_exact(&mut body).await.unwrap();
    let length = response.len();
    let response =
        format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{response}");
    stream.write_all(response.as_bytes()).await.unwrap();
    head + &String::from_utf8_lossy(&body)
}

#[tokio::test]
async fn forwarding_resumes_after_an_outage_and_a_restart() {
    let created = r#"{"items":[{"create":{"status":201}}]}"#;
    for (protocol, response, path, owner) in [
        (Protocol::Otlp, "", "POST /v1/logs ", "k8s.deployment.name"),
        (Protocol::Elasticsearch, created, "POST /kontiki-logs/_bulk ", r#""kind":"Deployment""#),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let node = Node::new();
        let headers = node.dir.path().join("headers");
        fs::write(&headers, "Authorization: Bearer secret\n").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let destination = Destination { protocol, url, headers: Some(headers), ca: None };
        let forwarder =
            |node: &Node| Forwarder::new(Arc::clone(&node.archive), "n1", destination.clone()).unwrap();
        node.write(WEB, [(1, "F first")]);
        node.describe_web();
        let (before, mut turn) = (forwarder(&node), String::new());
        let receiver = async { (receive(&listener, 503, "").await, receive(&listener, 200, response).await) };
        let (_, (_, request)) = tokio::join!(before.forward_batch(&mut turn), receiver);
        for expected in [path, "authorization: Bearer secret", "first", "shop", "pod-template-hash", owner] {
            assert!(request.contains(expected), "{expected} is not in {request}");
        }
        node.write(WEB, [(2, "P second")]);
        node.delete(WEB);
        let node = node.restarted();
        let after = Arc::new(forwarder(&node));
        let (_, request) = tokio::join!(after.forward_batch(&mut turn), receive(&listener, 200, response));
        assert!(request.contains("second") && !request.contains("first"), "{request}");
        let mut metrics = String::new();
        Forwarder::write_metrics(&[after], &mut metrics);
        let lag = metrics.lines().find(|line| line.starts_with("kontiki_logs_forward_lag_bytes{"));
        assert!(lag.unwrap().ends_with("} 0"), "{metrics}");
    }
}
