//! Runs the commands against in-process members, and compares the output with etcdctl's if it is installed.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is how a test fails")]

extern crate kontiki_store_ctl as store_ctl;

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use clap::Parser;
use proto::etcd::etcdserverpb as pb;
use store::Server;
use store_client::testing::DEADLINE;

mod checks;
mod copies;
mod forms;
mod images;
mod members;
mod sessions;
mod tls;
mod users;
mod watching;

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: store_ctl::Command,
}

struct Store {
    _server: Server,
    _scratch: tempfile::TempDir,
    url: String,
}

/// An output buffer that can be read while a command writes to it.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Vec<u8>>>);

impl Shared {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Shared {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

async fn start() -> Store {
    let scratch = tempfile::tempdir().unwrap();
    let (server, url) = members::start_single(scratch.path()).await;
    Store { _server: server, _scratch: scratch, url }
}

impl Store {
    async fn run_ctl(&self, line: &str) -> Result<String, String> {
        self.run_ctl_with(&line.split_whitespace().collect::<Vec<_>>(), "").await
    }

    async fn run_ctl_with(&self, words: &[&str], input: &str) -> Result<String, String> {
        let mut out = Vec::new();
        self.run(words, input, &mut out).await?;
        Ok(String::from_utf8(out).unwrap())
    }

    /// Runs a command and returns its exit code.
    async fn exit_code(&self, words: &[&str], input: &str) -> u8 {
        let outcome = self.attempt(words, input.as_bytes(), &mut Vec::new()).await.unwrap();
        outcome.map_or_else(|error| error.exit_code(), |()| 0)
    }

    async fn run(&self, words: &[&str], input: &str, out: &mut (dyn Write + Send)) -> Result<(), String> {
        self.attempt(words, input.as_bytes(), out).await?.map_err(|error| error.to_string())
    }

    /// Runs a command. The outer error is an argument parsing failure.
    async fn attempt(
        &self,
        words: &[&str],
        mut input: impl tokio::io::AsyncBufRead + Send + Unpin,
        out: &mut (dyn Write + Send),
    ) -> Result<Result<(), store_ctl::Error>, String> {
        // `--endpoints` must precede any child command.
        let place = words.iter().position(|word| ["--", "sh"].contains(word)).unwrap_or(words.len());
        let mut words: Vec<_> = ["kontiki"].into_iter().chain(words.iter().copied()).collect();
        // Insert `--endpoints` before the lock name for `lock`, and otherwise right before the child command.
        let place = if words[1] == "lock" { 2 } else { 1 + place };
        words.splice(place..place, ["--endpoints", &self.url]);
        let arguments = Arguments::try_parse_from(words).map_err(|error| error.to_string())?;
        Ok(store_ctl::run_with(arguments.command, &mut input, out).await)
    }

    /// Runs a long-running command until its output meets `satisfied`, then cancels it.
    async fn see(&self, words: &[&str], satisfied: impl Fn(&str) -> bool) -> String {
        let shared = Shared::default();
        let mut out = shared.clone();
        let seen = async {
            loop {
                let text = shared.text();
                if satisfied(&text) {
                    return text;
                }
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            text = tokio::time::timeout(DEADLINE, seen) => text.unwrap(),
            ended = self.run(words, "", &mut out) => panic!("{words:?} ended: {ended:?}"),
        }
    }

    async fn check(&self, line: &str, expected: &str) {
        assert_eq!(self.run_ctl(line).await.as_deref(), Ok(expected), "{line}");
    }

    async fn refuse(&self, line: &str, expected: &str) {
        let error = self.run_ctl(line).await.expect_err(line);
        assert!(error.contains(expected), "{line}: {error}");
    }

    /// Raises the NOSPACE alarm for member 7.
    async fn raise_alarm(&self) {
        let mut client = pb::maintenance_client::MaintenanceClient::connect(self.url.clone()).await.unwrap();
        let action = pb::alarm_request::AlarmAction::Activate.into();
        client.alarm(pb::AlarmRequest { action, member_id: 7, alarm: 1 }).await.unwrap();
    }

    /// Returns etcdctl's output, or `None` if it is not installed.
    async fn etcdctl(&self, line: &str) -> Option<String> {
        self.etcdctl_with(line, "").await
    }

    async fn etcdctl_with(&self, line: &str, input: &str) -> Option<String> {
        let mut command = Command::new("etcdctl");
        // Omit the scheme, or etcdctl 3.4 sends the whole URL as the HTTP/2 authority, which the server
        // rejects.
        let endpoint = self.url.trim_start_matches("http://");
        command.env("ETCDCTL_API", "3").args(line.split_whitespace()).args(["--endpoints", endpoint]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().ok()?;
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = tokio::task::spawn_blocking(move || child.wait_with_output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Some(String::from_utf8(output.stdout).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_written_read_and_deleted() {
    let store = start().await;
    store.check("put a 1", "OK\n").await;
    store.check("put a 2 --prev-kv", "OK\na\n1\n").await;
    store.check("get a", "a\n2\n").await;
    store.check("get a --at 2", "a\n1\n").await;
    store.check("diff --from 2 --prefix", "~ a\n  < 1\n  > 2\n").await;
    let json = store.run_ctl("diff --from 2 --prefix -w json").await.unwrap();
    assert!(
        json.starts_with("{\"after\":{")
            && json.contains("\"before\":{")
            && json.contains("\"value\":\"MQ==\""),
        "{json}"
    );
    let fields = store.run_ctl("diff --from 2 --prefix -w fields").await.unwrap();
    assert!(
        fields.starts_with("\"BeforeKey\" : \"a\"\n") && fields.contains("\"AfterValue\" : \"2\"\n"),
        "{fields}"
    );
    store.check("del --prefix a --prev-kv", "1\na\n2\n").await;
    store.check("del a", "0\n").await;
    store.check("undelete a", "1 keys restored in 1 transactions, revision 5\n").await;
    store.check("get a", "a\n2\n").await;
    store.check("compact 5", "compacted revision 5\n").await;
    let fields = store.run_ctl("put b 1 -w fields").await.unwrap();
    assert!(fields.contains("\"Revision\" : 6\n"), "{fields}");
    let json = store.run_ctl("put b 2 --prev-kv -w json").await.unwrap();
    assert!(
        json.contains(
            r#""prev_kv":{"create_revision":6,"key":"Yg==","mod_revision":6,"value":"MQ==","version":1}"#
        ),
        "{json}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_responses_are_accepted_unless_limited() {
    let store = start().await;
    let value = "v".repeat(1 << 20);
    for key in ["k1", "k2", "k3", "k4", "k5"] {
        assert_eq!(store.run_ctl_with(&["put", key], &value).await.as_deref(), Ok("OK\n"));
    }
    store.refuse("get --prefix k --max-recv-bytes 4194304", "the limit is: 4194304 bytes").await;
    let refused = store.run_ctl_with(&["put", "k6", "--max-request-bytes", "1000"], &value).await;
    assert_eq!(refused.unwrap_err(), "trying to send message larger than max (1048584 vs. 1000)");
    let deleted = store.run_ctl("del --prefix k --prev-kv").await.unwrap();
    assert_eq!(deleted.len(), "5\n".len() + 5 * ("k1\n".len() + value.len() + 1));
    // One watch response contains five deletions, each with its previous value.
    let words = ["watch", "--prefix", "k", "--rev", "7", "--prev-kv"];
    let seen = store.see(&words, |text| text.matches("DELETE").count() == 5).await;
    assert!(seen.len() > 5 * value.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_reported() {
    let store = start().await;
    let cases = [
        ("put a 1 --lease 7f", "etcdserver: requested lease not found"),
        ("put a 1 --lease xyz", "not a hexadecimal number"),
        ("get", "specify a key"),
        ("get a --at 99", "future revision"),
        ("member remove xyz", "expecting ID in Hex"),
        ("member remove 77", "etcdserver: member not found"),
        ("lease revoke 77", "etcdserver: requested lease not found"),
        ("endpoint move-leader 77", "etcdserver: bad leader transferee"),
    ];
    for (line, expected) in cases {
        store.refuse(line, expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_matches_etcdctl() {
    let store = start().await;
    let granted = store.run_ctl("lease grant 600").await.unwrap();
    let lease = granted.split_whitespace().nth(1).unwrap().to_owned();
    assert_eq!(granted, format!("lease {lease} granted with TTL(600s)\n"));
    store.check(&format!("put k v --lease {lease}"), "OK\n").await;
    let renewed = store.run_ctl(&format!("lease keep-alive {lease} --once")).await;
    assert_eq!(renewed, Ok(format!("lease {lease} keepalived with TTL(600)\n")));
    let time_to_live = format!("lease timetolive {lease} --keys");
    for ours in [
        "get k",
        "lease list",
        &time_to_live,
        "member list",
        "member list -w table",
        "endpoint hashkv",
        "endpoint hashkv --rev 2",
        "put k w --prev-kv",
        "put k w --prev-kv",
        "del none",
    ] {
        let Some(expected) = store.etcdctl(ours).await else { return test_support::skip("etcdctl") };
        let output = store.run_ctl(ours).await.unwrap();
        // Ignore whitespace because etcdctl aligns table cells differently. Each put changes the store, so
        // only the first line of its output is compared.
        let plain = |text: &str| text.replace("http://", "").split_whitespace().collect::<Vec<_>>().join(" ");
        match ours.starts_with("put") {
            true => assert_eq!(output.lines().next(), expected.lines().next(), "{ours}"),
            // etcdctl before 3.6 does not print the revision.
            false if ours.contains("hashkv") => {
                assert!(plain(&output).starts_with(&plain(&expected)), "{output}")
            }
            // Time passes between the two commands.
            false if ours == time_to_live => {
                let at = |seconds| format!("remaining({seconds}s)");
                let timeless =
                    |text| (500..=600).fold(plain(text), |text, left| text.replace(&at(left), "left"));
                assert_eq!(timeless(&output), timeless(&expected));
            }
            false => assert_eq!(plain(&output), plain(&expected), "{ours}"),
        }
    }
    assert!(store.run_ctl("endpoint health").await.unwrap().contains("is healthy"));
    store.check(&format!("lease revoke {lease}"), &format!("lease {lease} revoked\n")).await;
    store.check("get k --keys-only", "k\n\n").await;
    store.check("get --prefix --count-only", "1\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarms_are_listed_and_disarmed() {
    let store = start().await;
    store.check("alarm list", "").await;
    store.raise_alarm().await;
    let line = "memberID:7 alarm:NOSPACE \n";
    store.check("alarm list", line).await;
    let Some(theirs) = store.etcdctl("alarm list").await else { return test_support::skip("etcdctl") };
    assert_eq!(theirs, line);
    store.check("alarm disarm", line).await;
    store.check("alarm disarm", "").await;
    store.raise_alarm().await;
    assert_eq!(store.etcdctl("alarm disarm").await.as_deref(), Some(line));
    store.check("alarm list", "").await;
}

/// Normalizes JSON output so that comparisons ignore field order and the different names that etcdctl before
/// 3.5 gives to transaction responses.
fn comparable(printed: &str) -> String {
    let names = [
        ("ResponseRange", "response_range"),
        ("ResponsePut", "response_put"),
        ("ResponseDeleteRange", "response_delete_range"),
    ];
    match serde_json::from_str::<serde_json::Value>(printed) {
        Ok(value) => names.iter().fold(value.to_string(), |text, (old, new)| text.replace(old, new)),
        Err(_) => printed.to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_printed_as_etcdctl_prints_them() {
    let store = start().await;
    for (key, value) in
        [("k1", "3"), ("k2", "two\nlines\t\"\u{e4}\u{1}"), ("k3", "1"), ("k3", "2"), ("l", "")]
    {
        store.run_ctl_with(&["put", key, value], "").await.unwrap();
    }
    let lines = [
        "get k1",
        "get none",
        "get k1 k3",
        "get --prefix k",
        "get --prefix k --limit 1",
        "get --prefix k --sort-by VALUE --order DESCEND",
        "get --prefix k --sort-by MODIFY --order ascend --keys-only",
        "get --from-key k2",
        "get --from-key k2 --hex",
        "get k3 --rev 4",
        "get k3 --consistency s",
        "del none",
        "del none --prev-kv",
    ];
    for line in lines {
        for format in ["simple", "json", "fields"] {
            let line = format!("{line} -w {format}");
            let Some(expected) = store.etcdctl(&line).await else { return test_support::skip("etcdctl") };
            let output = store.run_ctl(&line).await.unwrap();
            // etcdctl before 3.5 prints decimal IDs in `fields` despite `--hex`.
            let hex = line.contains("--hex -w fields");
            let stable = |text: &str| match hex {
                true => comparable(text)
                    .lines()
                    .filter(|line| !line.contains("ID\" :") && !line.contains("Lease"))
                    .collect(),
                false => comparable(text),
            };
            assert_eq!(stable(&output), stable(&expected), "{line}");
        }
    }
    let line = "get --prefix k3 --print-value-only";
    assert_eq!(store.run_ctl(line).await.ok(), store.etcdctl(line).await, "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_read_and_printed_as_etcdctl_does() {
    let store = start().await;
    store.check("put a 1", "OK\n").await;
    store.check("put b 2", "OK\n").await;
    let input = "value(\"a\") = \"1\"\nmod(\"b\")  > \"0\"\nver(\"none\") = \"0\"\n\n\
                 get a\nget a c\nget none\ndel none\n\nget b\n\n";
    for input in [input.to_owned(), input.replace("= \"1\"", "!= \"1\""), "\n\n\n".to_owned()] {
        for format in ["simple", "json", "fields"] {
            let output = store.run_ctl_with(&["txn", "-w", format], &input).await.unwrap();
            let Some(expected) = store.etcdctl_with(&format!("txn -w {format}"), &input).await else {
                test_support::skip("etcdctl");
                break;
            };
            assert_eq!(comparable(&output), comparable(&expected), "{format}: {input}");
        }
    }
    let change =
        "create(\"n\") = \"0\"\n\nput n 'a b' --prev-kv\nput a 3 --prev-kv\ndel b --prev-kv\n\nget n\n\n";
    let output = store.run_ctl_with(&["txn"], change).await;
    assert_eq!(output.as_deref(), Ok("SUCCESS\n\nOK\n\nOK\na\n1\n\n1\nb\n2\n"));
    assert_eq!(
        store.run_ctl_with(&["txn", "-i"], change).await.unwrap(),
        "compares:\nsuccess requests (get, put, del):\nfailure requests (get, put, del):\nFAILURE\n\nn\na b\n"
    );
    for (input, why) in [
        ("value(a) = 1\n", "malformed comparison: value(a) = 1"),
        ("\nput a\n", "invalid txn request: put a"),
        ("\nput a 1\nput a 2\n\n\n", "etcdserver: duplicate key given in txn request"),
        ("value(\"a\") = \"3\"\n\nput a cut-off", "EOF"),
        ("\nput a 4\n\n", "EOF"),
        ("", "EOF"),
    ] {
        let error = store.run_ctl_with(&["txn"], input).await.unwrap_err();
        assert!(error.contains(why), "{input}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_held_while_a_command_runs() {
    let store = start().await;
    let scratch = tempfile::tempdir().unwrap();
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let (log, go) = (path("log"), path("go"));
    let first =
        format!("until [ -e {go} ]; do sleep 0.01; done; echo $ETCD_LOCK_KEY $ETCD_LOCK_REV >> {log}");
    let second = format!("echo second >> {log}");
    let words = [["lock", "l", "sh", "-c", &first], ["lock", "l", "sh", "-c", &second]];
    let held = Box::pin(store.run_ctl_with(&words[0], ""));
    let waiting = Box::pin(async {
        while store.run_ctl("get --prefix l/").await.unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
        let waiting = Box::pin(store.run_ctl_with(&words[1], ""));
        let release = async {
            while store.run_ctl("get --prefix l/ --count-only").await.unwrap() != "2\n" {
                tokio::task::yield_now().await;
            }
            std::fs::write(&go, "").unwrap();
        };
        tokio::join!(waiting, release).0
    });
    let (held, waited) = tokio::time::timeout(DEADLINE, async { tokio::join!(held, waiting) }).await.unwrap();
    assert_eq!((held.as_deref(), waited.as_deref()), (Ok(""), Ok("")));
    let log = std::fs::read_to_string(log).unwrap();
    assert!(log.starts_with("l/") && log.ends_with(" 2\nsecond\n"), "{log}");
    let failed = store.run_ctl_with(&["lock", "l", "sh", "-c", "exit 3"], "").await;
    assert_eq!(failed.unwrap_err(), "exit status 3");
    store.check("get --prefix l/", "").await;
    store.check("lease list", "found 0 leases\n").await;
    let shown = store.see(&["lock", "--ttl=0", "m"], |text| text.ends_with("\n\n")).await;
    store.check("get --prefix m/", &shown).await;
    let lease = store.run_ctl(&format!("lease timetolive {}", &shown.trim()["m/".len()..])).await.unwrap();
    assert!(lease.contains("TTL(60s)"), "{lease}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_prints_the_leader() {
    let store = start().await;
    for (line, why) in [("elect e", "PROPOSAL"), ("elect -l e v", "cannot be used with")] {
        store.refuse(line, why).await;
    }
    let ends = |text: &str| text.ends_with("\nmine\n");
    let elected = store.see(&["elect", "e", "mine"], ends).await;
    assert!(elected.starts_with("e/"), "{elected}");
    // The canceled candidate stays leader until its lease expires.
    assert_eq!(store.see(&["elect", "--listen", "e"], ends).await, elected);
    let fields = store.see(&["elect", "-l", "e", "-w", "fields"], |text| text.contains("Count")).await;
    assert!(fields.contains("\"Value\" : \"mine\"\n"), "{fields}");
}
