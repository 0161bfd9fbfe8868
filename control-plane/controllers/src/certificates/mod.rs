//! The CertificateSigningRequest controllers. They approve node CSRs, sign CSRs for the built-in signers, and
//! delete old CSRs.
//!
//! They own the conditions and certificates that they write, and leave requests for other signers to those
//! signers. The approver, signer and cleaner are separate plugins, so that an external signer or approver can
//! replace one.

mod addresses;
mod nodes;
pub(crate) mod pod_requests;
mod rules;
mod sign;
pub(crate) mod trust_bundle;

use api::certificates::SigningRequest;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, clock,
    driver::{After, Reconcile, after},
    refs,
};
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::{
        authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec},
        certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
    },
};
use x509_parser::parse_x509_certificate;

pub(crate) use self::sign::Authority;
pub use self::sign::Error as AuthorityError;
#[cfg(test)]
pub(crate) use self::sign::tests;
use self::{addresses::Decision, rules::Step};
use crate::{Options, catalog::READ};

/// The role of a CSR controller.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Approver,
    Signer,
    Cleaner,
}

struct Controller {
    role: Role,
    client: Client,
    requests: Informer<CertificateSigningRequest>,
    /// The cluster CA. Signing is disabled if it has no key.
    ca: tokio::sync::watch::Receiver<crate::ClusterCa>,
    pod_ranges: Vec<ipnet::IpNet>,
    /// Serializes the recording of addresses for node serving certificates, so that two nodes cannot be
    /// granted the same address.
    claiming: tokio::sync::Semaphore,
}

pub(crate) fn approver_permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "certificates.k8s.io", &["certificatesigningrequests"])
        .allow(&["update"], "certificates.k8s.io", &["certificatesigningrequests/approval"])
        .allow_named(
            &["approve"],
            "certificates.k8s.io",
            &["signers"],
            &[rules::NODE_CLIENT, rules::NODE_SERVER],
        )
        .allow(&["create"], "authorization.k8s.io", &["subjectaccessreviews"])
        .allow(&["get", "list", "create", "patch"], "", &["nodes"])
        .allow(&["list"], "networking.k8s.io", &["servicecidrs"])
        .in_namespace("kube-system", Permissions::new().allow(&["list"], "coordination.k8s.io", &["leases"]))
        .in_namespace(
            api::identity::LEFT_NAMESPACE,
            Permissions::new().allow(&["get", "delete"], "", &["configmaps"]),
        )
}

pub(crate) fn start_approver(context: &Context, options: &Options) {
    start_as(Role::Approver, "csrapproving", context, options);
}

pub(crate) fn signer_permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "certificates.k8s.io", &["certificatesigningrequests"])
        .allow(&["update"], "certificates.k8s.io", &["certificatesigningrequests/status"])
        .allow_named(
            &["sign"],
            "certificates.k8s.io",
            &["signers"],
            &[rules::CLIENT, rules::NODE_CLIENT, rules::NODE_SERVER, rules::UNKNOWN],
        )
}

pub(crate) fn start_signer(context: &Context, options: &Options) {
    start_as(Role::Signer, "csrsigning", context, options);
}

pub(crate) fn cleaner_permissions() -> Permissions {
    Permissions::new().allow(READ, "certificates.k8s.io", &["certificatesigningrequests"]).allow(
        &["delete"],
        "certificates.k8s.io",
        &["certificatesigningrequests"],
    )
}

pub(crate) fn start_cleaner(context: &Context, options: &Options) {
    start_as(Role::Cleaner, "csrcleaner", context, options);
}

fn start_as(role: Role, name: &'static str, context: &Context, options: &Options) {
    let controller = Controller {
        role,
        client: context.client.clone(),
        requests: context.informers.get(),
        ca: options.ca(),
        pod_ranges: options.cluster_cidrs.clone(),
        claiming: tokio::sync::Semaphore::new(1),
    };
    let queue = Queue::default();
    controller.requests.on_change({
        let queue = queue.clone();
        move |change| match (role, &change.old) {
            // A certificate can be issued long after the approval, and its requester needs time to read it.
            (Role::Cleaner, Some(_)) => queue.add_after(change.key(), rules::FINISHED_RETENTION),
            (Role::Cleaner, None) | (Role::Approver | Role::Signer, _) => queue.add(change.key()),
        }
    });
    context.controller_with_queue(name, queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(object) = self.requests.get(key) else { return Ok(After::Change) };
        if self.role != Role::Cleaner {
            return self.decide(&object).await;
        }
        let obsolete = rules::obsolete_at(&object, expires(&object));
        if obsolete.is_none_or(|at| at >= clock::now()) {
            return Ok(obsolete.map_or(After::Change, after));
        }
        self.client.delete_seen(&*object).await?;
        Ok(After::Change)
    }
}

impl Controller {
    async fn decide(&self, object: &CertificateSigningRequest) -> Result<After, Error> {
        let Ok(request) = SigningRequest::read(&object.spec.request.0) else { return Ok(After::Change) };
        match (rules::next(object, Some(&request)), self.role) {
            (Step::Approve(permissions), Role::Approver) => {
                return self.approve(object, &request, &permissions).await;
            }
            (Step::Fail(why), Role::Signer) => self.fail(object, why).await?,
            (Step::Sign, Role::Signer) => {
                // Errors can be ignored here, because the CA was validated when the controllers were created.
                let authority = self.ca.borrow().authority().ok().flatten();
                let Some(authority) = authority else { return Ok(After::Change) };
                self.sign(object, &request, &authority).await?;
            }
            (Step::Nothing | Step::Approve(_) | Step::Fail(_) | Step::Sign, ..) => {}
        }
        Ok(After::Change)
    }

    async fn approve(
        &self,
        object: &CertificateSigningRequest,
        request: &SigningRequest,
        permissions: &[(&'static str, &'static str)],
    ) -> Result<After, Error> {
        if let Some(why) = nodes::departure(&self.client, object).await? {
            let denied = with_condition(object, "Denied", "AutoDenied", why);
            return self.client.replace(&denied, "approval").await.map(|_| After::Change);
        }
        for (right, reason) in permissions {
            let review =
                SubjectAccessReview { spec: may_create(object, right), ..SubjectAccessReview::default() };
            let response = self.client.create(&review).await?;
            if response.status.is_some_and(|status| status.allowed) {
                let decision = if object.spec.signer_name == rules::NODE_SERVER {
                    let _turn = self.claiming.acquire().await;
                    addresses::claim(&self.client, object, request, &self.pod_ranges).await?
                } else {
                    nodes::denial_reason(&self.client, object, request)
                        .await?
                        .map_or(Decision::Approve, Decision::Deny)
                };
                let decided = match decision {
                    Decision::Abstain => break,
                    Decision::Approve => {
                        with_condition(object, "Approved", "AutoApproved", (*reason).to_owned())
                    }
                    Decision::Deny(why) => with_condition(object, "Denied", "AutoDenied", why),
                };
                return self.client.replace(&decided, "approval").await.map(|_| After::Change);
            }
        }
        Ok(After::Delay(rules::approval_retry(object, clock::now())))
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

/// Builds the SubjectAccessReview that checks whether the requester can create the given CSR subresource.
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

/// Returns the expiration time of the issued certificate.
fn expires(object: &CertificateSigningRequest) -> Option<Timestamp> {
    let certificate = object.status.as_ref()?.certificate.as_ref()?;
    let der = api::pem::certificates(&certificate.0).next()?;
    Timestamp::from_second(parse_x509_certificate(&der).ok()?.1.validity().not_after.timestamp()).ok()
}
