//! CertificateSigningRequests: approves those of nodes, signs those for the cluster's own signers, removes old ones.
//!
//! Owns the conditions and certificates that it writes. Requests for signers of others are theirs.

mod addresses;
mod nodes;
mod rules;
mod sign;

use std::sync::Arc;

use api::certificates::SigningRequest;
use async_trait::async_trait;
use client::{
    Client, Error, Informer, ObjectKey, Queue, clock,
    driver::{After, Reconcile, after, enqueue_changes},
    refs,
    typed::Deletion,
};
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::{
        authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
        certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
    },
};
use x509_parser::pem::parse_x509_pem;

use self::rules::Step;
pub(crate) use self::sign::Authority;
pub use self::sign::Error as AuthorityError;
#[cfg(test)]
pub(crate) use self::sign::tests;
use crate::environment::Environment;

struct Controller {
    client: Client,
    requests: Informer<CertificateSigningRequest>,
    /// Without it nothing is signed.
    authority: Option<Arc<Authority>>,
    pod_ranges: Vec<ipnet::IpNet>,
    /// Held while addresses are claimed, so that two nodes cannot both get the same.
    claiming: tokio::sync::Semaphore,
}

pub(crate) fn start(env: &Environment) {
    // The options were checked when the controllers were made.
    let authority = env.options.authority().ok().flatten().map(Arc::new);
    let controller = Controller {
        client: env.client.clone(),
        requests: env.informers.get(),
        authority,
        pod_ranges: env.options.cluster_cidrs.clone(),
        claiming: tokio::sync::Semaphore::new(1),
    };
    let queue = Queue::default();
    enqueue_changes(&controller.requests, &queue);
    env.drive("certificates", controller, queue);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(object) = self.requests.get(key) else { return Ok(After::Change) };
        let obsolete = rules::obsolete_at(&object, expires(&object));
        if obsolete.is_some_and(|at| at < clock::now()) {
            let deletion = Deletion::of_uid(refs::uid(&*object));
            self.client.delete::<CertificateSigningRequest>("", &key.name, &deletion).await?;
            return Ok(After::Change);
        }
        let request = SigningRequest::read(&object.spec.request.0).ok();
        match (rules::next(&object, request.as_ref()), request, &self.authority) {
            (Step::Approve(rights), Some(request), _) => self.approve(&object, &request, &rights).await?,
            (Step::Fail(why), ..) => self.fail(&object, why).await?,
            (Step::Sign, Some(request), Some(authority)) => self.sign(&object, &request, authority).await?,
            (Step::Nothing | Step::Approve(_) | Step::Sign, ..) => {}
        }
        Ok(obsolete.map_or(After::Change, after))
    }
}

impl Controller {
    async fn approve(
        &self,
        object: &CertificateSigningRequest,
        request: &SigningRequest,
        rights: &[(&'static str, &'static str)],
    ) -> Result<(), Error> {
        for (right, reason) in rights {
            let review =
                SubjectAccessReview { spec: may_create(object, right), ..SubjectAccessReview::default() };
            let answer = self.client.create(&review).await?;
            if answer.status.is_some_and(|status| status.allowed) {
                let objection = if object.spec.signer_name == rules::NODE_SERVER {
                    let _turn = self.claiming.acquire().await;
                    addresses::claim(&self.client, object, request, &self.pod_ranges).await?
                } else {
                    nodes::objection(&self.client, object, request).await?
                };
                let decided = match objection {
                    None => with_condition(object, "Approved", "AutoApproved", (*reason).to_owned()),
                    Some(why) => with_condition(object, "Denied", "AutoDenied", why),
                };
                return self.client.replace(&decided, "approval").await.map(|_| ());
            }
        }
        Ok(())
    }

    async fn fail(&self, object: &CertificateSigningRequest, why: String) -> Result<(), Error> {
        let failed = with_condition(object, "Failed", "SignerValidationFailure", why);
        self.client.update_status(&failed).await.map(|_| ())
    }

    async fn sign(
        &self,
        object: &CertificateSigningRequest,
        request: &SigningRequest,
        authority: &Authority,
    ) -> Result<(), Error> {
        let usages = object.spec.usages.as_deref().unwrap_or_default();
        let signed = authority.sign(request, usages, rules::lifetime(object), clock::now());
        let certificate = signed.map_err(|why| {
            let why = client::error::chain(&why);
            Error::internal("sign", format!("certificatesigningrequests {}", refs::name(object)), why)
        })?;
        let mut object = object.clone();
        object.status.get_or_insert_default().certificate = Some(ByteString(certificate.into_bytes()));
        self.client.update_status(&object).await.map(|_| ())
    }
}

/// Whether the author of a request may make such requests.
fn may_create(object: &CertificateSigningRequest, right: &str) -> SubjectAccessReviewSpec {
    let word = |text: &str| Some(text.to_owned());
    SubjectAccessReviewSpec {
        user: object.spec.username.clone(),
        uid: object.spec.uid.clone(),
        groups: object.spec.groups.clone(),
        extra: object.spec.extra.clone(),
        resource_attributes: Some(ResourceAttributes {
            group: word("certificates.k8s.io"),
            resource: word("certificatesigningrequests"),
            subresource: word(right),
            verb: word("create"),
            version: word("*"),
            ..ResourceAttributes::default()
        }),
        ..SubjectAccessReviewSpec::default()
    }
}

fn with_condition(
    object: &CertificateSigningRequest,
    kind: &str,
    reason: &str,
    message: String,
) -> CertificateSigningRequest {
    let mut object = object.clone();
    let condition = CertificateSigningRequestCondition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_update_time: Some(clock::time()),
        last_transition_time: None,
    };
    object.status.get_or_insert_default().conditions.get_or_insert_default().push(condition);
    object
}

/// When the certificate that was issued ends.
fn expires(object: &CertificateSigningRequest) -> Option<Timestamp> {
    let certificate = object.status.as_ref()?.certificate.as_ref()?;
    let (_, block) = parse_x509_pem(&certificate.0).ok()?;
    Timestamp::from_second(block.parse_x509().ok()?.validity().not_after.timestamp()).ok()
}
