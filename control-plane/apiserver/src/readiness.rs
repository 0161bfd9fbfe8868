//! Whether this server may answer at all (invariant C7). Every request passes here, over REST, over gRPC or in memory.
//!
//! A server that is starting lets requests wait until it knows all that it serves and who may do what. A stale one refuses them at
//! once, so that clients go elsewhere. Health and version are always answered.

use api::{
    Status,
    known_bugs::{self, Bug},
};
use http::{HeaderValue, Request, Version, header};

use crate::{
    authz::policy,
    gateway::Gateway,
    grpc, limits,
    reply::{self, Response},
    request::Attributes,
    server::Connection,
};

impl Gateway {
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
            && self.authenticator.revocations.are_known()
    }

    async fn started(&self) -> Result<(), Status> {
        self.registry.wait_until(|now| now.is_complete).await;
        // Both senders live as long as `self`.
        _ = self.rules_filled.subscribe().wait_for(|filled| *filled >= policy::FILLED).await;
        _ = self.flow_control.is_configured.subscribe().wait_for(|is| *is).await;
        self.authenticator.revocations.known().await
    }

    /// Lets a request in, or says why not.
    pub(crate) async fn let_in(&self, from: &Connection, what: &Attributes) -> Result<(), &'static str> {
        const STALE: &str = "this server is cut off from the store or far behind it";
        if !self.has_started() && !known_bugs::is_on(Bug::K5) {
            let start = async {
                tokio::select! {
                    biased;
                    Ok(()) = self.started() => Ok(()),
                    // Plugins of this process have no other server to go to.
                    () = self.registry.wait_until(|now| now.is_stale), if from.remote.is_some() => Err(STALE),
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
        if self.registry.readiness().is_stale && what.path != "/metrics" { Err(STALE) } else { Ok(()) }
    }
}

/// The answer to a request that was not let in.
pub fn refusal<B>(
    from: &Connection,
    request: &Request<B>,
    what: &Attributes,
    is_grpc: bool,
    why: &str,
) -> Response {
    let retry = Status::too_many_requests(why, 1);
    let mut unavailable = Status::unavailable(why);
    unavailable.details.clone_from(&retry.details);
    if is_grpc {
        let mut answer = grpc::refusal(&unavailable);
        // It tells our client that nothing was done, so that even a write may go to the next server.
        answer.headers_mut().insert("kontiki-not-ready", HeaderValue::from_static("true"));
        return answer;
    }
    // client-go resumes a watch after a 429. After a 503 it lists again, and all clients would at once.
    let mut answer = reply::status(if what.verb == "watch" { &retry } else { &unavailable });
    // A client behind a Service, a load balancer or the shared port finds another server only by a new connection.
    if request.version() == Version::HTTP_2 {
        from.close_gracefully();
    } else {
        answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    answer
}
