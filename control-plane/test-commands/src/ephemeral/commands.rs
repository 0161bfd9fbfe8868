//! The `--fault-commands` protocol: one command per line, and one JSON object in response to each.

use std::io::{self, BufRead as _, Read as _};

use kontiki::testing::{self, Cluster};
use serde_json::{Value, json};
use tokio::sync::mpsc;

/// Maximum command length in bytes. A command that names nine servers needs fewer than 100. A longer line is
/// read as several commands.
const LINE_BYTES_MAX: u64 = 4096;

/// Streams lines from standard input. Uses an OS thread, because a pending Tokio stdin read would delay
/// process exit.
pub(super) fn read() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        loop {
            let mut line = String::new();
            let length = io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line).unwrap_or(0);
            if length == 0 || sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    lines
}

pub(super) async fn execute(cluster: &mut Cluster, line: &str) -> Value {
    let words: Vec<&str> = line.split_whitespace().collect();
    let outcome = match words.as_slice() {
        ["leader"] => Ok(()),
        ["kill", name] => cluster.kill(name).await,
        ["restart", name] => cluster.restart(name).await,
        ["pause", name] => cluster.pause(name).await,
        ["partition", names @ ..] if !names.is_empty() => cluster.partition(names).await,
        ["heal"] => cluster.heal().await,
        _ => {
            return json!({"error": "expected leader, kill NAME, restart NAME, pause NAME, partition NAME... or heal"});
        }
    };
    let leader = match outcome {
        Ok(()) => cluster.leader().await,
        Err(error) => Err(error),
    };
    match leader {
        Ok(leader) => json!({"leader": leader.name()}),
        Err(testing::Error::NoMajority) => json!({"leader": null}),
        Err(error) => json!({"error": client::error::chain(&error)}),
    }
}
