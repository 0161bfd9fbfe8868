//! X.509 client certificate authentication.
//!
//! The subject's common name is the user name, and its organizations are the groups.

use api::certificates::Subject;
use registry::Caller;

use super::Identity;

/// Returns the user of a certificate already verified by TLS, or `None` if the common name is empty.
pub fn identity(subject: &Subject) -> Option<Identity> {
    let (user, groups) = (subject.common_name.clone(), subject.organizations.clone());
    (!user.is_empty())
        .then(|| Identity { caller: Caller { user, groups, ..Caller::default() } }.authenticated())
}
