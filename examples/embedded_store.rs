//! Embeds a three-member replicated store in one process and demonstrates its key-value, lock, election and
//! membership APIs.
//!
//! In production, each member runs on a separate machine; the calls are the same. Run it with
//! `cargo run --release -p kontiki --example embedded_store`. A service that needs only the store depends on
//! `kontiki-store`, and imports the same names from there.

use std::{collections::BTreeMap, net::TcpListener, time::Duration};

use futures::StreamExt;
use kontiki::store::{Listeners, LockError, Options, Server};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let servers = start_members(dir.path()).await?;
    let (first, second, third) = (servers[0].handle(), servers[1].handle(), servers[2].handle());

    // ANCHOR: use
    let mut changes = second.watch_prefix("fruit/", None).await?;

    // Any member accepts writes. Followers forward them to the leader.
    first.put("fruit/apple", "red").await?;
    first.put("stone/onyx", "black").await?;
    third.put("fruit/plum", "blue").await?;
    assert!(second.get("stone/onyx").await?.is_some_and(|kv| kv.value == "black"));
    second.delete("stone/onyx").await?;

    for expected in ["fruit/apple", "fruit/plum"] {
        let change = changes.next().await.expect("a watch ends only after an error")?;
        assert_eq!(change.kv.key, expected);
        println!("saw {expected} = {}", String::from_utf8_lossy(&change.kv.value));
    }
    // ANCHOR_END: use

    // ANCHOR: lock
    let session = first.session(Duration::from_secs(15)).await?;
    let lock = session.lock("locks/harvest").await?;
    println!("locked with fencing token {}", lock.fencing_token().0);
    lock.put("fruit/apple", "picked").await?;

    // Once the session has ended, the store rejects the former holder's writes.
    session.close().await?;
    assert!(matches!(lock.put("fruit/plum", "picked").await, Err(LockError::Lost)));
    // ANCHOR_END: lock

    // ANCHOR: election
    let session = second.session(Duration::from_secs(15)).await?;
    let leadership = session.campaign("elections/gardener", "b").await?;
    assert!(third.election_leader("elections/gardener").await?.is_some_and(|kv| kv.value == "b"));
    tokio::select! {
        () = leadership.lost() => println!("no longer the leader"),
        written = leadership.put("fruit/pear", "planted") => println!("planted at revision {}", written?.0),
    }
    leadership.release().await?;
    // ANCHOR_END: election

    // ANCHOR: members
    for member in first.members().list().await? {
        println!("member {} at {}", member.name, member.peer_url);
    }
    // ANCHOR_END: members

    for server in servers {
        server.stop().await?;
    }
    Ok(())
}

// ANCHOR: start
/// Starts three members on free loopback ports.
async fn start_members(dir: &std::path::Path) -> anyhow::Result<Vec<Server>> {
    let mut members = BTreeMap::new();
    let mut sockets = Vec::new();
    for name in ["a", "b", "c"] {
        let socket = TcpListener::bind("127.0.0.1:0")?;
        members.insert(name.to_owned(), format!("http://{}", socket.local_addr()?));
        sockets.push((name, socket));
    }
    let mut servers = Vec::new();
    for (name, socket) in sockets {
        let options = Options::member(name, dir.join(name), members.clone());
        let listeners = Listeners::new(vec![socket], Vec::new());
        servers.push(Server::start_on(options, listeners).await?);
    }
    Ok(servers)
}
// ANCHOR_END: start
