//! Clients that transfer money between accounts in two-key transactions and read all accounts atomically.

use std::sync::Arc;

use bytes::Bytes;
use harness::check::bank::{Account, Action, Bank, Call, Reply};
use harness::check::linear::Timed;
use parking_lot::Mutex;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::mvccpb;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use crate::store_faults::limits::{ACCOUNTS, AFTER_FAILURE, CALL, THINK};
use harness::store_load::requests;
use harness::store_load::workload::{Record, revision};

/// The key prefix of accounts.
pub const PREFIX: &str = "account/";
/// The exclusive range end for [`PREFIX`].
pub const PREFIX_END: &str = "account0";

/// The key of an account.
pub fn key(account: usize) -> Bytes {
    format!("{PREFIX}{account}").into()
}

/// Parses an account and its number from a key-value pair.
pub fn account(kv: &mvccpb::KeyValue) -> Option<(usize, Account)> {
    let number = std::str::from_utf8(&kv.key).ok()?.strip_prefix(PREFIX)?.parse().ok()?;
    let (balance, writer) = std::str::from_utf8(&kv.value).ok()?.split_once('/')?;
    let (balance, writer) = (balance.parse().ok()?, writer.parse().ok()?);
    Some((number, Account { balance, writer, revision: kv.mod_revision }))
}

/// Builds the put operation for an account.
pub fn put(account: usize, balance: i64, writer: u64) -> pb::RequestOp {
    requests::put(key(account), format!("{balance}/{writer}").into())
}

fn get(account: usize) -> pb::RequestOp {
    requests::get(key(account))
}

/// The history shared by all bank clients.
#[derive(Clone, Debug, Default)]
pub struct BankHistory {
    inner: Arc<Mutex<Inner>>,
}

/// The recorded history.
#[derive(Clone, Debug, Default)]
pub struct Inner {
    /// Linearizable operations.
    pub history: Vec<Timed<Call>>,
    /// Serializable reads: the revision and the accounts.
    pub past: Vec<(i64, Vec<Account>)>,
    /// Serializable reads that returned an older revision than the same client's previous read from the same
    /// member.
    pub back: Vec<(i64, i64)>,
}

impl BankHistory {
    /// Returns a copy of the history.
    pub fn all(&self) -> Inner {
        self.inner.lock().clone()
    }
}

/// A client of the bank workload.
pub struct Teller {
    number: u64,
    members: Vec<KvClient<Channel>>,
    at: usize,
    begin: Instant,
    rng: StdRng,
    transfers: u64,
    /// The accounts as last seen.
    known: Vec<Account>,
    /// The highest revision of a serializable read from the current member since the last failure.
    newest: i64,
    books: BankHistory,
    record: Record,
}

impl Teller {
    /// Creates a client on the member that `number` selects. Every third client moves to the next member
    /// after a failure. Times are relative to `begin`.
    pub fn new(
        number: u64,
        members: &[Channel],
        (begin, seed, opened): (Instant, u64, &Bank),
        (books, record): (BankHistory, Record),
    ) -> Self {
        Self {
            number,
            members: members.iter().cloned().map(KvClient::new).collect(),
            at: number as usize % members.len(),
            begin,
            rng: StdRng::seed_from_u64(seed ^ (number << 32)),
            transfers: 0,
            known: opened.accounts.clone(),
            newest: 0,
            books,
            record,
        }
    }

    /// Sends requests until `stop` is canceled.
    pub async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let completed = if self.rng.random_bool(0.2) { self.look().await } else { self.work().await };
            if !completed {
                self.newest = 0;
                if self.number.is_multiple_of(3) {
                    self.at = (self.at + 1) % self.members.len();
                }
            }
            sleep(if completed { THINK } else { AFTER_FAILURE }).await;
        }
    }

    /// Performs one linearizable operation and returns whether it got a response.
    async fn work(&mut self) -> bool {
        let action = self.action();
        let invoked = self.now();
        let attempt = timeout(CALL, self.execute(&action)).await;
        let reply = attempt.ok().and_then(Result::ok);
        let returned = reply.as_ref().map(|_| self.now());
        match &reply {
            Some(Reply::Moved { .. }) => self.record.note_change(),
            Some(Reply::Unchanged { .. }) => self.record.note_response(),
            None => {}
        }
        let completed = reply.is_some();
        self.books.inner.lock().history.push(Timed { invoked, returned, call: Call { action, reply } });
        completed
    }

    fn action(&mut self) -> Action {
        if self.rng.random_bool(0.4) {
            return Action::Audit;
        }
        let from = self.rng.random_range(0..ACCOUNTS);
        let to = (from + self.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let money = self.rng.random_range(1..=10);
        self.transfers += 1;
        Action::Transfer {
            accounts: [from, to],
            expected: [self.known[from].revision, self.known[to].revision],
            balances: [self.known[from].balance - money, self.known[to].balance + money],
            number: self.number * 1_000_000_000 + self.transfers,
        }
    }

    async fn execute(&mut self, action: &Action) -> Result<Reply, Status> {
        let Action::Transfer { accounts, expected, balances, number } = *action else {
            let txn = pb::TxnRequest { success: (0..ACCOUNTS).map(get).collect(), ..Default::default() };
            return self.seen((0..ACCOUNTS).collect(), txn).await;
        };
        let compare =
            accounts.into_iter().zip(expected).map(|(account, revision)| unchanged(account, revision));
        let success =
            accounts.into_iter().zip(balances).map(|(account, balance)| put(account, balance, number));
        let failure = accounts.map(get).to_vec();
        let txn = pb::TxnRequest { compare: compare.collect(), success: success.collect(), failure };
        let reply = self.seen(accounts.to_vec(), txn).await?;
        if let Reply::Moved { revision } = reply {
            for (account, balance) in accounts.into_iter().zip(balances) {
                self.known[account] = Account { balance, writer: number, revision };
            }
        }
        Ok(reply)
    }

    /// Sends a transaction whose reads must return `accounts`.
    async fn seen(&mut self, accounts: Vec<usize>, txn: pb::TxnRequest) -> Result<Reply, Status> {
        let writes = !txn.failure.is_empty();
        let reply = self.members[self.at].txn(txn).await?.into_inner();
        let revision = revision(reply.header)?;
        if writes && reply.succeeded {
            return Ok(Reply::Moved { revision });
        }
        let mut seen = Vec::new();
        for (at, response) in accounts.into_iter().zip(reply.responses) {
            let Some(pb::response_op::Response::ResponseRange(read)) = response.response else {
                return Err(Status::internal("the transaction response has no range result"));
            };
            let found = read.kvs.first().and_then(account).filter(|(number, _)| *number == at);
            let (_, account) = found.ok_or_else(|| Status::internal("an account is gone"))?;
            self.known[at] = account;
            seen.push(account);
        }
        Ok(Reply::Unchanged { revision, accounts: seen })
    }

    /// Performs a serializable read of all accounts and returns whether it got a response.
    async fn look(&mut self) -> bool {
        let request = pb::RangeRequest {
            key: PREFIX.into(),
            range_end: PREFIX_END.into(),
            serializable: true,
            ..Default::default()
        };
        let Ok(Ok(reply)) = timeout(CALL, self.members[self.at].range(request)).await else { return false };
        let reply = reply.into_inner();
        let Ok(revision) = revision(reply.header) else { return false };
        let seen: Vec<Account> = reply.kvs.iter().filter_map(account).map(|(_, account)| account).collect();
        let mut books = self.books.inner.lock();
        if revision < self.newest {
            books.back.push((self.newest, revision));
        }
        self.newest = self.newest.max(revision);
        books.past.push((revision, seen));
        true
    }

    fn now(&self) -> u64 {
        u64::try_from(self.begin.elapsed().as_nanos()).expect("a test takes less than centuries")
    }
}

fn unchanged(account: usize, revision: i64) -> pb::Compare {
    requests::equals(key(account), pb::compare::TargetUnion::ModRevision(revision))
}
