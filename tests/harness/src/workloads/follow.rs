//! Watches that resume from their last resource version, as informers do.

use api::{
    Reason, Status,
    objects::{ListOptions, Target, WatchEvent, WatchOptions},
};
use futures::StreamExt;

use crate::workloads::{
    limits,
    manifests::{Kind, LEDGER_NAMESPACE, THING},
    monitor::Change,
    object::Object,
    worker::Worker,
};

/// Watches a resource on any available server.
pub(crate) async fn resource(worker: Worker, kind: Kind, namespace: &'static str) {
    let mut watch = Watch { target: kind.target(namespace, ""), kind, worker, position: None };
    for server in watch.worker.any_server().. {
        watch.resume(server).await;
    }
}

/// Watches the ledger workload's custom resources on one server, even while that server is failing.
pub(crate) async fn ledger(worker: Worker, server: usize) {
    let mut watch = Watch { target: THING.target(LEDGER_NAMESPACE, ""), kind: THING, worker, position: None };
    loop {
        watch.resume(server).await;
    }
}

struct Watch {
    worker: Worker,
    kind: Kind,
    target: Target,
    /// The last delivered revision, or `None` if a list is needed first.
    position: Option<u64>,
}

impl Watch {
    async fn resume(&mut self, server: usize) {
        match self.follow(server).await {
            Err(status) if status.is(Reason::Expired) || status.is(Reason::Gone) => {
                self.worker.monitor().count("watches expired");
                self.position = None;
            }
            Err(status) if status.is(Reason::NotFound) => {
                let detail = format!("server {server} does not know {}: {status}", self.kind.plural);
                self.worker.monitor().report("read", detail);
            }
            _ => {}
        }
        if self.kind == THING {
            self.worker.monitor().state().isolation.watching.remove(&server);
        }
        tokio::time::sleep(limits::REWATCH_PAUSE).await;
    }

    async fn follow(&mut self, server: usize) -> Result<(), Status> {
        let position = match self.position {
            Some(position) => position,
            None => self.list(server).await?,
        };
        let options = WatchOptions {
            resource_version: position.to_string(),
            bookmarks: true,
            ..WatchOptions::default()
        };
        let mut events =
            self.worker.call(self.worker.server(server).watch(&self.target.scope, &options)).await?;
        let mut idle_max = limits::WATCH_IDLE_MAX;
        if self.kind == THING {
            let now = self.worker.monitor().now();
            self.worker.monitor().state().isolation.watching.insert(server, now);
            // Make the client's idle timeout much longer than the time in which a partitioned server must
            // close the watch, so that the timeout cannot hide a violation.
            idle_max = limits::ISOLATED_WATCH_MAX * 3;
        }
        while let Ok(Some(event)) = tokio::time::timeout(idle_max, events.next()).await {
            let revision = self.deliver(server, event?)?;
            self.position = self.position.max(Some(revision));
        }
        Ok(())
    }

    async fn list(&mut self, server: usize) -> Result<u64, Status> {
        let (revision, items) = self.worker.list(server, &self.target, &ListOptions::default()).await?;
        let mut state = self.worker.monitor().state();
        if self.kind == THING {
            state.history.listed(server, revision);
        } else {
            state.listed(self.kind, revision, items);
        }
        self.position = Some(revision);
        Ok(revision)
    }

    /// Passes an event to the checks and returns its revision.
    fn deliver(&self, server: usize, event: WatchEvent) -> Result<u64, Status> {
        let state = &mut *self.worker.monitor().state();
        let (change, bytes) = match event {
            WatchEvent::Added(bytes) => (Change::Added, bytes),
            WatchEvent::Modified(bytes) => (Change::Modified, bytes),
            WatchEvent::Deleted(bytes) => (Change::Deleted, bytes),
            WatchEvent::Bookmark { resource_version, .. } => {
                let revision = resource_version.parse().map_err(Status::internal)?;
                if self.kind == THING {
                    let verdict = state.history.passed(server, revision);
                    state.verify("watch", verdict);
                }
                return Ok(revision);
            }
        };
        let object = Object::decode(&bytes).inspect_err(|why| state.verify("watch", Err(why.to_string())))?;
        if self.kind == THING {
            let verdict = state.history.delivered(server, &object);
            state.verify("watch", verdict);
        } else {
            state.changed(self.kind, change, &object, self.position.unwrap_or_default());
        }
        Ok(object.metadata.revision)
    }
}
