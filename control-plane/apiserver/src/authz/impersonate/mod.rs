//! Impersonation through `Impersonate-*` headers, including constrained impersonation (KEP-5284).
//!
//! The sender needs all permissions of one [`Mode`]. A constrained mode needs a permission for the identity,
//! such as `impersonate:user-info`, and one for the action, such as `impersonate-on:user-info:list`.
//!
//! A REST request is one action. A gRPC call has any number, which are unknown when it starts. Its identity is
//! authorized first, and [`Impersonation::authorize`] must then pass for each action.

mod headers;
mod metrics;
mod mode;

use std::{sync::Arc, time::Instant};

use api::Status;
use registry::Caller;
use sha2::{Digest as _, Sha256};

use self::mode::Requirement;
pub use self::{headers::parse_headers, metrics::Metrics, mode::Mode};
use super::{Authorizer, Decision, forbidden};
use crate::{authn::Identity, limits, request::Attributes, webhook::lru::LruCache};

/// The prefix of Kontiki's own paths. Their handlers read and write resources as the impersonated user,
/// which a constrained permission for a path must not allow (invariant C13).
const OWN_PATHS: &str = "/kontiki/";

/// Authorizes impersonation.
pub struct Impersonator {
    authorizer: Authorizer,
    metrics: Metrics,
    /// The last successful mode, by the digest of the sender's name. It is tried first, which saves a sender
    /// the checks of the modes that it never uses.
    last_modes: LruCache<[u8; 32], Mode>,
}

/// An authorized impersonation.
pub struct Impersonation {
    /// The authenticated user.
    pub sender: Identity,
    /// The impersonated user, with its implied groups.
    pub user: Identity,
    /// The mode that allowed it.
    pub mode: Mode,
    wanted: Caller,
    impersonator: Arc<Impersonator>,
}

impl Impersonator {
    /// Creates an impersonator that checks permissions with `authorizer`.
    pub fn new(authorizer: Authorizer, metrics: Metrics) -> Self {
        Self { authorizer, metrics, last_modes: LruCache::new(limits::IMPERSONATION_SENDERS_MAX) }
    }

    /// Authorizes `sender` to act as `wanted`, for `action` if it is known. Fails with 403.
    pub async fn begin(
        self: &Arc<Self>,
        sender: &Identity,
        wanted: Caller,
        action: Option<&Attributes>,
    ) -> Result<Impersonation, Status> {
        let (started, key): (_, [u8; 32]) = (Instant::now(), Sha256::digest(&sender.caller.user).into());
        let is_own = action.is_some_and(|what| what.path.starts_with(OWN_PATHS));
        let last = self.last_modes.find(&key);
        let modes = in_order(last).filter(|mode| !is_own || *mode == Mode::Legacy).collect();
        let mut outcome = self.first_allowed(modes, sender, &wanted, action).await;
        if sender.is_anonymous() && outcome.is_ok() {
            let what = action.cloned().unwrap_or_default();
            outcome = Err(forbidden(sender, &what, "anonymous requests cannot use impersonation"));
        }
        let name = outcome.as_ref().map_or("", |mode| mode.name());
        self.metrics.attempts.record(name, outcome.is_ok(), started.elapsed());
        let mode = outcome?;
        if last != Some(mode) && !is_own {
            self.last_modes.insert(key, mode);
        }
        let user = mode.user(&sender.caller, &wanted);
        Ok(Impersonation { sender: sender.clone(), user, mode, wanted, impersonator: Arc::clone(self) })
    }

    /// Returns the first of `modes` that allows the impersonation, or the first refusal.
    async fn first_allowed(
        &self,
        modes: Vec<Mode>,
        sender: &Identity,
        wanted: &Caller,
        action: Option<&Attributes>,
    ) -> Result<Mode, Status> {
        let mut refusal = None;
        for mode in modes {
            if !mode.applies(&sender.caller, wanted) {
                continue;
            }
            match self.require_all(mode, &mode.subject(sender), mode.requirements(wanted, action)).await {
                Ok(()) => return Ok(mode),
                Err(status) => _ = refusal.get_or_insert(status),
            }
        }
        Err(refusal.unwrap_or_else(|| Status::internal("no impersonation mode applies")))
    }

    async fn require_all(&self, mode: Mode, subject: &Identity, all: Vec<Requirement>) -> Result<(), Status> {
        for requirement in all {
            match requirement {
                Requirement::One(what) => self.require(mode, subject, &what).await?,
                Requirement::WildcardOrAll(wildcard, each) => {
                    if self.require(mode, subject, &wildcard).await.is_err() {
                        for what in &each {
                            self.require(mode, subject, what).await?;
                        }
                    }
                }
                Requirement::Never(what, why) => return Err(forbidden(subject, &what, &why)),
            }
        }
        Ok(())
    }

    async fn require(&self, mode: Mode, subject: &Identity, what: &Attributes) -> Result<(), Status> {
        let started = Instant::now();
        // An anonymous sender is refused anyway, and must not cause webhook calls.
        let decision = match subject.is_anonymous() {
            true => self.authorizer.authorize_by_roles(subject, what),
            false => Box::pin(self.authorizer.authorize(subject, what)).await,
        };
        self.metrics.checks.record(mode.name(), decision.is_allowed(), started.elapsed());
        if let Decision::Failed(why) | Decision::DeniedOnError(why) = &decision {
            return Err(forbidden(subject, what, why));
        }
        decision.require(subject, what)
    }
}

impl Impersonation {
    /// Authorizes the impersonation again, for `action`. Only the modes that yield the same user count.
    pub async fn authorize(&self, action: &Attributes) -> Result<Mode, Status> {
        let Self { sender, user, wanted, impersonator, .. } = self;
        let modes =
            in_order(Some(self.mode)).filter(|mode| mode.user(&sender.caller, wanted) == *user).collect();
        impersonator.first_allowed(modes, sender, wanted, Some(action)).await
    }
}

fn in_order(first: Option<Mode>) -> impl Iterator<Item = Mode> {
    first.into_iter().chain(Mode::ALL.into_iter().filter(move |mode| Some(*mode) != first))
}
