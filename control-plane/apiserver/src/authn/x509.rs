//! X.509 client certificate authentication.
//!
//! Users from client certificates: common name is the user, organizations are the groups.

use api::certificates::Subject;
use registry::Caller;

use super::Identity;

/// The user of a certificate that TLS has already verified. `None` when it names nobody.
pub fn identity(subject: &Subject) -> Option<Identity> {
    let (user, groups) = (subject.common_name.clone(), subject.organizations.clone());
    (!user.is_empty())
        .then(|| Identity { caller: Caller { user, groups, ..Caller::default() } }.authenticated())
}
