//! Watches shims for state changes, and reconnects to them after a restart.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use proto::cri::{ContainerConfig, ContainerEventType, PodSandboxConfig};

use super::container::{Container, container_of};
use super::record::{self, ContainerRecord, SandboxRecord};
use super::sandbox::{Sandbox, port_mappings};
use super::{Runtime, now_ns};
use crate::error::{Error, Result};
use crate::limits::SHIM_RECOVERY_WAIT;
use crate::shim::protocol::{Phase, State, UNKNOWN_EXIT_CODE};
use crate::sys::{files, mounts};

impl Runtime {
    /// Recovers all sandboxes from their records on disk.
    pub(super) async fn recover(self: &Arc<Self>) -> Result<()> {
        // Recover concurrently, so that the waits for stalled shims do not add up.
        let ids = record::children(&self.options.root.join("sandboxes"));
        let recoveries = ids.into_iter().map(|id| async move {
            if let Err(error) = self.recover_sandbox(&id).await {
                tracing::error!(sandbox = id, error = error.chain(), "skipping unreadable sandbox");
            }
        });
        futures::future::join_all(recoveries).await;
        // Include sandboxes whose records are unreadable, because their pods may still be running.
        let known = record::children(&self.options.root.join("sandboxes")).into_iter().collect();
        self.network.retain(&known)?;
        if let Err(error) = self.network.prepare().await {
            // Not fatal: host-network pods do not need the pod network. For other pods, the next attempt to
            // prepare it reports the error.
            tracing::error!(error = crate::error::chain(&error), "preparing the pod network");
        }
        Ok(())
    }

    async fn recover_sandbox(self: &Arc<Self>, id: &str) -> Result<()> {
        let directory = self.sandbox_dir(id);
        let Some((config, found)) = record::load::<PodSandboxConfig, SandboxRecord>(&directory)? else {
            // Creation was interrupted, so the sandbox ID was never returned to a client.
            let config = PodSandboxConfig::default();
            let partial =
                SandboxRecord { cgroup: record::load_cgroup(&directory), ..SandboxRecord::default() };
            let sandbox = Arc::new(self.sandbox_of(id.to_string(), config, partial));
            if self.network.built_in().is_none() && !self.options.network.cni.force_detach {
                // A plugin may need pods or Services that start only after the recovery.
                self.clean_up_later(sandbox).await;
                return Ok(());
            }
            self.tear_down(&sandbox).await?;
            // Without the configuration, it is unknown whether the pod has host ports.
            self.network.unmap_ports(id).await?;
            return files::remove_all(&directory);
        };
        let sandbox = Arc::new(self.sandbox_of(id.to_string(), config, found));
        for container in record::children(&directory.join("containers")) {
            if let Err(error) = self.recover_container(&sandbox, container.clone()) {
                tracing::error!(container, error = error.chain(), "skipping unreadable container");
            }
        }
        self.names.lock().insert(sandbox.name());
        self.sandboxes.lock().insert(id.to_string(), sandbox.clone());
        if sandbox.record.lock().stopped {
            self.mark_containers_exited(id);
            return Ok(());
        }
        if !sandbox.on_host_network() {
            self.network.adopt_ports(id, &sandbox.record.lock().addresses, &port_mappings(&sandbox.config)?);
        }
        match tokio::time::timeout(SHIM_RECOVERY_WAIT, sandbox.shim.describe()).await {
            Ok(Ok(description)) => {
                // The shim is authoritative, even if a corrupt state file made a container appear exited.
                for state in description.containers.clone() {
                    if let Ok(container) = self.container(&state.id) {
                        container.state.send_replace(Some(state));
                    }
                }
                *sandbox.description.lock() = Some(description);
            }
            // The shim is stalled, but its containers may be healthy.
            Err(_) | Ok(Err(Error::Timeout(_))) => {}
            Ok(Err(_)) => {
                self.handle_shim_exit(&sandbox).await;
                return Ok(());
            }
        }
        sandbox.alive.store(true, Ordering::Release);
        self.follow(sandbox);
        Ok(())
    }

    fn recover_container(&self, sandbox: &Arc<Sandbox>, id: String) -> Result<()> {
        let directory = sandbox.directory.join("containers").join(&id);
        let state_path = directory.join("state.json");
        let known = record::load::<ContainerConfig, ContainerRecord>(&directory)?;
        let Some((config, record)) = known.filter(|_| state_path.exists()) else {
            // The shim never created the container, so its ID was never returned to a client.
            mounts::unmount_below(&directory)?;
            return files::remove_all(&directory);
        };
        let container = container_of(id.clone(), sandbox.id.clone(), config, record, directory);
        // If a power failure truncated the state file, treat the container as exited. If the shim is still
        // running, it reports the correct state later.
        let state = files::read_json(&state_path).unwrap_or_else(|_| State {
            exit_code: UNKNOWN_EXIT_CODE,
            is_lost: true,
            ..State::new(id.clone(), Phase::Exited, 0)
        });
        container.state.send_replace(Some(state));
        *container.resources.lock() = record::load_resources(&container.directory);
        self.names.lock().insert(container.name());
        self.containers.lock().insert(id, Arc::new(container));
        Ok(())
    }

    /// Watches a shim until it exits or the runtime stops.
    pub(super) fn follow(self: &Arc<Self>, sandbox: Arc<Sandbox>) {
        let runtime = self.clone();
        self.tasks.spawn("shim events", async move {
            let stopping = runtime.tasks.stop_signal().clone();
            tokio::select! {
                () = stopping.cancelled() => {}
                () = runtime.listen(&sandbox) => runtime.handle_shim_exit(&sandbox).await,
            }
        });
    }

    /// Applies a shim's state changes until it exits.
    async fn listen(&self, sandbox: &Sandbox) {
        // A shim disconnects slow watchers, so reconnect instead of assuming that it has exited.
        while let Ok((description, mut changes)) = sandbox.shim.watch().await {
            sandbox.description.lock().get_or_insert_with(|| description.clone());
            for state in description.containers {
                self.apply_state_by_id(state);
            }
            while let Some(state) = changes.next().await {
                self.apply_state_by_id(state);
            }
        }
    }

    fn apply_state_by_id(&self, state: State) {
        // Ignore an unknown container: it is still being created, and its initial state is read after
        // creation.
        if let Ok(container) = self.container(&state.id) {
            self.apply_state(&container, state);
        }
    }

    /// Applies a container state, and notifies subscribers if it changed.
    pub(super) fn apply_state(&self, container: &Container, state: State) {
        let kind = match state.phase {
            Phase::Created => ContainerEventType::ContainerCreatedEvent,
            Phase::Running => ContainerEventType::ContainerStartedEvent,
            Phase::Exited => ContainerEventType::ContainerStoppedEvent,
        };
        if container.apply_state(state) && kind != ContainerEventType::ContainerCreatedEvent {
            self.publish_event(&container.id, &container.sandbox, kind);
        }
    }

    /// Handles a shim's exit. Unless the sandbox was being stopped, cleans up and marks its containers as
    /// exited.
    async fn handle_shim_exit(&self, sandbox: &Arc<Sandbox>) {
        if sandbox.ending.load(Ordering::Acquire) || sandbox.record.lock().stopped {
            return;
        }
        sandbox.alive.store(false, Ordering::Release);
        if let Err(error) = self.clean_after_dead_shim(sandbox).await {
            tracing::error!(sandbox = sandbox.id, error = error.chain(), "cleaning up after a dead shim");
        }
        self.mark_containers_exited(&sandbox.id);
        self.publish_event(&sandbox.id, &sandbox.id, ContainerEventType::ContainerStoppedEvent);
    }

    /// Marks the containers of a sandbox without a shim as exited, even if the shim could not record that.
    fn mark_containers_exited(&self, sandbox: &str) {
        for container in self.containers_of(sandbox) {
            let path = container.directory.join("state.json");
            let (known, recorded) = (container.state.borrow().clone(), files::read_json::<State>(&path).ok());
            let Some(mut state) = known.into_iter().chain(recorded).max_by_key(|state| state.phase) else {
                continue;
            };
            if state.phase != Phase::Exited {
                state.phase = Phase::Exited;
                state.exit_code = UNKNOWN_EXIT_CODE;
                state.is_lost = true;
                state.finished_ns = now_ns();
                if let Err(error) = files::update_json(&path, &state) {
                    tracing::error!(
                        container = container.id,
                        error = error.chain(),
                        "recording a lost container"
                    );
                }
            }
            self.apply_state(&container, state);
        }
    }
}
