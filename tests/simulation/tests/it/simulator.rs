//! Tests for the simulator's building blocks.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki::simulation::engine::{
    World,
    limits::IDLE_MS,
    network::{Listener, Stream},
};
use parking_lot::Mutex;
use simulation_tests::store::clock::{Clock, START_UNIX_MS};
use simulation_tests::store::run::wait_for_stall;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 80);

type Log<T> = Arc<Mutex<Vec<T>>>;

fn pass(world: &mut World, ms: u64) {
    (0..ms).for_each(|_| world.step(|_| {}));
}

#[test]
fn a_paused_process_finds_that_time_has_jumped() {
    let (mut world, log) = (World::new(0), Log::default());
    let (host, ours) = (world.add(SERVER.ip()), log.clone());
    let ticks = async move {
        let started = Instant::now();
        loop {
            sleep(Duration::from_millis(40)).await;
            ours.lock().push(started.elapsed().as_millis());
        }
    };
    world.spawn(host, || Box::pin(ticks));
    pass(&mut world, 100);
    world.pause(host);
    pass(&mut world, 900);
    world.resume(host);
    pass(&mut world, 60);
    assert_eq!(*log.lock(), [40, 80, 1000, 1040]);
}

#[test]
fn a_partition_buffers_bytes_and_a_kill_closes_and_refuses_connections() {
    let (mut world, log) = (World::new(0), Log::default());
    let (server, client) = (world.add(SERVER.ip()), world.add(Ipv4Addr::new(10, 0, 0, 2).into()));
    let serve = async {
        let listener = Listener::bind(SERVER.port());
        let (mut stream, _) = listener.accept().await;
        sleep(Duration::from_millis(200)).await;
        stream.write_u8(7).await.unwrap();
        std::future::pending().await
    };
    let ours = log.clone();
    let call = async move {
        let mut stream = Stream::connect(SERVER).await.unwrap();
        for _ in 0..2 {
            let read = stream.read_u8().await;
            ours.lock().push(read.map_err(|error| error.kind()));
        }
        let again = Stream::connect(SERVER).await;
        ours.lock().push(again.map(|_| 0).map_err(|error| error.kind()));
    };
    world.spawn(server, || Box::pin(serve));
    world.spawn(client, || Box::pin(call));
    pass(&mut world, 100);
    world.network().impair(server, client, |link| link.cuts += 1);
    pass(&mut world, 1000);
    assert!(log.lock().is_empty());
    world.network().impair(server, client, |link| link.cuts -= 1);
    world.kill(server);
    pass(&mut world, 100);
    let errors = [std::io::ErrorKind::UnexpectedEof, std::io::ErrorKind::ConnectionRefused];
    assert_eq!(*log.lock(), [Ok(7), Err(errors[0]), Err(errors[1])]);
}

#[test]
fn blocking_work_runs_when_all_tasks_wait() {
    let (mut world, log) = (World::new(0), Log::default());
    let (host, ours, theirs) = (world.add(SERVER.ip()), log.clone(), log.clone());
    let task = async move {
        let blocking = tokio::task::spawn_blocking(move || theirs.lock().push("blocking"));
        std::thread::sleep(Duration::from_millis(20));
        ours.lock().push("before");
        blocking.await.unwrap();
        ours.lock().push("after");
    };
    world.spawn(host, || Box::pin(task));
    pass(&mut world, IDLE_MS);
    assert_eq!(*log.lock(), ["before", "blocking", "after"]);
}

#[tokio::test(start_paused = true)]
async fn a_clock_drifts_and_can_be_stepped() {
    let clock = Arc::new(Clock::new(-50, 100));
    let now = clock.start();
    assert_eq!(now(), START_UNIX_MS - 50);
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!(now(), START_UNIX_MS - 50 + 2200);
    clock.set(-1000);
    assert_eq!(now(), START_UNIX_MS - 50 + 1200);
    assert_eq!(clock.start()(), START_UNIX_MS - 1050, "a restart sets it back to where it began");
}

#[test]
fn a_stall_is_detected_only_once_progress_stops() {
    let (counter, mut steps) = (AtomicU64::new(0), 1..4);
    wait_for_stall(&counter, || counter.store(steps.next().unwrap_or(3), Ordering::Relaxed));
    assert_eq!(counter.load(Ordering::Relaxed), 3);
}
