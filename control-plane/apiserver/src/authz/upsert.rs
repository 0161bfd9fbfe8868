//! Authorization for writes that can create a missing object: server-side apply, and updates of kinds that
//! allow create-on-update. Permission to update or patch must not be enough to create.

use std::sync::Arc;

use api::{Status, objects::Target};
use async_trait::async_trait;
use registry::outbound::WriteGuard;
use serde_json::Value;

use super::Authorizer;
use crate::{authn::Identity, request::Attributes};

/// Returns a guard that requires the `create` verb if the write creates the object, and then runs `next`.
/// Checking before the write would miss an object that is deleted in between.
pub fn guard(
    authorizer: &Authorizer,
    requester: &Identity,
    target: &Target,
    next: Option<Arc<dyn WriteGuard>>,
) -> Arc<dyn WriteGuard> {
    let what = Attributes::of("create", target);
    Arc::new(Guard { authorizer: authorizer.clone(), requester: requester.clone(), what, next })
}

struct Guard {
    authorizer: Authorizer,
    requester: Identity,
    what: Attributes,
    next: Option<Arc<dyn WriteGuard>>,
}

#[async_trait]
impl WriteGuard for Guard {
    async fn check(&self, old: Option<&Value>, new: &Value) -> Result<(), Status> {
        if old.is_none() {
            self.authorizer.require(&self.requester, &self.what).await?;
        }
        match &self.next {
            Some(next) => next.check(old, new).await,
            None => Ok(()),
        }
    }
}
