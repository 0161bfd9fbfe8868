use std::{collections::BTreeSet, io, net::SocketAddr};

use k8s_openapi::api::core::v1::ConfigMap;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::fake;

const MINUTE: Duration = Duration::from_secs(60);

/// The state that a leader reports once its informer has synced.
struct Term {
    port: u16,
    fence: Fence,
    config_maps: usize,
}

/// An election fixture. Candidates are identified by port.
struct Rig {
    objects: fake::Objects,
    client: Client,
    /// Ports that refuse connections.
    closed: Arc<Mutex<BTreeSet<u16>>>,
    /// Ports whose machines are unreachable.
    unreachable: Arc<Mutex<BTreeSet<u16>>>,
    /// Ports whose processes fail CPU probes.
    starved: Arc<Mutex<BTreeSet<u16>>>,
    /// Counts live handlers across all leadership terms: each handler holds a clone.
    handlers: Arc<()>,
    sender: mpsc::UnboundedSender<Term>,
    terms: mpsc::UnboundedReceiver<Term>,
}

impl Rig {
    fn new() -> Self {
        let (objects, (sender, terms)) = (fake::Objects::new(), mpsc::unbounded_channel());
        let client = Client::new(Arc::new(objects.clone()));
        Self {
            objects,
            client,
            closed: Arc::default(),
            unreachable: Arc::default(),
            starved: Arc::default(),
            handlers: Arc::default(),
            sender,
            terms,
        }
    }

    fn candidate(&self, port: u16) -> (Context, JoinHandle<()>) {
        let context = Context::new(Arc::new(self.objects.clone()), "test", CancellationToken::new());
        let (closed, unreachable) = (self.closed.clone(), self.unreachable.clone());
        let connect: Connect = Arc::new(move |to: SocketAddr| {
            if unreachable.lock().contains(&to.port()) {
                return std::future::pending::<io::Result<()>>().boxed();
            }
            let is_closed = closed.lock().contains(&to.port());
            let outcome: io::Result<()> =
                if is_closed { Err(io::ErrorKind::ConnectionRefused.into()) } else { Ok(()) };
            std::future::ready(outcome).boxed()
        });
        let liveness = Some(Liveness { address: ([10, 0, 0, 1], port).into(), connect });
        let (sender, handlers) = (self.sender.clone(), Arc::downgrade(&self.handlers));
        let lead = move |context: Context| {
            let (sender, handler) = (sender.clone(), handlers.upgrade());
            async move {
                let informer = context.informers.get::<ConfigMap>();
                let cycle = (informer.clone(), handler);
                informer.on_change(move |_| drop(cycle.clone()));
                if context.shutdown.run_until_cancelled(context.informers.wait_synced()).await.is_some() {
                    let fence = context.fence().cloned().unwrap();
                    let _ = sender.send(Term { port, fence, config_maps: informer.len() });
                }
                context.shutdown.cancelled().await;
            }
        };
        let starved = self.starved.clone();
        let run_probe: RunProbe = Arc::new(move |_| {
            let passes = !starved.lock().contains(&port);
            sleep(Duration::from_secs(1)).map(move |()| passes).boxed()
        });
        let elector = Elector::new(
            context.clone(),
            Options::new("kube-system", "x", "test"),
            Resources { liveness, run_probe: Some(run_probe), ..Resources::default() },
        );
        (context, tokio::spawn(elector.run(lead)))
    }

    async fn term_within(&mut self, time: Duration) -> Option<Term> {
        timeout(time, self.terms.recv()).await.ok().flatten()
    }

    /// Sets up a leader on port 1 and a candidate on port 2 that has been on standby for a minute.
    async fn with_standby() -> (Self, Term, (Context, JoinHandle<()>)) {
        let mut rig = Self::new();
        let leader = rig.candidate(1);
        let term = rig.term_within(MINUTE).await.unwrap();
        rig.candidate(2);
        assert!(rig.term_within(MINUTE).await.is_none());
        (rig, term, leader)
    }

    /// Starves only these candidates, and makes all timers fire late.
    async fn starve(&self, ports: &[u16]) {
        *self.starved.lock() = ports.iter().copied().collect();
        tokio::time::advance(Duration::from_secs(3)).await;
    }

    async fn is_reported(&self, term: &Term) -> bool {
        starvation::is_reported(
            &self.client.namespaced("kube-system").get("x").await.unwrap(),
            &term.fence.holder,
        )
    }

    async fn clear_holder(&self) {
        let mut lease: Lease = self.client.namespaced("kube-system").get("x").await.unwrap();
        lease.spec.as_mut().unwrap().holder_identity = None;
        self.client.update(&lease).await.unwrap();
    }
}

fn named(name: &str) -> ConfigMap {
    let metadata =
        ObjectMeta { name: Some(name.into()), namespace: Some("ns".into()), ..ObjectMeta::default() };
    ConfigMap { metadata, ..ConfigMap::default() }
}

#[tokio::test(start_paused = true)]
async fn graceful_shutdown_hands_over_and_fences_the_former_leader() {
    let (mut rig, first, (leader, _)) = Rig::with_standby().await;
    let client = rig.client.clone().fenced(Some(first.fence.clone()));
    client.create(&named("one")).await.unwrap();
    leader.shutdown.cancel();
    let second = rig.term_within(Duration::from_secs(3)).await.unwrap();
    assert_eq!((second.port, second.fence.transitions), (2, first.fence.transitions + 1));
    assert!(client.create(&named("two")).await.unwrap_err().is_conflict());
}

#[tokio::test(start_paused = true)]
async fn a_lone_leader_keeps_its_term_however_long_it_cannot_renew() {
    let mut rig = Rig::new();
    let (context, _) = rig.candidate(1);
    let term = rig.term_within(MINUTE).await.unwrap();
    rig.objects.fail_writes(200, api::Status::unavailable("no"));
    assert!(timeout(3 * MINUTE, context.recovered.notified()).await.is_err());
    timeout(MINUTE, context.recovered.notified()).await.unwrap();
    assert!(rig.term_within(MINUTE).await.is_none());
    rig.client.clone().fenced(Some(term.fence)).create(&named("one")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn pausing_all_candidates_causes_no_failover() {
    let (mut rig, ..) = Rig::with_standby().await;
    for _ in 0..10 {
        // The first renewal after the pause fails, so the standby finds the Lease unchanged.
        rig.objects.fail_writes(1, api::Status::unavailable("no"));
        tokio::time::advance(MINUTE).await;
        assert!(rig.term_within(Duration::from_secs(7)).await.is_none());
        let lease: Lease = rig.client.namespaced("kube-system").get("x").await.unwrap();
        assert_eq!(transitions(&lease), 1);
        assert!(rig.term_within(Duration::from_secs(2)).await.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_killed_leader_is_replaced_at_once_and_a_silent_one_when_its_lease_expires() {
    let (mut rig, _, (_, leader)) = Rig::with_standby().await;
    leader.abort();
    rig.closed.lock().insert(1);
    assert_eq!(rig.term_within(Duration::from_millis(500)).await.unwrap().port, 2);

    let (mut rig, _, (_, leader)) = Rig::with_standby().await;
    leader.abort();
    assert!(rig.term_within(Duration::from_secs(12)).await.is_none());
    assert_eq!(rig.term_within(Duration::from_secs(8)).await.unwrap().port, 2);
}

#[tokio::test(start_paused = true)]
async fn a_paused_leader_is_replaced_within_its_lease_and_two_polls() {
    // A standby needs up to one poll to see the last renewal, and another to see the expiry.
    let Options { lease, retry, .. } = Options::new("", "", "");
    for tenths in 0..20 {
        let (mut rig, _, (_, leader)) = Rig::with_standby().await;
        sleep(retry * tenths / 10).await;
        leader.abort();
        assert!(rig.term_within(lease - retry).await.is_none());
        assert_eq!(rig.term_within(retry * 3).await.unwrap().port, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_leader_is_replaced_after_one_missed_renewal() {
    let (mut rig, _, (_, leader)) = Rig::with_standby().await;
    rig.unreachable.lock().insert(1);
    assert!(rig.term_within(MINUTE).await.is_none());
    leader.abort();
    assert_eq!(rig.term_within(Duration::from_millis(4_000)).await.unwrap().port, 2);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_process_does_not_wait_for_its_predecessor() {
    let mut rig = Rig::new();
    let (_, predecessor) = rig.candidate(1);
    rig.term_within(MINUTE).await.unwrap();
    predecessor.abort();
    rig.candidate(1);
    assert!(rig.term_within(Duration::from_millis(500)).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_firewall_that_refuses_connections_costs_one_takeover() {
    let (mut rig, ..) = Rig::with_standby().await;
    rig.closed.lock().extend([1, 2]);
    assert_eq!(rig.term_within(MINUTE).await.unwrap().port, 2);
    assert!(rig.term_within(10 * MINUTE).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_standby_has_warm_caches_and_no_handlers() {
    let (mut rig, ..) = Rig::with_standby().await;
    rig.client.create(&named("one")).await.unwrap();
    let (standby, _) = rig.candidate(3);
    assert!(rig.term_within(MINUTE).await.is_none());
    assert_eq!(standby.informers.get::<ConfigMap>().len(), 1);
    assert_eq!(Arc::strong_count(&rig.handlers), 2, "the rig and the leader");
}

#[tokio::test(start_paused = true)]
async fn an_ended_term_leaves_no_handler_and_neither_does_a_shutdown() {
    let mut rig = Rig::new();
    let (context, _) = rig.candidate(1);
    for _ in 0..10 {
        rig.term_within(MINUTE).await.unwrap();
        assert_eq!(Arc::strong_count(&rig.handlers), 2);
        rig.clear_holder().await;
    }
    let handler = rig.handlers.clone();
    context.informers.get::<ConfigMap>().on_change(move |_| drop(handler.clone()));
    context.shutdown.cancel();
    sleep(MINUTE).await;
    assert_eq!(Arc::strong_count(&rig.handlers), 1);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_sees_the_last_writes_of_the_former_one() {
    let (mut rig, _, (_, leader)) = Rig::with_standby().await;
    // Break the standby's watch, so that its cache is missing this write when it wins the election.
    let objects = rig.objects.clone();
    objects.refuse_watches(true);
    objects.break_watches();
    rig.client.create(&named("one")).await.unwrap();
    leader.abort();
    rig.closed.lock().insert(1);
    assert!(rig.term_within(MINUTE).await.is_none());
    objects.refuse_watches(false);
    assert_eq!(rig.term_within(MINUTE).await.unwrap().config_maps, 1);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_lease_does_not_revive_an_old_fence() {
    let mut rig = Rig::new();
    rig.candidate(1);
    let first = rig.term_within(MINUTE).await.unwrap();
    rig.client.namespaced::<Lease>("kube-system").delete("x").await.unwrap();
    assert_ne!(rig.term_within(MINUTE).await.unwrap().fence, first.fence);
}

#[tokio::test(start_paused = true)]
async fn c12_a_starved_leader_is_replaced_and_does_not_take_the_lease_back() {
    let (mut rig, first, _) = Rig::with_standby().await;
    rig.starve(&[1]).await;
    let second = rig.term_within(Duration::from_secs(8)).await.unwrap();
    assert_eq!((second.port, rig.is_reported(&first).await), (2, false));
    // The load follows the leadership.
    rig.starve(&[2]).await;
    assert!(rig.term_within(10 * MINUTE).await.is_none());
    rig.candidate(3);
    assert_eq!(rig.term_within(MINUTE).await.unwrap().port, 3);
}

#[tokio::test(start_paused = true)]
async fn a_starved_leader_keeps_its_term_without_a_healthy_standby() {
    let (mut rig, term, _) = Rig::with_standby().await;
    for (starved, is_reported) in [(&[1, 2][..], true), (&[2], false), (&[], false), (&[1, 2], true)] {
        rig.starve(starved).await;
        assert!(rig.term_within(MINUTE).await.is_none());
        assert_eq!(rig.is_reported(&term).await, is_reported);
    }
    rig.starve(&[1]).await;
    assert_eq!(rig.term_within(MINUTE).await.unwrap().port, 2);
}

#[tokio::test(start_paused = true)]
async fn a_leader_reports_no_starvation_if_it_is_brief_or_delays_no_timer() {
    let (mut rig, term, _) = Rig::with_standby().await;
    for _ in 0..5 {
        rig.starve(&[1]).await;
        sleep(Duration::from_millis(1500)).await;
        rig.starved.lock().clear();
        sleep(Duration::from_secs(1)).await;
        assert!(!rig.is_reported(&term).await);
        assert!(rig.term_within(MINUTE).await.is_none());
    }
    rig.starved.lock().insert(1);
    assert!(rig.term_within(MINUTE).await.is_none());
}
