//! The bank workload: transfers between accounts before, during and after a fault. Also verifies backups
//! taken meanwhile.

use std::path::Path;

use anyhow::{Context, ensure};
use harness::check::bank::{Account, AccountChanges, Bank, Ledger, Reply};
use harness::check::linear::{self, Verdict};
use proto::etcd::etcdserverpb as pb;
use proto::etcd::mvccpb;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::store_faults::backups;
use crate::store_faults::calls;
use crate::store_faults::cluster::Cluster;
use crate::store_faults::coverage::Coverage;
use crate::store_faults::fault::{Fault, RunState};
use crate::store_faults::limits::{ACCOUNTS, BACKUPS_RESTORED, BALANCE, CLIENTS, STEPS};
use crate::store_faults::run::{end, inject, traffic};
use crate::store_faults::teller::{BankHistory, PREFIX, PREFIX_END, Teller, account, put};
use harness::store_load::watcher;
use harness::store_load::workload::Record;

/// Injects a fault during the bank workload and checks the client history.
pub async fn run(fault: Fault, seed: u64) -> anyhow::Result<Coverage> {
    let cluster = Cluster::start(fault.layout()).await?;
    let mut scene = RunState { cluster, record: Record::default(), seen: Coverage::default() };
    let opened = open(&scene.cluster).await?;
    let (books, stop, begin) = (BankHistory::default(), CancellationToken::new(), Instant::now());
    let addresses = scene.cluster.places().map(|at| scene.cluster.client_address(at));
    let channels: Vec<_> = addresses.map(calls::channel).collect();
    let mut tellers = JoinSet::new();
    for number in 1..=CLIENTS as u64 {
        let delivered = (books.clone(), scene.record.clone());
        let teller = Teller::new(number, &channels, (begin, seed, &opened), delivered);
        tellers.spawn(teller.run(stop.clone()));
    }
    let scratch = tempfile::tempdir()?;
    let members = scene.cluster.members().into_iter();
    let members = members.map(|at| format!("http://{}", scene.cluster.client_address(at))).collect();
    let saving = tokio::spawn(backups::save(members, scratch.path().to_owned(), stop.clone()));
    traffic(&scene.record, "before the fault").await?;
    inject(fault, &mut scene).await?;
    traffic(&scene.record, "after the fault").await?;
    stop.cancel();
    end(tellers).await?;
    let ledger = verify(&mut scene, &opened, &books).await?;
    let saved = saving.await?;
    scene.seen.add_required("backups", saved.len() as u64)?;
    for backup in saved.iter().rev().take(BACKUPS_RESTORED) {
        verify_backup(backup, &opened, &ledger).await.with_context(|| format!("S2: {}", backup.display()))?;
    }
    Ok(scene.seen)
}

/// Opens all accounts in one transaction.
async fn open(cluster: &Cluster) -> anyhow::Result<Bank> {
    let success = (0..ACCOUNTS).map(|account| put(account, BALANCE, 0)).collect();
    let member = *cluster.members().first().context("there are no members")?;
    let revision = cluster.txn(member, pb::TxnRequest { success, ..Default::default() }).await?;
    Ok(Bank::open(ACCOUNTS, BALANCE, revision))
}

/// Checks that a backup contains the balances as of its revision.
async fn verify_backup(backup: &Path, opened: &Bank, ledger: &Ledger) -> anyhow::Result<()> {
    let range = pb::RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..Default::default() };
    let reply = backups::read(backup, range).await?;
    let revision = reply.header.context("the response has no header")?.revision;
    let seen = reply.kvs.iter().map(|kv| account(kv).map(|(_, account)| account));
    let seen: Vec<Account> = seen.collect::<Option<_>>().context("a foreign key")?;
    ensure!(revision >= opened.revision, "it is of revision {revision}, before the accounts were opened");
    Ok(ledger.is_past(revision, &seen)?)
}

async fn verify(scene: &mut RunState, opened: &Bank, books: &BankHistory) -> anyhow::Result<Ledger> {
    let books = books.all();
    let completed = books.history.iter().filter_map(|timed| timed.call.reply.as_ref());
    let revisions =
        completed.map(|(Reply::Moved { revision } | Reply::Unchanged { revision, .. })| *revision);
    let newest = revisions.max().context("no request succeeded")?;
    let mut ledgers = Vec::new();
    for at in scene.cluster.members() {
        let events = events(&scene.cluster, at, (opened.revision, newest)).await?;
        ledgers.push(Ledger::new(opened, events).with_context(|| format!("S1: according to member {at}"))?);
    }
    scene.cluster.agree(newest).await?;
    let transfers = ledgers.iter().map(Ledger::len).max().unwrap_or(0);
    for ledger in &ledgers {
        ledger.holds_all(&books.history).context("S2")?;
        verify_past(ledger, opened, newest, &books.past)?;
    }
    ensure!(books.back.is_empty(), "S5: reads without agreement went back: {:?}", books.back);
    scene.seen.add_required("transfers", transfers as u64)?;
    scene.seen.add_required("reads without agreement", books.past.len() as u64)?;
    let lost = books.history.iter().filter(|timed| matches!(timed.call.reply, Some(Reply::Unchanged { .. })));
    scene.seen.add_required("audits and refused transfers", lost.count() as u64)?;
    let ledger = ledgers.pop().context("there are no members")?;
    let history = ledger.tighten(books.history);
    let verdict = linear::check(opened, &history, STEPS);
    ensure!(verdict != Verdict::Exhausted, "no verdict after {STEPS} steps");
    ensure!(verdict == Verdict::Linearizable, "S4, S7: {verdict:?}");
    Ok(ledger)
}

/// Checks that each serializable read matches a past state of the accounts, which includes the states
/// before the accounts were opened.
fn verify_past(
    ledger: &Ledger,
    opened: &Bank,
    newest: i64,
    past: &[(i64, Vec<Account>)],
) -> anyhow::Result<()> {
    for (revision, seen) in past {
        if *revision < opened.revision {
            ensure!(seen.is_empty(), "S5: {seen:?} at {revision}, before the accounts were opened");
        } else if *revision <= newest {
            ledger.is_past(*revision, seen).context("S5")?;
        }
    }
    Ok(())
}

/// Returns a member's watch events for the accounts, grouped by response.
async fn events(
    cluster: &Cluster,
    at: usize,
    (opened, newest): (i64, i64),
) -> anyhow::Result<Vec<AccountChanges>> {
    let create = pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        start_revision: opened + 1,
        ..Default::default()
    };
    if newest <= opened {
        return Ok(Vec::new());
    }
    let responses = watcher::responses(cluster.client_address(at), create, newest).await?;
    let delivered = |event: &mvccpb::Event| event.kv.as_ref().and_then(account).context("a foreign event");
    responses.iter().map(|response| response.iter().map(delivered).collect()).collect()
}
