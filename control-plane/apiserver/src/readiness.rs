//! Readiness of the API server.
//!
//! Whether this server may answer at all (invariant C7). Every request passes here, over REST, over gRPC or in memory.
//!
//! A server that is starting lets requests wait until it knows all that it serves and who may do what. A stale one refuses them at
//! once, so that clients go elsewhere. Health and version are always answered.

use std::sync::{Arc, atomic::AtomicBool};

use api::{
    Status,
    known_bugs::{self, Bug},
};
use registry::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    authn::revocation::Revocations,
    authz::{Authorizer, policy},
    flow_control::FlowControl,
    limits,
    request::Attributes,
};

/// Everything that must be current before a request is served.
pub struct Readiness {
    /// Says whether the watch caches are complete and current.
    pub registry: Registry,
    /// Says whether the access rules are current.
    pub authorizer: Authorizer,
    /// Says whether the revoked credentials are known.
    pub revocations: Revocations,
    /// Says whether its configuration is known.
    pub flow_control: Arc<FlowControl>,
    /// How many sources of access rules are complete.
    pub rules_filled: watch::Sender<usize>,
    /// Whether the server listens on the port that it shares with others, if there is one.
    pub shared_port: Option<AtomicBool>,
    /// Shutdown began.
    pub closing: CancellationToken,
}

impl Readiness {
    /// Waits until requests are let in; fails if the store does not answer.
    pub async fn ready(&self) -> Result<(), Status> {
        self.registry.ready().await?;
        self.started().await?;
        self.registry.wait_until(|now| !now.is_stale).await;
        Ok(())
    }

    /// Whether the resources, the access rules, the revocations and the configuration of flow control are known.
    pub fn has_started(&self) -> bool {
        self.registry.readiness().is_complete
            && *self.rules_filled.borrow() >= policy::FILLED
            && *self.flow_control.is_configured.borrow()
            && self.revocations.are_known()
    }

    async fn started(&self) -> Result<(), Status> {
        self.registry.wait_until(|now| now.is_complete).await;
        // Both senders live as long as `self`.
        _ = self.rules_filled.subscribe().wait_for(|filled| *filled >= policy::FILLED).await;
        _ = self.flow_control.is_configured.subscribe().wait_for(|is| *is).await;
        self.revocations.known().await
    }

    /// Lets a request in, or says why not.
    pub(crate) async fn let_in(&self, is_remote: bool, what: &Attributes) -> Result<(), &'static str> {
        const STALE: &str = "this server is cut off from the store or far behind it";
        if !self.has_started() && !known_bugs::is_on(Bug::K5) {
            let start = async {
                tokio::select! {
                    biased;
                    Ok(()) = self.started() => Ok(()),
                    // Plugins of this process have no other server to go to.
                    () = self.registry.wait_until(|now| now.is_stale), if is_remote => Err(STALE),
                    () = self.closing.cancelled() => Err("this server is shutting down"),
                    () = tokio::time::sleep(limits::START_WAIT_MAX) => Err("this server is still starting"),
                }
            };
            Box::pin(start).await?;
        }
        // The watches of the rules end when the server is stale. Until they are read again, rights revoked meanwhile would hold.
        if self.authorizer.is_behind() {
            let catch_up = async {
                tokio::select! {
                    biased;
                    () = self.authorizer.caught_up() => Ok(()),
                    // That is judged below.
                    () = self.registry.wait_until(|now| now.is_stale) => Ok(()),
                    () = self.closing.cancelled() => Err("this server is shutting down"),
                    () = tokio::time::sleep(limits::START_WAIT_MAX) => Err(STALE),
                }
            };
            Box::pin(catch_up).await?;
        }
        // These say why the server is stale. The state of objects would be old.
        let is_metrics = matches!(
            what.path.as_str(),
            "/metrics" | "/metrics/etcd" | "/metrics/scheduler" | "/metrics/controller-manager"
        );
        if self.registry.readiness().is_stale && !is_metrics { Err(STALE) } else { Ok(()) }
    }
}
