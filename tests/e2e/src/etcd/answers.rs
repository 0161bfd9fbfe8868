//! What a server answered, without what differs between any two servers: ids of cluster and member, terms, the order in
//! which leases are listed, and how long exactly a lease still has.

use proto::etcd::etcdserverpb::{
    self as pb, AuthenticateRequest, LeaseKeepAliveRequest, ResponseHeader, auth_client::AuthClient,
    kv_client::KvClient, lease_client::LeaseClient,
};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Declares the unary calls. `KeepAlive` is the only call on a stream.
macro_rules! calls {
    ($($name:ident: $client:ident.$method:ident($request:ident) -> $response:ident,)*) => {
        /// One call.
        #[derive(Clone, Debug)]
        #[expect(missing_docs, reason = "named as in the API")]
        pub enum Call {
            $($name(pb::$request),)*
            KeepAlive(i64),
        }

        /// What a server answered.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "named as the calls")]
        pub enum Answer {
            $($name(pb::$response),)*
            KeepAlive(pb::LeaseKeepAliveResponse),
            Refused(Code, String),
        }

        impl Answer {
            /// The revision in its header, if it has one.
            pub fn revision(&self) -> Option<i64> {
                let header = match self {
                    $(Self::$name(answer) => &answer.header,)*
                    Self::KeepAlive(answer) => &answer.header,
                    Self::Refused(..) => return None,
                };
                header.as_ref().map(|header| header.revision)
            }

            fn header_mut(&mut self) -> Option<&mut ResponseHeader> {
                match self {
                    $(Self::$name(answer) => answer.header.as_mut(),)*
                    Self::KeepAlive(answer) => answer.header.as_mut(),
                    Self::Refused(..) => None,
                }
            }
        }

        impl Asker {
            async fn answer(&mut self, call: Call) -> Result<Answer, Status> {
                Ok(match call {
                    $(Call::$name(request) => Answer::$name(self.$client.$method(request).await?.into_inner()),)*
                    Call::KeepAlive(id) => {
                        let one = tokio_stream::once(LeaseKeepAliveRequest { id });
                        let answer = self.lease.lease_keep_alive(one).await?.into_inner().message().await?;
                        Answer::KeepAlive(answer.ok_or_else(|| Status::cancelled("the stream ended"))?)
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

impl Answer {
    /// Removes the details that differ between any two servers.
    fn normalized(mut self) -> Self {
        if let Some(header) = self.header_mut() {
            *header = ResponseHeader { revision: header.revision, ..Default::default() };
        }
        if let Self::TimeToLive(answer) = &mut self {
            answer.ttl = answer.ttl.min(1);
            answer.keys.sort_unstable();
        }
        if let Self::Leases(answer) = &mut self {
            answer.leases.sort_unstable_by_key(|lease| lease.id);
        }
        self
    }
}

/// Says with every request who asks.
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

/// A connection on which a user, or nobody, asks.
pub type Line = InterceptedService<Channel, Token>;

/// Clients of one server.
#[derive(Clone)]
pub struct Asker {
    kv: KvClient<Line>,
    lease: LeaseClient<Line>,
    auth: AuthClient<Line>,
}

impl Asker {
    /// Nobody, over one connection.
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

    /// A user, over one connection; or how the login was refused.
    pub async fn login(channel: Channel, name: &str, password: &str) -> Result<Self, (Code, String)> {
        let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let answer = AuthClient::new(channel.clone()).authenticate(request).await;
        let answer = answer.map_err(|status| (status.code(), status.message().to_owned()))?.into_inner();
        let token =
            MetadataValue::try_from(answer.token).map_err(|error| (Code::Internal, error.to_string()))?;
        Ok(Self::with(channel, Token(Some(token))))
    }

    /// Makes a call.
    pub async fn ask(&mut self, call: Call) -> Answer {
        match self.answer(call).await {
            Ok(answer) => answer.normalized(),
            Err(status) => Answer::Refused(status.code(), status.message().to_owned()),
        }
    }
}
