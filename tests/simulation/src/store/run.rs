//! The phases of a run: boot, load with faults, healing, convergence and the final checks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;

use kontiki::simulation::engine::{Failure, PANIC, record_first_panic};

use crate::Report;
use crate::store::cluster::{Cluster, MemberState};
use crate::store::invariants::{convergence, leases, linearizable, reads, watches};
use crate::store::limits::{BOOT_MS, CALLS_MIN, CONVERGE_MS, SAMPLE_MS, STEP_MAX};
use crate::store::plan::{Plan, Versions};

/// The current simulated time of this process, in milliseconds.
static REACHED_MS: AtomicU64 = AtomicU64::new(0);

/// Runs a plan. Call it only once per process, because process-wide library state would differ in a second
/// run: for example, tokio's scheduling choices depend on its runtime counter. The caller must have seeded
/// the process's randomness. With `loud`, every event is printed.
pub fn run(plan: &Plan, loud: bool) -> Result<Report, Failure> {
    record_first_panic();
    let plan = plan.clone();
    // Use a new thread, so that no thread-local library state predates the seeding.
    let thread = std::thread::Builder::new().name("simulation".into()).stack_size(16 << 20);
    let (teller, delivered) = mpsc::sync_channel(2);
    let warner = teller.clone();
    let simulate = move || {
        let outcome = catch_unwind(AssertUnwindSafe(|| run_here(&plan, loud)));
        let outcome = outcome.unwrap_or_else(|_| Err(reached("the driver panicked")));
        drop(teller.send(outcome));
    };
    thread.spawn(simulate).expect("a thread starts");
    // Start a watchdog thread. If a simulation step blocks on something that only a later step can do, the
    // simulation deadlocks and cannot detect that itself.
    std::thread::spawn(move || {
        wait_for_stall(&REACHED_MS, || std::thread::sleep(STEP_MAX));
        drop(warner.send(Err(reached("liveness: the simulation is hung"))));
    });
    delivered.recv().expect("the simulation or the watchdog sends a result")
}

fn reached(broken: &str) -> Failure {
    failure(broken, REACHED_MS.load(Ordering::Relaxed), "")
}

/// Builds a failure from `broken`, which has the form `INVARIANT: detail`, and `tail`, the end of the trace.
fn failure(broken: &str, at_ms: u64, tail: &str) -> Failure {
    let (check, detail) = broken.split_once(": ").unwrap_or(("run", broken));
    Failure::new(check, format!("{detail} (at {at_ms} ms)\n{tail}"))
}

/// Returns once `counter` has not changed during a call to `pause`.
pub fn wait_for_stall(counter: &AtomicU64, mut pause: impl FnMut()) {
    let mut before = None;
    loop {
        let now = counter.load(Ordering::Relaxed);
        if before == Some(now) {
            return;
        }
        before = Some(now);
        pause();
    }
}

fn run_here(plan: &Plan, loud: bool) -> Result<Report, Failure> {
    let cluster = Cluster::new(plan, loud);
    let mut cluster = cluster.map_err(|error| Failure::new("setting up", format!("{error:#}")))?;
    // Treat a panic in a member as an invariant violation.
    let played = catch_unwind(AssertUnwindSafe(|| play(&mut cluster, plan)));
    let played = played.unwrap_or_else(|panic| Err(format!("it panicked: {}", message(&*panic))));
    let at_ms = cluster.now_ms();
    cluster.note_disks();
    let outcome = {
        let books = cluster.ledger.books();
        let broken = books.broken.clone().or_else(|| played.as_ref().err().cloned());
        match broken {
            Some(broken) => Err(failure(&broken, at_ms, &books.trace.tail())),
            None => {
                let mut coverage = books.coverage.clone();
                coverage.add("commands applied", books.committed.count());
                coverage.add("terms with a leader", books.leaders.terms());
                coverage.add("invalid runs", u64::from(cluster.desk.record.completed() < CALLS_MIN));
                coverage.add("calls answered", cluster.desk.record.completed() as u64);
                let (digest, events) = books.trace.digest();
                coverage.add("events", events);
                coverage.add("simulated ms", at_ms);
                Ok(Report { seed: plan.seed, digest, coverage, failure: None })
            }
        }
    };
    if played.is_err() {
        // After a panic, dropping the cluster may panic again.
        std::mem::forget(cluster);
    }
    outcome
}

fn message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
}

fn play(cluster: &mut Cluster, plan: &Plan) -> Result<(), String> {
    until(
        cluster,
        BOOT_MS,
        "the cluster serves requests",
        |cluster| Ok(cluster.desk.record.completed() > 0),
    )?;
    let begin = cluster.now_ms();
    let mut strikes = plan.strikes.iter().peekable();
    while cluster.now_ms() < begin + plan.load_ms {
        while let Some((_, fault)) = strikes.next_if(|(at, _)| begin + at <= cluster.now_ms()) {
            cluster.inject_fault(*fault).map_err(|error| format!("striking: {error:#}"))?;
        }
        step(cluster)?;
    }
    cluster.ledger.note(format_args!("HEAL"));
    cluster.heal();
    let completed = cluster.desk.record.completed();
    until(cluster, CONVERGE_MS, "the healed cluster serves requests", |cluster| {
        Ok(cluster.desk.record.completed() > completed + 20)
    })?;
    cluster.desk.stop.cancel();
    until(cluster, CONVERGE_MS, "all requests finish", |cluster| Ok(cluster.desk.quiet.is_cancelled()))?;
    until(cluster, CONVERGE_MS, "operator commands complete", |cluster| {
        let expected = cluster.member_states.contains(&MemberState::Expected);
        Ok(cluster.desk.orders.lock().is_empty() && !expected)
    })?;
    until(cluster, CONVERGE_MS, "members agree", |cluster| {
        let Some(stands) = cluster.stands() else { return Ok(false) };
        let ended = stands.iter().all(|stand| stand.leases.is_empty());
        convergence::agreed(&stands).map(|agreed| agreed && ended)
    })?;
    verify(cluster, plan)
}

/// Steps the simulation until the condition holds, or fails after `within_ms`.
fn until(
    cluster: &mut Cluster,
    within_ms: u64,
    what: &str,
    mut so: impl FnMut(&mut Cluster) -> Result<bool, String>,
) -> Result<(), String> {
    let deadline = cluster.now_ms() + within_ms;
    loop {
        for _ in 0..20 {
            step(cluster)?;
        }
        if so(cluster).map_err(|broken| format!("{what}: {broken}"))? {
            return Ok(());
        }
        if cluster.now_ms() > deadline {
            return Err(format!("liveness: not within {within_ms} ms: {what}; {}", standing(cluster)));
        }
    }
}

fn standing(cluster: &Cluster) -> String {
    let member = |at: usize| {
        let status = cluster.sites[at].handle().map(|handle| handle.raft().status());
        let status = status.map(|status| {
            let leader = status.leader.map(|id| id.to_string()).unwrap_or_default();
            (
                status.term.0,
                leader,
                status.last_index.0,
                status.committed.0,
                status.applied.0,
                status.members.len(),
            )
        });
        format!("m{} {:?} {status:?}", at + 1, cluster.member_states[at])
    };
    (0..cluster.sites.len()).map(member).collect::<Vec<_>>().join("; ")
}

fn step(cluster: &mut Cluster) -> Result<(), String> {
    cluster.step()?;
    REACHED_MS.store(cluster.now_ms(), Ordering::Relaxed);
    if cluster.now_ms().is_multiple_of(SAMPLE_MS) {
        cluster.sample();
    }
    if let Some(panic) = PANIC.get() {
        return Err(format!("a member panicked: {panic}"));
    }
    cluster.ledger.books().broken.clone().map_or(Ok(()), Err)
}

/// Runs the checks that need the complete history.
fn verify(cluster: &mut Cluster, plan: &Plan) -> Result<(), String> {
    cluster.sample();
    if matches!(plan.programs, Versions::Upgraded(_)) && cluster.is_upgraded() {
        cluster.ledger.books().coverage.hit("clusters that rose after an upgrade");
    }
    let desk = cluster.desk.clone();
    let log = cluster.ledger.books().revisions.log().map_err(|fault| format!("S1: {fault}"))?;
    let history = desk.record.history();
    {
        let books = cluster.ledger.books();
        linearizable::check(&history, &log, &books.revisions)?;
        reads::check(&desk.reads.lock(), &history, &log)?;
        leases::check(&desk.leases.lock(), &log, &books.revisions)?;
    }
    for (plan, delivered) in desk.watches.iter() {
        until(cluster, CONVERGE_MS, "watches reach the head", |_| {
            watches::check(*plan, delivered, &log, true)
        })?;
    }
    for (plan, delivered) in desk.late.lock().iter() {
        watches::check(*plan, delivered, &log, false)?;
    }
    cluster.ledger.note(format_args!("history {}", history.len()));
    for timed in &history {
        cluster.ledger.note(format_args!("{timed:?}"));
    }
    Ok(())
}
