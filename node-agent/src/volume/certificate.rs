//! Pod certificates. Generates a key, creates a PodCertificateRequest for it, and rotates the key and
//! certificate at the refresh time that the signer sets.
//!
//! Keys are written only to the pod's tmpfs volume. Requests are polled instead of watched, because most
//! complete immediately and a watch would occupy an HTTP/2 stream.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use api::objects::{ListOptions, Scope};
use aws_lc_rs::signature::Ed25519KeyPair;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use client::{error::chain, refs, typed};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        certificates::v1::PodCertificateRequest,
        core::v1::{Pod, PodCertificateProjection, ServiceAccount, Volume},
    },
    apimachinery::pkg::apis::meta::v1::Condition,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair, RsaKeySize};
use serde_json::json;

use super::payload;
use crate::{limits, shared::Shared, spec, sys::clock::after};

/// A volume name and the index of a projected source in it.
pub type SourceKey = (String, usize);

/// An error obtaining or renewing a pod certificate.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("a pod may have at most {} certificates", limits::POD_CERTIFICATES_MAX)]
    TooMany,
    #[error("unknown key type {0:?}")]
    KeyType(String),
    #[error("generating a key")]
    Key(#[source] rcgen::Error),
    #[error("generating a key")]
    Ed25519Key(#[from] aws_lc_rs::error::Unspecified),
    #[error("signing a request")]
    Sign(#[source] rcgen::Error),
    #[error("the node is not registered yet")]
    NoNode,
    #[error("reading the PodCertificateRequest {0}")]
    Read(String, #[source] Box<api::Status>),
    #[error("the signer {0} has not issued the PodCertificateRequest {1} yet")]
    Pending(String, String),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// A denied or failed certificate request: the signer name and the condition that the signer set.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the signer {} {} the request: {}: {}", .0, .1.type_.to_lowercase(), .1.reason, .1.message)]
pub struct Refusal(String, Box<Condition>);

/// A PEM-encoded private key and certificate chain.
pub struct Issued {
    /// The private key in PKCS #8 format.
    pub key: String,
    /// The pod's certificate, followed by any intermediate CA certificates.
    pub chain: String,
    refresh_at: Timestamp,
    /// The expiration time. Unknown for a certificate that was issued before the agent started.
    not_after: Option<Timestamp>,
}

/// The certificates of one pod.
#[derive(Default)]
pub struct Certificates(BTreeMap<SourceKey, Slot>);

/// The state of one `podCertificate` source.
#[derive(Default)]
struct Slot {
    issued: Option<Arc<Issued>>,
    /// The key for the next certificate. It is reused until a certificate is issued, because key generation
    /// can be expensive.
    key: Option<Key>,
    /// The name of the pending request for `key`.
    request: Option<String>,
    /// The retry time and reason after the signer denied or failed a request.
    refused: Option<(Timestamp, Refusal)>,
    /// Warning events are suppressed until this time.
    quiet_until: Timestamp,
}

struct Key {
    pem: String,
    /// An empty PKCS #10 request that is signed with the key.
    request: Vec<u8>,
}

/// The state of a PodCertificateRequest.
enum RequestState {
    Pending,
    /// The request was deleted.
    Gone,
    Refused(Refusal),
    Issued {
        chain: String,
        refresh_at: Timestamp,
        not_after: Option<Timestamp>,
    },
}

impl Certificates {
    /// Obtains a volume's missing or due certificates. A failed renewal keeps the current certificate and is
    /// not an error.
    pub async fn refresh(&mut self, shared: &Shared, pod: &Pod, volume: &Volume) -> Result<(), Error> {
        let mut outcome = Ok(());
        let sources = volume.projected.as_ref().and_then(|projected| projected.sources.as_deref());
        for (at, source) in sources.unwrap_or_default().iter().enumerate() {
            let Some(source) = &source.pod_certificate else { continue };
            let place = (volume.name.clone(), at);
            if !self.0.contains_key(&place) {
                if self.0.len() >= limits::POD_CERTIFICATES_MAX {
                    return Err(Error::TooMany);
                }
                let dir = super::path(&shared.options.pod_dir(spec::uid(pod)), volume);
                let issued = load_from_volume(&dir, source, shared.clock.now()).await.map(Arc::new);
                self.0.insert(place.clone(), Slot { issued, ..Slot::default() });
            }
            outcome =
                outcome.and(Box::pin(self.0.entry(place).or_default().refresh(shared, pod, source)).await);
        }
        outcome
    }

    /// Returns the current certificate of each source.
    pub fn issued(&self) -> BTreeMap<SourceKey, Arc<Issued>> {
        self.0.iter().filter_map(|(place, slot)| Some((place.clone(), slot.issued.clone()?))).collect()
    }

    /// Returns the earliest time at which a certificate needs a refresh or a poll.
    pub fn due(&self, now: Timestamp) -> Option<Timestamp> {
        self.0.values().filter_map(|slot| Some(next_poll(slot.issued.as_ref()?.refresh_at, now))).min()
    }
}

impl Slot {
    async fn refresh(
        &mut self,
        shared: &Shared,
        pod: &Pod,
        source: &PodCertificateProjection,
    ) -> Result<(), Error> {
        let now = shared.clock.now();
        let refresh_at = self.issued.as_ref().map(|issued| issued.refresh_at);
        if refresh_at.is_some_and(|at| at > now) {
            return Ok(());
        }
        let Err(why) = self.replace(shared, pod, source, now).await else { return Ok(()) };
        let Some(refresh_at) = refresh_at else { return Err(why) };
        let is_late = self.refused.is_some() || after(refresh_at, limits::POD_CERTIFICATE_OVERDUE) <= now;
        if is_late && self.quiet_until <= now {
            self.quiet_until = after(now, limits::POD_CERTIFICATE_RETRY);
            shared.events(pod).warning("CertificateOverdueForRefresh", chain(&why));
            if self.issued.as_ref().and_then(|issued| issued.not_after).is_some_and(|end| end <= now) {
                shared.events(pod).warning("CertificateExpired", "PodCertificate expired");
            }
        }
        Ok(())
    }

    /// Advances the issuance of a new certificate. Returns an error until it has been issued.
    async fn replace(
        &mut self,
        shared: &Shared,
        pod: &Pod,
        source: &PodCertificateProjection,
        now: Timestamp,
    ) -> Result<(), Error> {
        if let Some((_, why)) = self.refused.as_ref().filter(|(until, _)| *until > now) {
            return Err(why.clone().into());
        }
        let key = match self.key.take() {
            Some(key) => key,
            None => {
                let key_type = source.key_type.clone();
                tokio::task::spawn_blocking(move || generate(&key_type)).await??
            }
        };
        let key = &*self.key.insert(key);
        let (name, waits) = match self.request.clone() {
            Some(name) => (name, &limits::POD_CERTIFICATE_WAITS[..1]),
            None => (create(shared, pod, source, key).await?, &limits::POD_CERTIFICATE_WAITS[..]),
        };
        self.request = Some(name.clone());
        for wait in waits {
            tokio::time::sleep(*wait).await;
            match request_state(read(shared, pod, &name).await?, key) {
                RequestState::Pending => {}
                RequestState::Gone => {
                    self.request = None;
                    break;
                }
                RequestState::Refused(why) => {
                    self.request = None;
                    shared.events(pod).warning(&why.1.type_, why.to_string());
                    self.refused = Some((after(now, limits::POD_CERTIFICATE_RETRY), why.clone()));
                    return Err(why.into());
                }
                RequestState::Issued { chain, refresh_at, not_after } => {
                    // Enforce a minimum delay before the next renewal. If the node's clock is far ahead,
                    // every new certificate would otherwise be due immediately, causing a request loop.
                    let refresh_at = refresh_at.max(after(now, limits::POD_CERTIFICATE_RETRY));
                    let issued = Issued { key: key.pem.clone(), chain, refresh_at, not_after };
                    *self = Self { issued: Some(Arc::new(issued)), ..Self::default() };
                    return Ok(());
                }
            }
        }
        Err(Error::Pending(source.signer_name.clone(), name))
    }
}

/// Returns the next poll time. The interval grows the longer a refresh is overdue.
fn next_poll(refresh_at: Timestamp, now: Timestamp) -> Timestamp {
    if refresh_at > now {
        return refresh_at;
    }
    let overdue = now.duration_since(refresh_at).unsigned_abs();
    after(now, overdue.clamp(limits::POD_CERTIFICATE_POLL_MIN, limits::POD_CERTIFICATE_POLL_MAX))
}

/// Loads the existing certificate from the volume after an agent restart. The certificate is due for renewal
/// immediately. Until it is renewed, it allows containers to restart and the volume's other files to be
/// updated, even if the signer is down.
async fn load_from_volume(
    volume: &Path,
    source: &PodCertificateProjection,
    now: Timestamp,
) -> Option<Issued> {
    let paths = [&source.credential_bundle_path, &source.key_path, &source.certificate_chain_path];
    let (mut key, mut chain) = (String::new(), String::new());
    for path in paths.into_iter().flatten().filter(|path| !path.is_empty()) {
        let text = tokio::fs::read_to_string(volume.join(payload::normalize_relative(path)?)).await.ok()?;
        let parts = text.split_at(text.find("-----BEGIN CERTIFICATE-----").unwrap_or(text.len()));
        for (known, part) in [(&mut key, parts.0), (&mut chain, parts.1)] {
            if known.is_empty() {
                known.push_str(part);
            }
        }
    }
    Some(Issued { key, chain, refresh_at: now, not_after: None })
}

fn generate(key_type: &str) -> Result<Key, Error> {
    let rsa = |size| KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size);
    let key = match key_type {
        "RSA3072" => rsa(RsaKeySize::_3072),
        "RSA4096" => rsa(RsaKeySize::_4096),
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
        "ED25519" => {
            // Use PKCS #8 v1, because OpenSSL 3.0 cannot read v2.
            let document = Ed25519KeyPair::generate().and_then(|key| key.to_pkcs8v1())?;
            let der: &[u8] = document.as_ref();
            KeyPair::try_from(der)
        }
        other => return Err(Error::KeyType(other.to_owned())),
    };
    let key = key.map_err(Error::Key)?;
    let mut empty = CertificateParams::default();
    empty.distinguished_name = DistinguishedName::new();
    let request = empty.serialize_request(&key).map_err(Error::Sign)?;
    Ok(Key { pem: key.serialize_pem(), request: request.der().to_vec() })
}

/// Creates a PodCertificateRequest owned by the pod and returns its name.
async fn create(
    shared: &Shared,
    pod: &Pod,
    source: &PodCertificateProjection,
    key: &Key,
) -> Result<String, Error> {
    let node = shared.own_node.list().pop().ok_or(Error::NoNode)?;
    let account = spec::of(pod).service_account_name.as_deref().unwrap_or("default");
    let account = shared.client.namespaced::<ServiceAccount>(spec::namespace(pod)).get(account).await?;
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": spec::name(pod), "uid": spec::uid(pod)});
    let request = json!({
        "metadata": {"namespace": spec::namespace(pod), "generateName": "req-", "ownerReferences": [owner]},
        "spec": {
            "signerName": source.signer_name,
            "podName": spec::name(pod), "podUID": spec::uid(pod),
            "serviceAccountName": refs::name(&account), "serviceAccountUID": refs::uid(&account),
            "nodeName": refs::name(&*node), "nodeUID": refs::uid(&*node),
            "maxExpirationSeconds": source.max_expiration_seconds,
            "unverifiedUserAnnotations": source.user_annotations,
            "stubPKCS10Request": STANDARD.encode(&key.request),
        },
    });
    let request: PodCertificateRequest = api::json::from_value(request)?;
    let created = shared.client.create(&request).await?;
    Ok(refs::name(&created).to_owned())
}

/// Reads a PodCertificateRequest with a `list` call. The node authorizer may not have seen a newly created
/// object yet, and would deny a `get`.
async fn read(shared: &Shared, pod: &Pod, name: &str) -> Result<Option<PodCertificateRequest>, Error> {
    let node = spec::of(pod).node_name.as_deref().unwrap_or_default();
    let scope = Scope {
        resource: typed::resource_of::<PodCertificateRequest>(),
        namespace: spec::namespace(pod).to_owned(),
    };
    let options = ListOptions {
        field_selector: format!("metadata.name={name},spec.nodeName={node}"),
        ..ListOptions::default()
    };
    let found = shared.client.objects().list(&scope, &options).await;
    let found = found.map_err(|why| Error::Read(name.to_owned(), Box::new(why)))?;
    Ok(found.items.first().map(|body| typed::decode(body)).transpose()?)
}

/// Determines a request's state. The API server has verified that an issued certificate matches the request's
/// key.
fn request_state(request: Option<PodCertificateRequest>, key: &Key) -> RequestState {
    let Some(request) = request.filter(|request| request.spec.stub_pkc_s10_request.0 == key.request) else {
        return RequestState::Gone;
    };
    let status = request.status.unwrap_or_default();
    if let Some(refusal) = status.conditions.into_iter().flatten().find(|one| one.type_ != "Issued") {
        return RequestState::Refused(Refusal(request.spec.signer_name, Box::new(refusal)));
    }
    match (status.certificate_chain, status.begin_refresh_at) {
        (Some(chain), Some(refresh_at)) => RequestState::Issued {
            chain: api::pem::certificate_blocks(&chain).collect(),
            refresh_at: refresh_at.0,
            not_after: status.not_after.map(|end| end.0),
        },
        _ => RequestState::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_signer_is_polled_less_and_less_often() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        for (now, expect) in [(0, 100), (100, 110), (130, 160), (1_000, 1_120)] {
            assert_eq!(next_poll(at(100), at(now)), at(expect), "{now}");
        }
    }

    #[test]
    fn keys_of_all_types_are_in_pkcs_8() {
        for key_type in ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"] {
            assert!(generate(key_type).unwrap().pem.starts_with("-----BEGIN PRIVATE KEY-----"), "{key_type}");
        }
    }
}
