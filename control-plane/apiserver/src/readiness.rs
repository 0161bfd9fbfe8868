//! Readiness of the API server.
//!
//! Decides whether this server may serve requests (invariant C7). Applies to REST, gRPC and in-memory
//! requests.
//!
//! A starting server delays requests until it has loaded all resources and the authorization policy. A server
//! whose caches are stale rejects requests, so that clients fail over. REST clients often have only one
//! address, so it holds their reads briefly and still serves discovery. The health and version endpoints are
//! always served.

use std::sync::{Arc, atomic::AtomicBool};

use api::Status;
use registry::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    authn::revocation::Revocations,
    authz::{Authorizer, policy},
    flow_control::FlowControl,
    limits,
    request::{self, Attributes},
};

/// Why a stale server rejects a request.
pub(crate) const STALE: &str = "this server is cut off from the store or far behind it";

/// The components that must be up to date before the server can serve requests.
pub struct Readiness {
    /// Reports whether the watch caches are complete and current.
    pub registry: Registry,
    /// Reports whether the RBAC policy is current.
    pub authorizer: Authorizer,
    /// Reports whether the revocations are loaded.
    pub revocations: Revocations,
    /// Reports whether the flow control configuration is loaded.
    pub flow_control: Arc<FlowControl>,
    /// The number of RBAC resources that have completed their initial sync.
    pub rules_filled: watch::Sender<usize>,
    /// Whether the server is listening on the port that it shares with other servers on this machine. `None`
    /// if no such port is configured.
    pub shared_port: Option<AtomicBool>,
    /// Whether the default roles, bindings and Services have yet to be created. Only the health checks wait
    /// for them.
    pub lacks_defaults: AtomicBool,
    /// Canceled when shutdown starts.
    pub closing: CancellationToken,
}

impl Readiness {
    /// Waits until the server accepts requests. Fails if the store is unavailable.
    pub async fn ready(&self) -> Result<(), Status> {
        self.registry.ready().await?;
        self.started().await?;
        self.registry.wait_until(|now| !now.is_stale).await;
        Ok(())
    }

    /// Whether the resources, RBAC policy, revocations and flow control configuration are loaded.
    pub fn has_started(&self) -> bool {
        self.registry.readiness().is_complete
            && *self.rules_filled.borrow() >= policy::FILLED
            && *self.flow_control.is_configured.borrow()
            && self.revocations.are_known()
    }

    async fn started(&self) -> Result<(), Status> {
        self.registry.wait_until(|now| now.is_complete).await;
        // These waits cannot fail, because both channels' senders live as long as `self`.
        _ = self.rules_filled.subscribe().wait_for(|filled| *filled >= policy::FILLED).await;
        _ = self.flow_control.is_configured.subscribe().wait_for(|is| *is).await;
        self.revocations.wait_until_loaded().await
    }

    /// Waits until the request may be served, or returns the reason for rejecting it.
    pub(crate) async fn admit_request(
        &self,
        is_remote: bool,
        is_grpc: bool,
        what: &Attributes,
    ) -> Result<(), &'static str> {
        if !self.has_started() {
            let start = async {
                tokio::select! {
                    biased;
                    Ok(()) = self.started() => Ok(()),
                    // If the server is stale, reject only remote clients immediately. In-process plugins keep
                    // waiting, because they cannot fail over to another server.
                    () = self.registry.wait_until(|now| now.is_stale), if is_remote => Err(STALE),
                    () = self.closing.cancelled() => Err("this server is shutting down"),
                    () = tokio::time::sleep(limits::START_WAIT_MAX) => Err("this server is still starting"),
                }
            };
            Box::pin(start).await?;
        }
        let is_read = what.is_resource() && matches!(what.verb.as_str(), "get" | "list");
        if is_remote && is_read && self.registry.readiness().is_stale {
            // Catching up may require reloading the caches.
            let current = self.registry.wait_until(|now| !now.is_stale && now.is_complete);
            let current = tokio::time::timeout(limits::STALE_WAIT_MAX, current);
            Box::pin(self.closing.run_until_cancelled(current)).await.and_then(Result::ok).ok_or(STALE)?;
        }
        // RBAC watches end while the server is stale. Wait for them to resync, because permissions that were
        // revoked in the meantime would otherwise still be honored.
        if self.authorizer.is_behind() {
            let catch_up = async {
                tokio::select! {
                    biased;
                    () = self.authorizer.caught_up() => Ok(()),
                    // Stop waiting if the server becomes stale. The code below handles that case.
                    () = self.registry.wait_until(|now| now.is_stale) => Ok(()),
                    () = self.closing.cancelled() => Err("this server is shutting down"),
                    () = tokio::time::sleep(limits::START_WAIT_MAX) => Err(STALE),
                }
            };
            Box::pin(catch_up).await?;
        }
        // Serve metrics even if the server is stale, because they help diagnose the problem. Object state
        // metrics are excluded, because they would be outdated.
        let is_metrics = matches!(
            what.path.as_str(),
            "/metrics" | "/metrics/etcd" | "/metrics/scheduler" | "/metrics/controller-manager"
        );
        let needs_store = || is_grpc || !(is_metrics || request::is_discovery(what));
        if self.registry.readiness().is_stale && needs_store() { Err(STALE) } else { Ok(()) }
    }
}
