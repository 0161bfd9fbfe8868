//! Formats webhook errors like Go's HTTP client and client-go, because users and tools search for those
//! messages.

use std::{error::Error, io};

use rustls::CertificateError;

/// Returns the part of a transport error message that follows `Post "<url>": `.
pub fn explain(why: &(dyn Error + 'static)) -> String {
    if let Some(tls) = tls(why) {
        return match tls {
            rustls::Error::InvalidCertificate(certificate) => {
                format!("tls: failed to verify certificate: {}", x509(certificate))
            }
            other => format!("tls: {other}"),
        };
    }
    let mut last = why;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

/// Finds a TLS error in an error chain. `io::Error` needs unwrapping, because `source` skips its inner error.
fn tls<'a>(why: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(found) = why.downcast_ref::<rustls::Error>() {
        return Some(found);
    }
    match why.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(inner) => tls(inner),
        None => tls(why.source()?),
    }
}

fn x509(why: &CertificateError) -> String {
    match why {
        CertificateError::UnknownIssuer => "x509: certificate signed by unknown authority".into(),
        CertificateError::NotValidForNameContext { expected, presented } => {
            format!("x509: certificate is valid for {}, not {}", presented.join(", "), expected.to_str())
        }
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => {
            format!("x509: certificate has expired or is not yet valid: {why}")
        }
        other => format!("x509: {other}"),
    }
}

/// Maximum characters of a response body quoted in an error message.
const SHOWN_MAX: usize = 2048;

/// Returns client-go's error message for an unsuccessful response.
pub fn of_status(code: u16, body: &[u8]) -> String {
    let reported: String = String::from_utf8_lossy(body).trim().chars().take(SHOWN_MAX).collect();
    let reported = if reported.is_empty() { "unknown".to_owned() } else { reported };
    match code {
        400 => "the server rejected our request for an unknown reason".into(),
        401 => "the server has asked for the client to provide credentials".into(),
        403 | 415 => reported,
        404 => "the server could not find the requested resource".into(),
        405 => "the server does not allow this method on the requested resource".into(),
        409 => "the server reported a conflict".into(),
        422 => "the server rejected our request due to an error in our request".into(),
        429 => "the server has received too many requests and has asked us to try again later".into(),
        503 => "the server is currently unable to handle the request".into(),
        504 => {
            "the server was unable to return a response in the time allotted, but may still be processing the request"
                .into()
        }
        500.. => format!("an error on the server ({reported:?}) has prevented the request from succeeding"),
        _ => format!("the server responded with the status code {code} but did not return more information"),
    }
}
