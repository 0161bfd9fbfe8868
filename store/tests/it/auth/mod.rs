//! Tests users, roles and permissions through the gRPC API.

pub mod calls;
mod certificates;
mod etcdctl;
mod login;
mod members;
mod permissions;
mod remote;
mod watches;

use proto::etcd::authpb;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::auth_client::AuthClient;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use store::{Dependencies, Options, Server};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::single::{advertise, quick};

pub const DENIED: (Code, &str) = (Code::PermissionDenied, "etcdserver: permission denied");
pub const NO_USER: (Code, &str) = (Code::InvalidArgument, "etcdserver: user name is empty");
pub const BAD_TOKEN: (Code, &str) = (Code::Unauthenticated, "etcdserver: invalid auth token");

/// Returns a call's status code and message for comparison.
pub fn error_of<T>(result: &Result<T, Status>) -> (Code, &str) {
    result.as_ref().err().map_or((Code::Ok, ""), |status| (status.code(), status.message()))
}

/// An interceptor that adds an optional auth token.
#[derive(Clone, Default)]
pub struct Token(pub Option<String>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        Ok(request)
    }
}

/// A channel that is either authenticated with a token or anonymous.
pub type AuthChannel = InterceptedService<Channel, Token>;

/// Test options with the lowest password hashing cost.
pub fn cheap(options: Options) -> Options {
    quick(options).configure(|it| it.bcrypt_cost = 4)
}

pub struct Store {
    pub server: Server,
    pub url: String,
    _scratch: Option<tempfile::TempDir>,
}

impl Store {
    pub async fn start() -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let store = Self::start_with(cheap(Options::single(scratch.path()))).await;
        Self { _scratch: Some(scratch), ..store }
    }

    pub async fn start_with(options: Options) -> Self {
        Self::start_on(options, Dependencies::default()).await
    }

    /// Starts a store with injected dependencies, such as a simulated disk.
    pub async fn start_on(options: Options, dependencies: Dependencies) -> Self {
        let (server, address) = advertise(options, dependencies).await;
        Self { server, url: format!("http://{address}"), _scratch: None }
    }

    /// Opens an anonymous connection.
    pub async fn anonymous(&self) -> AuthChannel {
        line(&self.url, None).await
    }

    /// Logs in as `name`, using the name as the password.
    pub async fn user(&self, name: &str) -> AuthChannel {
        let token = login(self.anonymous().await, name, name).await.unwrap();
        line(&self.url, Some(token)).await
    }

    /// Calls [`enable`], and logs in as root.
    pub async fn with_users(&self, users: &[(&'static str, &[Granted])]) -> AuthChannel {
        enable(&self.anonymous().await, users).await;
        self.user("root").await
    }
}

/// Creates root and the given users with their permissions, and enables authentication.
pub async fn enable(line: &AuthChannel, users: &[(&str, &[Granted])]) {
    add_user(line, "root", "root").await;
    grant_role(line, "root", "root").await.unwrap();
    for (name, permissions) in users {
        add_user(line, name, name).await;
        add_role(line, name, permissions).await;
        grant_role(line, name, name).await.unwrap();
    }
    AuthClient::new(line.clone()).auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

pub async fn line(url: &str, token: Option<String>) -> AuthChannel {
    let channel = Channel::from_shared(url.to_owned()).unwrap().connect().await.unwrap();
    InterceptedService::new(channel, Token(token))
}

pub async fn login(line: AuthChannel, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(AuthClient::new(line).authenticate(request).await?.into_inner().token)
}

/// A permission as (type, key, range end).
pub type Granted = (authpb::permission::Type, &'static str, &'static str);

pub const READ: authpb::permission::Type = authpb::permission::Type::Read;
pub const WRITE: authpb::permission::Type = authpb::permission::Type::Write;
pub const BOTH: authpb::permission::Type = authpb::permission::Type::Readwrite;

pub fn permission((kind, key, end): &Granted) -> authpb::Permission {
    authpb::Permission { perm_type: (*kind).into(), key: (*key).into(), range_end: (*end).into() }
}

pub async fn add_user(line: &AuthChannel, name: &str, password: &str) {
    let request =
        pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
    AuthClient::new(line.clone()).user_add(request).await.unwrap();
}

pub async fn change_password(line: &AuthChannel, name: &str, password: &str) {
    let (name, password) = (name.to_owned(), password.to_owned());
    let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    AuthClient::new(line.clone()).user_change_password(request).await.unwrap();
}

pub async fn grant_role(line: &AuthChannel, user: &str, role: &str) -> Result<(), Status> {
    let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    AuthClient::new(line.clone()).user_grant_role(request).await.map(drop)
}

pub async fn revoke_role(line: &AuthChannel, user: &str, role: &str) -> Result<(), Status> {
    let request = pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
    AuthClient::new(line.clone()).user_revoke_role(request).await.map(drop)
}

pub async fn add_role(line: &AuthChannel, name: &str, permissions: &[Granted]) {
    let mut client = AuthClient::new(line.clone());
    client.role_add(pb::AuthRoleAddRequest { name: name.into() }).await.unwrap();
    for granted in permissions {
        let request =
            pb::AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(permission(granted)) };
        client.role_grant_permission(request).await.unwrap();
    }
}

pub async fn put(line: &AuthChannel, key: &str, value: &str) -> Result<i64, Status> {
    let request =
        pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
    let response = KvClient::new(line.clone()).put(request).await?.into_inner();
    Ok(response.header.unwrap().revision)
}

pub async fn get(line: &AuthChannel, key: &str) -> Result<Option<String>, Status> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let found = KvClient::new(line.clone()).range(request).await?.into_inner();
    Ok(found.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()))
}
