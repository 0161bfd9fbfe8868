//! AWS Signature Version 4, as S3 wants it.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use super::{hex, key::mac};

/// An access key.
pub(super) struct Credentials {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) session_token: Option<String>,
}

impl Credentials {
    /// From the variables of AWS's tools, whose names `get` is given in lower case.
    pub(super) fn from_variables(get: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        let (id, secret) = (get("aws_access_key_id")?, get("aws_secret_access_key")?);
        Some(Self { id, secret, session_token: get("aws_session_token") })
    }

    /// From lines of `name = value`: those of the profile `default`, or those before any profile.
    pub(super) fn from_file(text: &str) -> Option<Self> {
        let text = text.split_once("[default]").map_or(text, |(_, profile)| profile);
        Self::from_variables(&|name| {
            let lines = text.lines().take_while(|line| !line.starts_with('['));
            let mut pairs = lines.filter_map(|line| line.split_once('='));
            pairs
                .find(|(key, _)| key.trim().eq_ignore_ascii_case(name))
                .map(|(_, value)| value.trim().to_owned())
        })
    }
}

/// What is signed. Path and query are encoded, and the query is sorted.
pub(super) struct Request<'a> {
    pub(super) method: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    /// By their names in lower case; `host` is among them.
    pub(super) headers: BTreeMap<&'static str, String>,
    pub(super) body: &'a [u8],
}

/// The headers of a request, with those that authorize it.
pub(super) fn sign(
    request: Request<'_>,
    credentials: &Credentials,
    region: &str,
    now: jiff::Timestamp,
) -> BTreeMap<&'static str, String> {
    let Request { method, path, query, mut headers, body } = request;
    let (time, body_hash) = (now.strftime("%Y%m%dT%H%M%SZ").to_string(), hex(&Sha256::digest(body)));
    headers.extend([("x-amz-date", time.clone()), ("x-amz-content-sha256", body_hash.clone())]);
    headers.extend(credentials.session_token.clone().map(|token| ("x-amz-security-token", token)));
    let names = headers.keys().copied().collect::<Vec<_>>().join(";");
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body_hash}");
    let scope = format!("{}/{region}/s3/aws4_request", now.strftime("%Y%m%d"));
    let signed = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
    let secret = format!("AWS4{}", credentials.secret).into_bytes();
    let key = scope.split('/').fold(secret, |key, part| mac(&key, part.as_bytes()).to_vec());
    let (id, signature) = (&credentials.id, hex(&mac(&key, signed.as_bytes())));
    let authorization =
        format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
    headers.insert("authorization", authorization);
    headers
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
pub(super) fn encode(text: &str) -> String {
    let encoded = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encoded).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_the_s3_reference_gets_its_signature() {
        let file = "[other]\naws_session_token = no\n[default]\naws_access_key_id = AKIAIOSFODNN7EXAMPLE\n\
                    AWS_SECRET_ACCESS_KEY=wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY\n[last]\naws_session_token = no\n";
        let headers =
            [("host", "examplebucket.s3.amazonaws.com".to_owned()), ("range", "bytes=0-9".to_owned())];
        let request =
            Request { method: "GET", path: "/test.txt", query: "", headers: headers.into(), body: b"" };
        let now = "2013-05-24T00:00:00Z".parse().unwrap();
        let headers = sign(request, &Credentials::from_file(file).unwrap(), "us-east-1", now);
        let expected = "Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
        assert!(headers["authorization"].ends_with(expected), "{headers:?}");
    }
}
