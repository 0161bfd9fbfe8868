//! Tests authentication by client certificate common name and by JWT.

use proto::etcd::authpb;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::auth_client::AuthClient;
use store::auth::jwt::Settings;
use store::{Listeners, Options, Server, TokenKind};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::{
    AuthChannel, BOTH, DENIED, NO_USER, Store, Token, add_role, cheap, error_of, get, grant_role, login, put,
};
use crate::certificates::{Files, TestCa, client_config};

struct Secure {
    _server: Server,
    authority: TestCa,
    url: String,
}

impl Secure {
    async fn start(directory: &std::path::Path, names: bool) -> Self {
        let authority = TestCa::new("authority");
        let files = Files::new(&directory.join("keys"));
        files.issue(&authority.issue("server"));
        files.trust(&[&authority]);
        let client = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://localhost:{}", client.local_addr().unwrap().port());
        let options = cheap(Options::single(directory.join("data"))).configure(|it| {
            it.client_urls = vec![url.clone()];
            it.client_tls = Some(files.tls());
            it.client_cert_names = names;
        });
        let listeners = Listeners::new(vec![], vec![client]);
        Self { _server: Server::start_on(options, listeners).await.unwrap(), authority, url }
    }

    /// Connects with a client certificate whose common name is `name`.
    async fn line(&self, name: &str, token: Option<String>) -> AuthChannel {
        let own = self.authority.issue(name);
        let endpoint = Channel::from_shared(self.url.clone()).unwrap();
        let endpoint = endpoint.tls_config(client_config(&self.authority, &own)).unwrap();
        InterceptedService::new(endpoint.connect().await.unwrap(), Token(token))
    }

    async fn enable(&self) {
        let line = self.line("setup", None).await;
        let no_password = Some(authpb::UserAddOptions { no_password: true });
        let ann = pb::AuthUserAddRequest { name: "ann".into(), options: no_password, ..Default::default() };
        AuthClient::new(line.clone()).user_add(ann).await.unwrap();
        add_role(&line, "app", &[(BOTH, "a", "")]).await;
        grant_role(&line, "ann", "app").await.unwrap();
        super::enable(&line, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_name_identifies_a_user() {
    let scratch = tempfile::tempdir().unwrap();
    let store = Secure::start(scratch.path(), true).await;
    store.enable().await;
    let ann = store.line("ann", None).await;
    put(&ann, "a", "1").await.unwrap();
    assert_eq!(get(&ann, "a").await.unwrap().as_deref(), Some("1"));
    assert_eq!(error_of(&put(&ann, "b", "1").await), DENIED);
    let stranger = store.line("bob", None).await;
    assert_eq!(error_of(&get(&stranger, "a").await), DENIED);
    let root = store.line("root", None).await;
    put(&root, "b", "1").await.unwrap();
    // A token takes precedence over the certificate.
    let token = login(ann.clone(), "root", "root").await.unwrap();
    let both = store.line("ann", Some(token)).await;
    put(&both, "b", "2").await.unwrap();
    let wrong = store.line("root", Some("abc.1".into())).await;
    assert_eq!(error_of(&get(&wrong, "b").await), super::BAD_TOKEN);
    // A password change does not affect the watches of a certificate.
    let mut watching = super::watches::watch(&root, "b", "").await;
    assert!(watching.next().await.created);
    super::change_password(&root, "root", "other").await;
    put(&root, "b", "3").await.unwrap();
    assert_eq!(watching.next().await.events.len(), 1);
    // A role change does not affect a user who keeps the permission.
    add_role(&root, "other", &[]).await;
    put(&ann, "a", "2").await.unwrap();
    super::revoke_role(&root, "ann", "app").await.unwrap();
    assert_eq!(error_of(&put(&ann, "a", "3").await), DENIED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_names_are_ignored_unless_enabled() {
    let scratch = tempfile::tempdir().unwrap();
    let store = Secure::start(scratch.path(), false).await;
    store.enable().await;
    let root = store.line("root", None).await;
    assert_eq!(error_of(&get(&root, "a").await), NO_USER);
    let token = login(root, "root", "root").await.unwrap();
    put(&store.line("nobody", Some(token)).await, "a", "1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signed_token_is_valid_until_users_change() {
    let scratch = tempfile::tempdir().unwrap();
    let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
    let settings = Settings::new("ES256", Some(pem), 300);
    let options = cheap(Options::single(scratch.path().join("a")))
        .configure(|it| it.auth_token = TokenKind::Jwt(settings.clone()));
    let store = Store::start_with(options).await;
    let root = store.with_users(&[("ann", &[(BOTH, "a", "")])]).await;
    let ann = store.user("ann").await;
    put(&ann, "a", "1").await.unwrap();
    assert_eq!(error_of(&put(&ann, "b", "1").await), DENIED);
    assert_eq!(store.server.handle().auth().token_count(), 0, "nothing is remembered");
    add_role(&root, "other", &[]).await;
    let old = (tonic::Code::InvalidArgument, "etcdserver: revision of auth store is old");
    assert_eq!(error_of(&put(&ann, "a", "2").await), old);
    assert_eq!(error_of(&get(&ann, "a").await), old);
    put(&store.user("ann").await, "a", "2").await.unwrap();
    // As in etcd, root can manage users without logging in again.
    super::add_user(&root, "bob", "bob").await;
    super::add_user(&root, "eve", "eve").await;
    // A recreated user with the same name must not inherit the old user's tokens.
    let eve = store.user("eve").await;
    grant_role(&root, "eve", "root").await.unwrap();
    add_role(&eve, "by-eve", &[]).await;
    let mut auth = AuthClient::new(root.clone());
    auth.user_delete(pb::AuthUserDeleteRequest { name: "eve".into() }).await.unwrap();
    super::add_user(&root, "eve", "eve").await;
    grant_role(&root, "eve", "root").await.unwrap();
    let refused = AuthClient::new(eve).role_add(pb::AuthRoleAddRequest { name: "again".into() }).await;
    assert_eq!(error_of(&refused), old);

    // Another store rejects the token, because it does not have the signing key.
    let other = Store::start().await;
    other.with_users(&[]).await;
    let token = login(store.anonymous().await, "root", "root").await.unwrap();
    let foreign = super::line(&other.url, Some(token)).await;
    assert_eq!(error_of(&get(&foreign, "a").await), super::BAD_TOKEN);

    let wrong = TokenKind::Jwt(Settings::new("none", settings.private_pem, 300));
    let options = cheap(Options::single(scratch.path().join("c"))).configure(|it| it.auth_token = wrong);
    let refused = Server::start(options).await;
    assert!(matches!(&refused, Err(store::Error::Options { option: "auth_token", .. })), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_succeeds_while_roles_keep_changing() {
    let settings = Settings::new("HS256", Some("secret".repeat(8)), 300);
    // The default hashing cost makes a login slower than a change.
    let options = Options::in_memory().configure(|it| it.auth_token = TokenKind::Jwt(settings));
    let store = Store::start_with(options).await;
    let (root, line) = (store.with_users(&[]).await, store.anonymous().await);
    let changes = async {
        for number in 0..u32::MAX {
            add_role(&root, &number.to_string(), &[]).await;
        }
    };
    tokio::select! {
        token = login(line, "root", "root") => assert!(!token.unwrap().is_empty()),
        () = changes => unreachable!("the changes outlast the login"),
    }
}
