//! PodCertificateRequests: the spec never changes, and the status is written once, when the request is
//! issued, denied or failed.

use api::status::Cause;
use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use serde_json::Value;

use super::{LIFETIME_MIN_S, invalid, lifetime_max_s, user_annotations, x509};
use crate::strategy::{
    Context, Selectable, Strategy, conditions,
    rules::{immutable, items, one_of, same, subdomain, text},
    signing_request::signer,
};

const UID_BYTES_MAX: usize = 128;
const REQUEST_BYTES_MAX: usize = 10 * 1024;
const CHAIN_BYTES_MAX: usize = 100 * 1024;
/// Maximum difference between a certificate's `notBefore` and the current time, in seconds.
const CLOCK_SKEW_S: i64 = 300;
/// Minimum distance of `beginRefreshAt` from `notBefore` and `notAfter`, in seconds.
const REFRESH_MARGIN_S: i64 = 600;
const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
const ISSUED_FIELDS: [&str; 4] = ["certificateChain", "notBefore", "notAfter", "beginRefreshAt"];
const FIELDS: &[Selectable] = &[
    Selectable::text("spec.signerName", &["spec", "signerName"]),
    Selectable::text("spec.podName", &["spec", "podName"]),
    Selectable::text("spec.nodeName", &["spec", "nodeName"]),
];

pub(crate) struct PodRequest;

impl Strategy for PodRequest {
    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    fn validate_create(&self, object: &Value, causes: &mut Vec<Cause>) {
        let spec = &object["spec"];
        signer("spec.signerName", text(spec, "/signerName"), causes);
        user_annotations("spec.unverifiedUserAnnotations", spec.get("unverifiedUserAnnotations"), causes);
        for of in ["pod", "serviceAccount", "node"] {
            subdomain(&format!("spec.{of}Name"), &text(spec, &format!("/{of}Name")).into(), causes);
            match text(spec, &format!("/{of}UID")).len() {
                0 => causes.push(Cause::invalid(format!("spec.{of}UID"), &"".into(), "must not be empty")),
                1..=UID_BYTES_MAX => {}
                _ => causes.push(Cause::too_long(format!("spec.{of}UID"), UID_BYTES_MAX)),
            }
        }
        let (requested, max) = (&spec["maxExpirationSeconds"], lifetime_max_s(text(spec, "/signerName")));
        if requested.as_i64().is_some_and(|seconds| !(LIFETIME_MIN_S..=max).contains(&seconds)) {
            let why = format!("must be in the range [{LIFETIME_MIN_S}, {max}]");
            causes.push(Cause::invalid("spec.maxExpirationSeconds", requested, &why));
        }
        let request = request(object);
        if request.len() > REQUEST_BYTES_MAX {
            causes.push(Cause::too_long("spec.stubPKCS10Request", REQUEST_BYTES_MAX));
        } else if let Err(why) = x509::requested_key(&request) {
            causes.push(invalid("spec.stubPKCS10Request", why));
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("spec", "/spec", old, new, causes);
    }

    fn validate_status(&self, context: Context<'_>, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        let known = causes.len();
        conditions::validate(new, causes);
        for (at, condition) in items(new.pointer("/status/conditions")).enumerate() {
            let path = |field: &str| format!("status.conditions[{at}].{field}");
            one_of(&path("type"), Some(&condition["type"]), &OUTCOMES, causes);
            one_of(&path("status"), Some(&condition["status"]), &["True"], causes);
            if at > 0 {
                let why =
                    "There may be at most one condition with type \"Issued\", \"Denied\", or \"Failed\"";
                causes.push(Cause::invalid(path("type"), &condition["type"], why));
            }
        }
        if causes.len() == known {
            let now = context.now.parse().map_or(0, Timestamp::as_second);
            causes.extend(transition(old, new, now).err());
        }
    }
}

fn request(object: &Value) -> Vec<u8> {
    STANDARD.decode(text(object, "/spec/stubPKCS10Request")).unwrap_or_default()
}

/// Validates a status transition. The status has at most one condition, which is the outcome.
fn transition(old: &Value, new: &Value, now: i64) -> Result<(), Cause> {
    let has_certificate = ISSUED_FIELDS.iter().any(|field| !text(&new["status"][field], "").is_empty());
    let why = match (text(old, "/status/conditions/0/type"), text(new, "/status/conditions/0/type")) {
        ("", "Issued") => return validate_issued(new, now),
        ("", _) if !has_certificate => return Ok(()),
        ("", "") => "status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\"",
        ("", _) => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
        _ if same(old.get("status"), new.get("status")) => return Ok(()),
        _ => "immutable after PodCertificateRequest is issued, denied, or failed",
    };
    Err(invalid("status", why))
}

/// Checks that the issued certificate matches the request, and that the status timestamps match the
/// certificate.
fn validate_issued(object: &Value, now: i64) -> Result<(), Cause> {
    const CHAIN: &str = "certificateChain";
    let require = |holds: bool, field: &str, why: &str| {
        if holds { Ok(()) } else { Err(invalid(&format!("status.{field}"), why)) }
    };
    let time = |field: &str| {
        let time = text(&object["status"][field], "").parse().map(Timestamp::as_second);
        time.map_err(|_| Cause::required(format!("status.{field}"), "must be present in an issued request"))
    };
    let chain = text(object, "/status/certificateChain");
    if chain.len() > CHAIN_BYTES_MAX {
        return Err(Cause::too_long("status.certificateChain", CHAIN_BYTES_MAX));
    }
    let chain = x509::certificates(chain).map_err(|why| invalid("status.certificateChain", &why))?;
    let Some(leaf) = chain.first() else {
        return require(false, CHAIN, "issued certificate chain must contain at least one certificate");
    };
    let has_empty_label = leaf.dns_names.iter().any(|name| name.split('.').any(str::is_empty));
    require(!has_empty_label, CHAIN, "leaf certificate's DNSName should not have an empty label")?;
    let is_requested = x509::requested_key(&request(object)).is_ok_and(|key| key == leaf.public_key);
    require(is_requested, CHAIN, "leaf certificate was not issued to the requested public key")?;
    let (begin, end, refresh) = (time("notBefore")?, time("notAfter")?, time("beginRefreshAt")?);
    let max = object["spec"]["maxExpirationSeconds"].as_i64().unwrap_or(0);
    require(
        begin == leaf.not_before,
        "notBefore",
        "must be set to the NotBefore time encoded in the leaf certificate",
    )?;
    require(
        (begin - now).abs() < CLOCK_SKEW_S,
        "notBefore",
        "must be set to within 5 minutes of kube-apiserver's current time",
    )?;
    require(
        end == leaf.not_after,
        "notAfter",
        "must be set to the NotAfter time encoded in the leaf certificate",
    )?;
    require(end - begin >= LIFETIME_MIN_S, CHAIN, "leaf certificate lifetime must be >= 1 hour")?;
    require(
        end - begin <= max,
        CHAIN,
        &format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})"),
    )?;
    require(
        refresh - begin >= REFRESH_MARGIN_S,
        "beginRefreshAt",
        "must be at least 10 minutes after status.notBefore",
    )?;
    require(
        end - refresh >= REFRESH_MARGIN_S,
        "beginRefreshAt",
        "must be at least 10 minutes before status.notAfter",
    )
}
