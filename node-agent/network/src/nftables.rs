//! Manages an nftables table through the `nft` binary, and detects changes by other programs.
//!
//! Each kernel notification identifies the socket that requested the change. Exactly one socket is expected
//! during our own transaction. A notification from any other socket indicates an external change, such as the
//! `flush ruleset` run by `systemctl restart nftables`.
//!
//! Declare maps and single-field sets with `typeof`. For `type`, nft 1.1.3 stores metadata that crashes an
//! older nft in the same network namespace, such as the one in the image of kube-proxy or a CNI plugin.

use std::{
    collections::BTreeSet, os::unix::process::ExitStatusExt, process::Stdio, sync::OnceLock, time::Duration,
};

use rustix::{net::netlink::NETFILTER, process::Signal};
use tokio::{
    io::AsyncWriteExt,
    process::Command,
    sync::{Mutex, Notify},
    time::timeout,
};
use tracing::warn;

use crate::{
    Family, limits,
    netlink::{self, Message, Subscription},
};

/// The bit of the multicast group `NFNLGRP_NFTABLES`.
const GROUP: u32 = 1 << 6;
/// The table name attribute, which is the same in table, chain, rule, set and element notifications.
const TABLE_NAME: u16 = 1;
/// The notification that ends a transaction. It does not refer to a table.
const NEW_GENERATION: u16 = 0xa0f;
/// The name prefix of all Kontiki tables.
const OUR_PREFIX: &[u8] = b"kontiki-";

/// Why rules could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The binary is missing or cannot be run.
    #[error("cannot run nft")]
    Run(#[source] std::io::Error),
    /// The kernel or `nft` refused the transaction.
    #[error("nft refused the rules: {0}")]
    Refused(String),
    /// `nft` ended with a segmentation fault.
    #[error("nft crashed, probably on the rules of a newer version: upgrade the nftables package")]
    Crashed,
    /// `nft` timed out.
    #[error("nft did not finish within {0:?}")]
    Hung(Duration),
}

/// An nftables table managed by Kontiki.
#[derive(Debug)]
pub struct Table {
    /// `None` selects `inet`, which covers both IP families.
    family: Option<Family>,
    name: String,
    notifications: OnceLock<Option<Subscription>>,
    /// Held while running a transaction or reading notifications. The value is whether `nft` has crashed.
    transaction_lock: Mutex<bool>,
    /// Signals external changes detected before or during a transaction.
    tampered: Notify,
}

impl Table {
    /// Creates a table handle. Watching starts on first use, in that thread's network namespace.
    pub fn new(family: Option<Family>, name: &str) -> Self {
        let (transaction_lock, tampered) = (Mutex::default(), Notify::new());
        Self { family, name: name.to_owned(), notifications: OnceLock::new(), transaction_lock, tampered }
    }

    /// Applies an nft script as one atomic transaction.
    pub async fn change(&self, transaction: &str) -> Result<(), Error> {
        #[cfg(all(test, feature = "proxy"))]
        assert_readable_by_old_nft(transaction);
        let mut has_crashed = self.transaction_lock.lock().await;
        let was_tampered = self.read_notifications() != (0, true);
        let mut outcome = if *has_crashed { Err(Error::Crashed) } else { run(transaction).await };
        if matches!(outcome, Err(Error::Crashed)) {
            if !std::mem::replace(&mut *has_crashed, true) {
                warn!(table = self.name, error = %Error::Crashed, "loading rules with a slower workaround");
            }
            outcome = run(&self.ignoring_other_tables(transaction)).await;
        }
        let (writers, is_complete) = self.read_notifications();
        if was_tampered || writers > usize::from(outcome.is_ok()) || !is_complete {
            self.tampered.notify_one();
        }
        outcome
    }

    /// Works around nft 1.0, which reads every table before a transaction, and crashes on sets that a newer
    /// version has created, for example in a pod. If the last statement lists a table, it reads only that one.
    /// This is slower, and a deleted table remains as an empty one.
    fn ignoring_other_tables(&self, transaction: &str) -> String {
        let table = format!("{} {}", self.family.map_or("inet", Family::nft), self.name);
        format!("{transaction}\nadd table {table}\nlist table {table}\n")
    }

    /// Waits until another process may have changed or deleted the table. Cancel-safe.
    pub async fn changed_by_others(&self) {
        let Some(notifications) = self.notifications() else { return std::future::pending().await };
        loop {
            tokio::select! {
                () = self.tampered.notified() => break,
                () = notifications.readable() => {}
            }
            let _guard = self.transaction_lock.lock().await;
            if self.read_notifications() != (0, true) {
                break;
            }
        }
        warn!(table = self.name, "another process changed our nftables table, rewriting it");
    }

    /// Returns nft's listing of the table without elements, or `None` if the table is missing or unreadable.
    #[cfg(feature = "proxy")]
    pub async fn outline(&self) -> Option<String> {
        let arguments = ["--terse", "list", "table", self.family.map_or("inet", Family::nft), &self.name];
        let run = Command::new("nft").args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
        let output = timeout(limits::LOAD_TIMEOUT, run).await.ok()?.ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn notifications(&self) -> Option<&Subscription> {
        let open = || {
            let opened = Subscription::open(Some(NETFILTER), GROUP);
            opened.inspect_err(|error| warn!(table = self.name, %error, "the table cannot be watched")).ok()
        };
        self.notifications.get_or_init(open).as_ref()
    }

    /// Returns the number of netlink sockets that changed the table since the last call, and whether that
    /// count is reliable.
    fn read_notifications(&self) -> (usize, bool) {
        let mut tally = Tally::default();
        let is_complete = self
            .notifications()
            .is_none_or(|notifications| notifications.drain(|message| tally.add(self, &message)));
        (tally.writers.len(), is_complete || tally.is_mostly_ours())
    }
}

/// Checks the declarations of sets and maps; see the module documentation.
#[cfg(all(test, feature = "proxy"))]
pub(crate) fn assert_readable_by_old_nft(transaction: &str) {
    for kind in transaction.split("{ type ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let is_compound_set = kind.contains(" . ") && !kind.contains(':');
        assert!(is_compound_set || kind.contains(" hook "), "use `typeof` instead of `type {kind}`");
    }
}

/// A summary of one batch of nftables change notifications from the kernel.
#[derive(Default)]
struct Tally {
    /// The netlink port IDs of the sockets that changed the watched nftables table.
    writers: BTreeSet<u32>,
    /// The number of notifications about Kontiki tables.
    ours: usize,
    /// The number of notifications about nftables tables that do not belong to Kontiki.
    foreign: usize,
}

impl Tally {
    fn add(&mut self, watched: &Table, message: &Message<'_>) {
        let [family, _, _, _, attributes @ ..] = message.body else { return };
        let name = netlink::find(attributes, TABLE_NAME).and_then(|name| name.strip_suffix(&[0]));
        let Some(name) = name.filter(|_| message.kind != NEW_GENERATION) else { return };
        let watched_family = match watched.family {
            None => 1,
            Some(Family::V4) => 2,
            Some(Family::V6) => 10,
        };
        let has_name = name == watched.name.as_bytes();
        if has_name && *family == watched_family {
            self.writers.insert(message.sender);
        }
        if has_name || name.starts_with(OUR_PREFIX) {
            self.ours += 1;
        } else {
            self.foreign += 1;
        }
    }

    /// Whether Kontiki's own tables caused most of the notifications. Every socket is notified about every
    /// table, so loading one huge table overflows the receive buffers of all sockets. If such an overflow
    /// counted as an external change, two huge tables would trigger each other's rewrites forever.
    fn is_mostly_ours(&self) -> bool {
        self.ours > self.foreign
    }
}

async fn run(transaction: &str) -> Result<(), Error> {
    let mut child = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(Error::Run)?;
    let mut input = child.stdin.take().expect("stdin is piped");
    let run = async {
        // If nft fails early, it closes stdin. Prefer its error output to the broken pipe error.
        let written = input.write_all(transaction.as_bytes()).await;
        drop(input);
        let output = child.wait_with_output().await.map_err(Error::Run)?;
        if output.status.success() {
            return written.map_err(Error::Run);
        }
        if output.status.signal() == Some(Signal::SEGV.as_raw()) {
            return Err(Error::Crashed);
        }
        let error_output = String::from_utf8_lossy(&output.stderr);
        Err(Error::Refused(error_output.chars().take(limits::STDERR_CHARS_MAX).collect()))
    };
    timeout(limits::LOAD_TIMEOUT, run).await.map_err(|_| Error::Hung(limits::LOAD_TIMEOUT))?
}

/// The text of a transaction whose statements all refer to one table.
pub struct Transaction {
    /// The table's family and name.
    table: String,
    pub text: String,
}

impl Transaction {
    pub fn new(family: &str, table: &str) -> Self {
        Self { table: format!("{family} {table}"), text: String::new() }
    }

    /// Appends a statement. The table goes between `command`, such as `add set`, and `arguments`.
    pub fn push(&mut self, command: &str, arguments: &str) {
        self.text += &format!("{command} {} {arguments}\n", self.table);
    }

    /// Adds a base chain, or empties it if it exists.
    pub fn reset_chain(&mut self, chain: &str, hook: &str) {
        self.push("add chain", &format!("{chain} {{ type {hook}; policy accept; }}"));
        self.push("flush chain", chain);
    }

    /// Appends a rule. Its first word is the name of the chain.
    pub fn rule(&mut self, rule: &str) {
        self.push("add rule", rule);
    }

    /// Adds or deletes elements of a set or map.
    #[cfg(feature = "proxy")]
    pub fn elements(&mut self, verb: &str, set: &str, elements: impl Iterator<Item = String>) {
        /// Maximum elements per statement, because nft's parser is quadratic on very long lines.
        const ELEMENTS_PER_STATEMENT: usize = 1000;
        let elements: Vec<String> = elements.collect();
        for part in elements.chunks(ELEMENTS_PER_STATEMENT) {
            self.push(&format!("{verb} element"), &format!("{set} {{ {} }}", part.join(", ")));
        }
    }
}

/// Returns a transaction that deletes an `inet` table. It succeeds even if the table does not exist.
pub fn removal(table: &str) -> String {
    // Add the table first, so that deleting it succeeds even if it did not exist.
    format!("add table inet {table}\ndelete table inet {table}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally(tables: &[&str]) -> Tally {
        let (watched, mut tally) = (Table::new(None, "kontiki-policies-a"), Tally::default());
        for name in tables {
            let length = u16::try_from(4 + name.len() + 1).unwrap().to_ne_bytes();
            let body =
                [&[1_u8, 0, 0, 0][..], &length, &TABLE_NAME.to_ne_bytes(), name.as_bytes(), &[0]].concat();
            tally.add(&watched, &Message { kind: 0xa0c, sender: 7, body: &body });
        }
        tally
    }

    #[test]
    fn buffer_overflow_from_another_own_table_is_not_tampering() {
        let sibling = tally(&["kontiki-services-a", "kontiki-services-a", "filter"]);
        assert!(sibling.is_mostly_ours() && sibling.writers.is_empty());
        let foreign = tally(&["filter", "filter", "kontiki-policies-a"]);
        assert!(!foreign.is_mostly_ours() && foreign.writers.len() == 1);
        assert!(!tally(&[]).is_mostly_ours());
    }
}
