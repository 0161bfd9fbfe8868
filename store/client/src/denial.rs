//! Authentication and authorization errors.

/// An authentication or authorization error. The messages match etcd's, without the `etcdserver: ` prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Denial {
    /// Authentication cannot be enabled without a `root` user.
    #[error("root user does not exist")]
    RootUserMissing,
    /// Authentication cannot be enabled until the `root` user has the `root` role.
    #[error("root user does not have root role")]
    RootRoleMissing,
    /// A user of that name exists already.
    #[error("user name already exists")]
    UserExists,
    /// The request has no user, or the user name is empty.
    #[error("user name is empty")]
    UserEmpty,
    /// No such user.
    #[error("user name not found")]
    UserNotFound,
    /// A role of that name exists already.
    #[error("role name already exists")]
    RoleExists,
    /// No such role.
    #[error("role name not found")]
    RoleNotFound,
    /// The role name is empty.
    #[error("role name is empty")]
    RoleEmpty,
    /// Wrong user or password.
    #[error("authentication failed, invalid user ID or password")]
    Failed,
    /// The grant request contains no permission.
    #[error("permission not given")]
    PermissionNotGiven,
    /// The user lacks the required permission.
    #[error("permission denied")]
    PermissionDenied,
    /// The user does not have the role to revoke.
    #[error("role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission to revoke.
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// Authentication is disabled.
    #[error("authentication is not enabled")]
    NotEnabled,
    /// The token is unknown or expired, or its signature is invalid.
    #[error("invalid auth token")]
    InvalidToken,
    /// The change is invalid or would lock out all users.
    #[error("invalid auth management")]
    InvalidManagement,
    /// Users or roles have changed since the caller was authenticated.
    #[error("revision of auth store is old")]
    OldRevision,
}

impl Denial {
    /// All variants. Encoded responses refer to them by index, so add new ones only at the end.
    #[doc(hidden)]
    pub const ALL: [Self; 17] = [
        Self::RootUserMissing,
        Self::RootRoleMissing,
        Self::UserExists,
        Self::UserEmpty,
        Self::UserNotFound,
        Self::RoleExists,
        Self::RoleNotFound,
        Self::RoleEmpty,
        Self::Failed,
        Self::PermissionNotGiven,
        Self::PermissionDenied,
        Self::RoleNotGranted,
        Self::PermissionNotGranted,
        Self::NotEnabled,
        Self::InvalidToken,
        Self::InvalidManagement,
        Self::OldRevision,
    ];

    /// Looks up a variant by its message.
    #[doc(hidden)]
    pub fn of_text(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|denial| denial.to_string() == text)
    }

    /// Parses a gRPC status message with the `etcdserver: ` prefix.
    #[doc(hidden)]
    pub fn of_status(message: &str) -> Option<Self> {
        Self::of_text(message.strip_prefix("etcdserver: ")?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_denial_is_found_by_its_text() {
        for denial in Denial::ALL {
            assert_eq!(Denial::of_text(&denial.to_string()), Some(denial));
        }
        assert_eq!(Denial::of_text("no such text"), None);
        assert_eq!(Denial::of_status("etcdserver: permission denied"), Some(Denial::PermissionDenied));
    }
}
