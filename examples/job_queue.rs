//! A replicated job queue. Three replicas run one worker each, and all jobs finish although a replica crashes.
//!
//! A worker claims a job with a key that is attached to its session. If the worker dies, the claim expires and
//! another worker takes over. A job can therefore run more than once, but only one result is recorded.
//!
//! In production, each replica runs on a separate machine; the calls are the same. Run it with
//! `cargo run --release -p kontiki-store --example job_queue`.

use std::{net::TcpListener, path::Path, time::Duration};

use kontiki_store::typed::{Collection, Entry};
use kontiki_store::{Handle, Options, Peer, Replicas, Server};
use serde::{Deserialize, Serialize};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

// ANCHOR: job
#[derive(Serialize, Deserialize)]
enum Job {
    Pending { input: u64 },
    Done { output: u64, worker: String },
}
// ANCHOR_END: job

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (a, b, c) = start_replicas(dir.path()).await?;

    // ANCHOR: submit
    let jobs = Collection::<Job>::new(c.handle(), "jobs/");
    for input in 1..=9 {
        jobs.create(&format!("square-{input}"), &Job::Pending { input }).await?;
    }
    let mut cache = jobs.cache().await?;
    // ANCHOR_END: submit

    let workers =
        [("a", &a), ("b", &b), ("c", &c)].map(|(name, server)| tokio::spawn(worker(name, server.handle())));
    let is_done = |(_, job): (&str, &Entry<Job>)| matches!(job.value, Job::Done { .. });
    cache.wait_for(|jobs| jobs.iter().any(is_done)).await?;
    println!("replica a crashes");
    drop(a);
    workers[0].abort();

    let finished = cache.wait_for(|jobs| jobs.iter().all(is_done)).await?;
    for (id, job) in finished.iter() {
        if let Job::Done { output, worker } = &job.value {
            println!("{id} = {output}, by worker {worker}");
        }
    }
    println!("all {} jobs are done", finished.len());

    for worker in workers {
        worker.abort();
    }
    tokio::try_join!(b.stop(), c.stop())?;
    Ok(())
}

/// Starts over with a new session after any error. That also releases a claim whose outcome is unknown.
async fn worker(name: &'static str, store: Handle) {
    while let Err(error) = work(name, &store).await {
        eprintln!("worker {name} restarts: {error}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

// ANCHOR: work
async fn work(name: &str, store: &Handle) -> Result<()> {
    let session = store.session(Duration::from_secs(5)).await?;
    let jobs = Collection::<Job>::new(store.clone(), "jobs/");
    let claims = Collection::<String>::new(store.clone(), "claims/").with_lease(session.lease());
    let (mut job_cache, mut claim_cache) = (jobs.cache().await?, claims.cache().await?);
    loop {
        let (queue, claimed) = (job_cache.snapshot()?, claim_cache.snapshot()?);
        let next = queue
            .iter()
            .find(|(id, job)| matches!(job.value, Job::Pending { .. }) && claimed.get(id).is_none());
        // The caches only suggest a job. The store decides which worker gets it, and whether it is still pending.
        if let Some((id, _)) = next
            && let Some(claim) = claims.create(id, &name.to_owned()).await?
        {
            if let Some(Entry { value: Job::Pending { input }, revision, .. }) = jobs.get(id).await? {
                let done = Job::Done { output: square(input).await, worker: name.to_owned() };
                jobs.compare_and_swap(id, revision, Some(&done)).await?;
            }
            claims.compare_and_swap(id, claim, None).await?;
        }
        tokio::select! {
            changed = job_cache.changed() => drop(changed?),
            changed = claim_cache.changed() => drop(changed?),
            () = session.lost() => return Err("the session was lost".into()),
        }
    }
}
// ANCHOR_END: work

/// Stands in for slow work.
async fn square(input: u64) -> u64 {
    tokio::time::sleep(Duration::from_millis(100)).await;
    input * input
}

/// Starts three replicas on free loopback ports.
async fn start_replicas(dir: &Path) -> Result<(Server, Server, Server)> {
    let (mut peers, mut sockets) = (Vec::new(), Vec::new());
    for name in ["a", "b", "c"] {
        let socket = TcpListener::bind("127.0.0.1:0")?;
        peers.push(Peer::new(name, format!("https://{}", socket.local_addr()?)));
        sockets.push(socket);
    }
    drop(sockets);
    let replicas = Replicas::new(peers, format!("{:032x}", rand::random::<u128>()));
    let start = |name: &str| replicas.start(Options::replica(name, dir.join(name)));
    Ok(tokio::try_join!(start("a"), start("b"), start("c"))?)
}
