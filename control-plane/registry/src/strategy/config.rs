//! ConfigMaps and Secrets.

use api::status::Cause;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};
use x509_parser::{der_parser::parse_der, public_key::PublicKey};

use super::{
    Context, Selectable, Strategy,
    rules::{self, entries, immutable, same},
};
use crate::{
    limits,
    tree::{copy, set, set_default, take},
};

/// The ConfigMap strategy.
pub(crate) struct ConfigMap;
/// The Secret strategy.
pub(crate) struct Secret;

const SECRET_FIELDS: &[Selectable] = &[Selectable::text("type", &["type"])];
const LOCKED: &str = "field is immutable when `immutable` is set";

impl Strategy for ConfigMap {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let (text, binary) = (object.get("data"), object.get("binaryData"));
        keys("data", text, causes);
        keys("binaryData", binary, causes);
        for (key, value) in entries(text) {
            if binary.and_then(|b| b.get(key)).is_some() {
                let why = "duplicate of key present in binaryData";
                causes.push(Cause::invalid(format!("data[{key}]"), value, why));
            }
        }
        size("", text, binary, causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        validate_immutable(old, new, &["data", "binaryData"], causes);
    }
}

impl Strategy for Secret {
    fn selectable(&self) -> &'static [Selectable] {
        SECRET_FIELDS
    }

    fn defaults(&self, object: &mut Value) {
        set_default(object, &["type"], "Opaque");
        // `stringData` is write-only. Merge it into `data` now, so that it is never stored or returned.
        if let Some(Value::Object(texts)) = take(object, &["stringData"]) {
            for (key, value) in texts {
                if let Value::String(text) = value {
                    set(object, &["data", &key], STANDARD.encode(text));
                }
            }
        }
    }

    fn prepare_update(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        if new.get("type").is_none() {
            copy(old, new, &["type"]);
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let data = object.get("data");
        keys("data", data, causes);
        size("data", None, data, causes);
        let required: &[&str] = match rules::text(object, "/type") {
            "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
            "kubernetes.io/dockercfg" => &[".dockercfg"],
            "kubernetes.io/tls" => &["tls.crt", "tls.key"],
            "kubernetes.io/ssh-auth" => &["ssh-privatekey"],
            "kubernetes.io/basic-auth"
                if object["data"]["username"].is_null() && object["data"]["password"].is_null() =>
            {
                &["username", "password"]
            }
            "kubernetes.io/service-account-token" => {
                if api::meta::annotation(object, "kubernetes.io/service-account.name")
                    .is_none_or(str::is_empty)
                {
                    causes.push(Cause::required(
                        "metadata.annotations[kubernetes.io/service-account.name]",
                        "",
                    ));
                }
                &[]
            }
            _ => &[],
        };
        for key in required {
            let path = format!("data[{key}]");
            match decoded(object, key) {
                None => causes.push(Cause::required(path, "")),
                Some(bytes) if bytes.is_empty() && *key == "ssh-privatekey" => {
                    causes.push(Cause::required(path, ""))
                }
                // Omit the parser's error message, which could quote the secret data.
                Some(bytes)
                    if key.starts_with(".docker")
                        && api::json::from_slice::<Option<Map<String, Value>>>(&bytes).is_err() =>
                {
                    causes.push(Cause::invalid(
                        path,
                        &"<secret contents redacted>".into(),
                        "must be a JSON object",
                    ));
                }
                Some(_) => {}
            }
        }
    }

    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        let fault = (new["type"] == "kubernetes.io/tls").then(|| check_key_pair(new).err()).flatten();
        Vec::from_iter(fault.map(|why| format!("tls: {why}")))
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("type", "/type", old, new, causes);
        validate_immutable(old, new, &["data"], causes);
    }
}

/// Checks that a TLS Secret has a certificate and the matching private key.
fn check_key_pair(secret: &Value) -> Result<(), &'static str> {
    let [chain, key] = ["tls.crt", "tls.key"].map(|key| decoded(secret, key).unwrap_or_default());
    let der =
        api::pem::certificates(&chain).next().ok_or("failed to find any PEM data in certificate input")?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&der).map_err(|_| "malformed certificate")?;
    // Signing needs 2048 bits, but a workload may use a smaller RSA key, so compare those without loading them.
    let modulus = api::pem::private_key(&key).and_then(|key| rsa_modulus(key.secret_der()));
    let is_match = if let Some(modulus) = modulus {
        matches!(leaf.public_key().parsed(), Ok(PublicKey::RSA(public)) if public.modulus == modulus)
    } else {
        let key =
            key_pair::from_pem(&String::from_utf8_lossy(&key)).map_err(|_| "failed to parse private key")?;
        key.public_key_raw() == &*leaf.public_key().subject_public_key.data
    };
    if is_match { Ok(()) } else { Err("private key does not match public key") }
}

/// Returns the modulus of an RSA private key. It is the second of at least nine fields in PKCS #1, which PKCS #8
/// wraps in its third field.
fn rsa_modulus(der: &[u8]) -> Option<Vec<u8>> {
    let of_pkcs1 = |der: &[u8]| {
        let (_, key) = parse_der(der).ok()?;
        let [_, modulus, ..] = key.as_sequence().ok()?.get(..9)? else { return None };
        Some(modulus.as_slice().ok()?.to_vec())
    };
    of_pkcs1(der).or_else(|| of_pkcs1(parse_der(der).ok()?.1.as_sequence().ok()?.get(2)?.as_slice().ok()?))
}

fn decoded(secret: &Value, key: &str) -> Option<Vec<u8>> {
    STANDARD.decode(secret["data"][key].as_str()?).ok()
}

fn keys(field: &str, data: Option<&Value>, causes: &mut Vec<Cause>) {
    for (key, _) in entries(data) {
        for why in rules::config_key_faults(key) {
            causes.push(Cause::invalid(format!("{field}[{key}]"), &key.as_str().into(), why));
        }
    }
}

/// Validates the total data size. Base64 values in `encoded` count by their decoded size.
fn size(path: &str, plain: Option<&Value>, encoded: Option<&Value>, causes: &mut Vec<Cause>) {
    let plain = entries(plain).map(|(_, value)| rules::text(value, "").len());
    let encoded =
        entries(encoded).map(|(_, value)| rules::text(value, "").trim_end_matches('=').len() * 3 / 4);
    let bytes: usize = plain.chain(encoded).sum();
    if bytes > limits::DATA_BYTES_MAX {
        causes.push(Cause::too_long(path, limits::DATA_BYTES_MAX));
    }
}

fn validate_immutable(old: &Value, new: &Value, fields: &[&str], causes: &mut Vec<Cause>) {
    if old.get("immutable") != Some(&Value::Bool(true)) {
        return;
    }
    if new.get("immutable") != Some(&Value::Bool(true)) {
        causes.push(Cause::forbidden("immutable", LOCKED));
    }
    for field in fields {
        if !same(old.get(*field), new.get(*field)) {
            causes.push(Cause::forbidden(*field, LOCKED));
        }
    }
}
