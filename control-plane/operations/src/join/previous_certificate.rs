//! The node's previous client certificate.
//!
//! A server with a wrong clock issues certificates that become invalid once the clock is corrected, and a
//! node without a valid certificate cannot request another. Renewal therefore keeps the previous certificate
//! as a spare. Both use the same key.

use std::{
    fs,
    path::{Path, PathBuf},
};

use apiserver::pki::{Validity, is_issued_by};
use jiff::Timestamp;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tracing::info;

use super::Error;
use crate::{
    NodeOptions,
    files::{failed, read_optional, read_or_empty, write_private},
};

pub(super) fn path(options: &NodeOptions) -> PathBuf {
    options.client_certificate.with_extension("spare")
}

/// Saves the certificate that is about to be replaced.
pub(super) fn save(options: &NodeOptions) -> Result<(), Error> {
    let Some(current) = read_optional(&options.client_certificate)? else { return Ok(()) };
    Ok(write_private(&path(options), current.as_bytes())?)
}

/// Activates the newest certificate that is valid at `now`. Returns whether the current and spare
/// certificates were swapped.
pub(super) fn select(options: &NodeOptions, now: Timestamp) -> Result<bool, Error> {
    let (current, spare) = (options.client_certificate.as_path(), path(options));
    if !current.exists()
        || valid_since(&spare, now) <= valid_since(current, now)
        || !is_issued_by(&read_or_empty(&spare)?, &read_or_empty(&options.ca)?)
    {
        return Ok(false);
    }
    renameat_with(CWD, &spare, CWD, current, RenameFlags::EXCHANGE)
        .map_err(|why| failed("replace", current)(why.into()))?;
    info!("switched to the client certificate that is valid at the current time");
    Ok(true)
}

/// Returns the start of a certificate's validity period, or `None` if the certificate is not valid at `now`.
pub(super) fn valid_since(file: &Path, now: Timestamp) -> Option<i64> {
    Validity::of(&fs::read(file).ok()?)
        .filter(|validity| validity.contains(now))
        .map(|validity| validity.from_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_under_a_wrong_clock_does_not_lock_the_node_out() {
        let dir = tempfile::tempdir().unwrap();
        let options = NodeOptions::new("n1", [192, 0, 2, 1].into(), dir.path());
        let key = key_pair::generate().unwrap();
        let issue = |year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
            params.not_after = rcgen::date_time_ymd(year + 2, 1, 1);
            params.self_signed(&key).unwrap().pem()
        };
        let (right, ahead) = (issue(2030), issue(2031));
        write_private(&options.ca, right.as_bytes()).unwrap();
        for certificate in [&right, &ahead] {
            save(&options).unwrap();
            write_private(&options.client_certificate, certificate.as_bytes()).unwrap();
        }
        for (year, expected) in [(2031, &ahead), (2030, &right), (1999, &right), (2031, &ahead)] {
            select(&options, format!("{year}-06-01T00:00:00Z").parse().unwrap()).unwrap();
            assert_eq!(fs::read_to_string(&options.client_certificate).unwrap(), *expected, "{year}");
        }
    }
}
