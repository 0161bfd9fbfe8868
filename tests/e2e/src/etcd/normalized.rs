//! An etcd client that normalizes responses. It removes what differs between any two servers: cluster and
//! member IDs, terms, the order of leases and their exact remaining TTL.

use proto::etcd::etcdserverpb::{
    self as pb, AuthenticateRequest, LeaseKeepAliveRequest, ResponseHeader, auth_client::AuthClient,
    kv_client::KvClient, lease_client::LeaseClient,
};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Declares the unary calls. `KeepAlive` is the only streaming call.
macro_rules! calls {
    ($($name:ident: $client:ident.$method:ident($request:ident) -> $response:ident,)*) => {
        /// An etcd API request.
        #[derive(Clone, Debug)]
        #[expect(missing_docs, reason = "named as in the API")]
        pub enum Call {
            $($name(pb::$request),)*
            KeepAlive(i64),
        }

        /// An etcd API response or error.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "named as the calls")]
        pub enum Reply {
            $($name(pb::$response),)*
            KeepAlive(pb::LeaseKeepAliveResponse),
            Refused(Code, String),
        }

        impl Reply {
            /// Returns the revision from the response header, if any.
            pub fn revision(&self) -> Option<i64> {
                let header = match self {
                    $(Self::$name(reply) => &reply.header,)*
                    Self::KeepAlive(reply) => &reply.header,
                    Self::Refused(..) => return None,
                };
                header.as_ref().map(|header| header.revision)
            }

            fn header_mut(&mut self) -> Option<&mut ResponseHeader> {
                match self {
                    $(Self::$name(reply) => reply.header.as_mut(),)*
                    Self::KeepAlive(reply) => reply.header.as_mut(),
                    Self::Refused(..) => None,
                }
            }
        }

        impl EtcdClient {
            async fn reply(&mut self, call: Call) -> Result<Reply, Status> {
                Ok(match call {
                    $(Call::$name(request) => Reply::$name(self.$client.$method(request).await?.into_inner()),)*
                    Call::KeepAlive(id) => {
                        let one = tokio_stream::once(LeaseKeepAliveRequest { id });
                        let reply = self.lease.lease_keep_alive(one).await?.into_inner().message().await?;
                        Reply::KeepAlive(reply.ok_or_else(|| Status::cancelled("the stream ended"))?)
                    }
                })
            }
        }
    };
}

calls! {
    Range: kv.range(RangeRequest) -> RangeResponse,
    Put: kv.put(PutRequest) -> PutResponse,
    Delete: kv.delete_range(DeleteRangeRequest) -> DeleteRangeResponse,
    Txn: kv.txn(TxnRequest) -> TxnResponse,
    Compact: kv.compact(CompactionRequest) -> CompactionResponse,
    Grant: lease.lease_grant(LeaseGrantRequest) -> LeaseGrantResponse,
    Revoke: lease.lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse,
    TimeToLive: lease.lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
    Leases: lease.lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse,
    AuthEnable: auth.auth_enable(AuthEnableRequest) -> AuthEnableResponse,
    AuthDisable: auth.auth_disable(AuthDisableRequest) -> AuthDisableResponse,
    UserAdd: auth.user_add(AuthUserAddRequest) -> AuthUserAddResponse,
    UserGet: auth.user_get(AuthUserGetRequest) -> AuthUserGetResponse,
    UserList: auth.user_list(AuthUserListRequest) -> AuthUserListResponse,
    UserDelete: auth.user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse,
    UserChangePassword: auth.user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse,
    UserGrantRole: auth.user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse,
    UserRevokeRole: auth.user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse,
    RoleAdd: auth.role_add(AuthRoleAddRequest) -> AuthRoleAddResponse,
    RoleGet: auth.role_get(AuthRoleGetRequest) -> AuthRoleGetResponse,
    RoleList: auth.role_list(AuthRoleListRequest) -> AuthRoleListResponse,
    RoleDelete: auth.role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse,
    RoleGrantPermission: auth.role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse,
    RoleRevokePermission: auth.role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse,
}

impl Reply {
    /// Removes the details that differ between any two servers.
    fn normalized(mut self) -> Self {
        if let Some(header) = self.header_mut() {
            *header = ResponseHeader { revision: header.revision, ..Default::default() };
        }
        if let Self::TimeToLive(reply) = &mut self {
            reply.ttl = reply.ttl.min(1);
            reply.keys.sort_unstable();
        }
        if let Self::Leases(reply) = &mut self {
            reply.leases.sort_unstable_by_key(|lease| lease.id);
        }
        self
    }
}

/// An interceptor that adds the auth token to every request.
#[derive(Clone, Default)]
pub struct Token(Option<MetadataValue<Ascii>>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// A gRPC channel with an optional auth token.
pub type AuthChannel = InterceptedService<Channel, Token>;

/// The KV, lease and auth clients for one server.
#[derive(Clone)]
pub struct EtcdClient {
    kv: KvClient<AuthChannel>,
    lease: LeaseClient<AuthChannel>,
    auth: AuthClient<AuthChannel>,
}

impl EtcdClient {
    /// Creates an anonymous client.
    pub fn new(channel: Channel) -> Self {
        Self::with(channel, Token::default())
    }

    fn with(channel: Channel, token: Token) -> Self {
        let line = InterceptedService::new(channel, token);
        Self {
            kv: KvClient::new(line.clone()),
            lease: LeaseClient::new(line.clone()),
            auth: AuthClient::new(line),
        }
    }

    /// Authenticates as a user. On failure, returns the status code and message.
    pub async fn login(channel: Channel, name: &str, password: &str) -> Result<Self, (Code, String)> {
        let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let reply = AuthClient::new(channel.clone()).authenticate(request).await;
        let reply = reply.map_err(|status| (status.code(), status.message().to_owned()))?.into_inner();
        let token =
            MetadataValue::try_from(reply.token).map_err(|error| (Code::Internal, error.to_string()))?;
        Ok(Self::with(channel, Token(Some(token))))
    }

    /// Sends a request and returns the normalized response.
    pub async fn execute(&mut self, call: Call) -> Reply {
        match self.reply(call).await {
            Ok(reply) => reply.normalized(),
            Err(status) => Reply::Refused(status.code(), status.message().to_owned()),
        }
    }
}
