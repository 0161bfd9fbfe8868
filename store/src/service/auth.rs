//! etcd's Auth service: logging in, and managing users and roles.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use proto::etcd::{authpb, etcdserverpb as pb};
use store_client::{Denial, Error};
use tonic::{Request, Response, Status};

use super::authentication::{Allow, Needs, needs_leader};
use super::{Api, GrpcResult, error};
use crate::auth::password::PasswordHash;
use crate::auth::{Change, Permission, PermissionKind, ROOT, State};
use crate::limits::NAME_BYTES_MAX;
use crate::process::log_throttle::LogThrottle;

static FAILED_LOGINS: LogThrottle = LogThrottle::new();

impl Api {
    /// Proposes an auth change on behalf of the request's caller. The caller's permissions are checked when
    /// the change is applied.
    async fn change<T>(&self, request: &Request<T>, change: Change) -> Result<(), Status> {
        let api = self.authorize(request, Allow::ByKeys).await?;
        api.handle.auth().change(change).await.map_err(error::status)
    }

    /// Hashes a password. Deliberately slow, so call it only after checking that the caller is root.
    async fn hash(&self, password: String) -> Result<PasswordHash, Status> {
        if password.len() > NAME_BYTES_MAX {
            return Err(error::request_too_large());
        }
        self.handle.auth().hash_password(password).await.map_err(error::status)
    }
}

fn permission(permission: Option<authpb::Permission>) -> Result<Permission, Status> {
    let given = permission.ok_or_else(|| error::denied(Denial::PermissionNotGiven))?;
    let kind = u8::try_from(given.perm_type).ok().and_then(PermissionKind::of_number);
    let kind = kind.ok_or_else(|| error::denied(Denial::InvalidManagement))?;
    Ok(Permission { kind, key: given.key, range_end: given.range_end })
}

fn permission_message(permission: Permission) -> authpb::Permission {
    let Permission { kind, key, range_end } = permission;
    authpb::Permission { perm_type: i32::from(kind.number()), key, range_end }
}

/// Returns a role's permissions. The root role's full access is implicit rather than stored.
fn permissions(state: &State, role: &str) -> Result<Vec<Permission>, Denial> {
    let found = state.roles.get(role).ok_or(Denial::RoleNotFound)?;
    if role == ROOT {
        let (key, range_end) = (Bytes::new(), Bytes::from_static(&[0]));
        return Ok(vec![Permission { kind: PermissionKind::ReadWrite, key, range_end }]);
    }
    Ok(found.permissions().to_vec())
}

#[tonic::async_trait]
impl pb::auth_server::Auth for Api {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> GrpcResult<pb::AuthEnableResponse> {
        self.change(&request, Change::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header: self.header_now() }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> GrpcResult<pb::AuthDisableResponse> {
        self.change(&request, Change::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header: self.header_now() }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> GrpcResult<pb::AuthStatusResponse> {
        let api = self.authorize(&request, Allow::Root).await?;
        let read = |state: &State, _: &_| Ok((state.enabled, state.revision));
        let (enabled, auth_revision) = api.handle.auth().read(read).await.map_err(error::status)?;
        Ok(Response::new(pb::AuthStatusResponse { header: api.header_now(), enabled, auth_revision }))
    }

    /// Authenticates a user. Ignores the request's token, because clients use this call to replace an expired
    /// token.
    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> GrpcResult<pb::AuthenticateResponse> {
        // Unlike in etcd, a learner accepts logins, which its status and snapshots require.
        self.admit(Needs::Ready, needs_leader(request.metadata())).await?;
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let token = self.handle.auth().authenticate(&name, &password).await.map_err(|error| {
            if let Error::Denied(Denial::Failed) = error {
                // The name is attacker-controlled, so escape it and rate-limit the log.
                if let Some(left_out) = FAILED_LOGINS.pass() {
                    let user: String = name.chars().take(64).flat_map(char::escape_debug).collect();
                    tracing::warn!(user, left_out, "a login failed");
                }
            }
            error::status(error)
        })?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.header_now(), token }))
    }

    async fn user_add(
        &self,
        mut request: Request<pb::AuthUserAddRequest>,
    ) -> GrpcResult<pb::AuthUserAddResponse> {
        let pb::AuthUserAddRequest { name, password, options, .. } = std::mem::take(request.get_mut());
        let api = self.authorize(&request, Allow::Root).await?;
        let password = match options.is_some_and(|options| options.no_password) {
            true => None,
            false => Some(api.hash(password).await?),
        };
        api.handle.auth().change(Change::UserAdd { name, password }).await.map_err(error::status)?;
        Ok(Response::new(pb::AuthUserAddResponse { header: self.header_now() }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> GrpcResult<pb::AuthUserGetResponse> {
        let api = self.authorize(&request, Allow::AnyUser).await?;
        let name = request.into_inner().name;
        let roles = api.handle.auth().read(|state, caller| {
            state.check_read_user(caller, &name)?;
            Ok(state.users.get(&name).ok_or(Denial::UserNotFound)?.roles.clone())
        });
        let roles = roles.await.map_err(error::status)?;
        Ok(Response::new(pb::AuthUserGetResponse { header: api.header_now(), roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> GrpcResult<pb::AuthUserListResponse> {
        let api = self.authorize(&request, Allow::Root).await?;
        let users = api.handle.auth().read(|state, caller| {
            state.root(caller)?;
            Ok(state.users.keys().cloned().collect())
        });
        let users = users.await.map_err(error::status)?;
        Ok(Response::new(pb::AuthUserListResponse { header: api.header_now(), users }))
    }

    async fn user_delete(
        &self,
        mut request: Request<pb::AuthUserDeleteRequest>,
    ) -> GrpcResult<pb::AuthUserDeleteResponse> {
        let name = std::mem::take(&mut request.get_mut().name);
        self.change(&request, Change::UserDelete(name)).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header: self.header_now() }))
    }

    async fn user_change_password(
        &self,
        mut request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> GrpcResult<pb::AuthUserChangePasswordResponse> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } =
            std::mem::take(request.get_mut());
        let api = self.authorize(&request, Allow::Root).await?;
        let password = if !password.is_empty() {
            api.hash(password).await?
        } else if hashed_password.is_empty() {
            // An empty password disables password login for this user.
            api.hash(format!("{:032x}", rand::random::<u128>())).await?
        } else {
            let hash = STANDARD.decode(hashed_password).ok().and_then(|hash| PasswordHash::from_etcd(&hash));
            hash.ok_or_else(|| error::denied(Denial::InvalidManagement))?
        };
        let change = Change::UserPassword { name, password };
        api.handle.auth().change(change).await.map_err(error::status)?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header: self.header_now() }))
    }

    async fn user_grant_role(
        &self,
        mut request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> GrpcResult<pb::AuthUserGrantRoleResponse> {
        let pb::AuthUserGrantRoleRequest { user, role } = std::mem::take(request.get_mut());
        self.change(&request, Change::UserGrant { name: user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header: self.header_now() }))
    }

    async fn user_revoke_role(
        &self,
        mut request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> GrpcResult<pb::AuthUserRevokeRoleResponse> {
        let pb::AuthUserRevokeRoleRequest { name, role } = std::mem::take(request.get_mut());
        self.change(&request, Change::UserRevoke { name, role }).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header: self.header_now() }))
    }

    async fn role_add(
        &self,
        mut request: Request<pb::AuthRoleAddRequest>,
    ) -> GrpcResult<pb::AuthRoleAddResponse> {
        let name = std::mem::take(&mut request.get_mut().name);
        self.change(&request, Change::RoleAdd(name)).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header: self.header_now() }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> GrpcResult<pb::AuthRoleGetResponse> {
        let api = self.authorize(&request, Allow::AnyUser).await?;
        let role = request.into_inner().role;
        let found = api.handle.auth().read(|state, caller| {
            state.check_read_role(caller, &role)?;
            permissions(state, &role)
        });
        let perm = found.await.map_err(error::status)?.into_iter().map(permission_message).collect();
        Ok(Response::new(pb::AuthRoleGetResponse { header: api.header_now(), perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> GrpcResult<pb::AuthRoleListResponse> {
        let api = self.authorize(&request, Allow::Root).await?;
        let roles = api.handle.auth().read(|state, caller| {
            state.root(caller)?;
            Ok(state.roles.keys().cloned().collect())
        });
        let roles = roles.await.map_err(error::status)?;
        Ok(Response::new(pb::AuthRoleListResponse { header: api.header_now(), roles }))
    }

    async fn role_delete(
        &self,
        mut request: Request<pb::AuthRoleDeleteRequest>,
    ) -> GrpcResult<pb::AuthRoleDeleteResponse> {
        let name = std::mem::take(&mut request.get_mut().role);
        self.change(&request, Change::RoleDelete(name)).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header: self.header_now() }))
    }

    async fn role_grant_permission(
        &self,
        mut request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> GrpcResult<pb::AuthRoleGrantPermissionResponse> {
        let pb::AuthRoleGrantPermissionRequest { name, perm } = std::mem::take(request.get_mut());
        let api = self.authorize(&request, Allow::Root).await?;
        let grant = Change::RoleGrant { name, permission: permission(perm)? };
        api.handle.auth().change(grant).await.map_err(error::status)?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header: self.header_now() }))
    }

    async fn role_revoke_permission(
        &self,
        mut request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> GrpcResult<pb::AuthRoleRevokePermissionResponse> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = std::mem::take(request.get_mut());
        self.change(&request, Change::RoleRevoke { name: role, key, range_end }).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header: self.header_now() }))
    }
}
