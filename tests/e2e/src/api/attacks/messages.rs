//! Authorization of the gRPC API `kontiki.objects.v1`, which plugins use on the REST port.

use anyhow::{Context as _, ensure};
use harness::Cluster;
use proto::objects::{CreateRequest, GetRequest, ListRequest, Resource, objects_client::ObjectsClient};
use serde_json::json;
use tonic::{
    Code,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use crate::api::requests::{Server, User};

const RBAC_MANIFEST: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: messages}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: widgets, namespace: messages}
rules: [{apiGroups: [example.com], resources: ["*"], verbs: ["*"]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: scaler, namespace: messages}
rules: [{apiGroups: ["*"], resources: ["*/scale", "*/status"], verbs: [get, update, patch]}]
"#;

type Objects = ObjectsClient<Channel>;

fn client(server: &Server, user: &User<'_>) -> anyhow::Result<Objects> {
    let issued = user.issued.as_ref().context("a certificate")?;
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(server.authority()))
        .identity(Identity::from_pem(&issued.certificate, &issued.key));
    let endpoint = Endpoint::from_shared(format!("https://{}", server.address))?.tls_config(tls)?;
    Ok(ObjectsClient::new(server.block_on(endpoint.connect())?))
}

fn resource(group: &str, resource: &str) -> Option<Resource> {
    Some(Resource { group: group.into(), version: "v1".into(), resource: resource.into() })
}

fn secret(subresource: &str) -> GetRequest {
    let (namespace, name, subresource) = ("messages".into(), "s".into(), subresource.into());
    GetRequest { resource: resource("", "secrets"), namespace, name, subresource, ..GetRequest::default() }
}

/// Tests three users: `kim` has full access to an unserved API group, `sam` may scale any resource, and `own`
/// has full access to one namespace.
pub fn grpc_is_authorized_like_rest(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(RBAC_MANIFEST)?;
    cluster.kubectl(&["-n", "messages", "create", "secret", "generic", "s", "--from-literal=k=v"])?;
    for (user, role) in
        [("kim", "--role=widgets"), ("sam", "--role=scaler"), ("own", "--clusterrole=cluster-admin")]
    {
        cluster.kubectl_line(&format!("-n messages create rolebinding {user} {role} --user={user}"))?;
    }
    let server = Server::of(cluster)?;
    let (kim, sam, own) = (server.user("kim", &[])?, server.user("sam", &[])?, server.user("own", &[])?);
    own.wait_for("/api/v1/namespaces/messages/secrets/s", 200)?;
    let (mut kim, mut sam, mut own) =
        (client(&server, &kim)?, client(&server, &sam)?, client(&server, &own)?);
    server.block_on(own.get(secret(""))).context("own reads the secret")?;

    let role =
        json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"});
    let binding = json!({"metadata": {"name": "taken"}, "roleRef": role, "subjects": [{"kind": "User", "name": "own"}]});
    let bind = CreateRequest {
        resource: resource("rbac.authorization.k8s.io", "clusterrolebindings"),
        namespace: "messages".into(),
        body: binding.to_string().into(),
        ..CreateRequest::default()
    };
    let token = CreateRequest {
        resource: resource("example.com", "widgets"),
        namespace: "messages".into(),
        name: "default".into(),
        subresource: "token".into(),
        body: r#"{"spec":{}}"#.into(),
        ..CreateRequest::default()
    };
    let list = |kind: &str, namespace: &str| ListRequest {
        resource: resource("", kind),
        namespace: namespace.into(),
        ..ListRequest::default()
    };
    let ended = [
        ("kim reads the secret", server.block_on(kim.get(secret(""))).err()),
        ("kim asks for a token by another group", server.block_on(kim.create(token)).err()),
        ("sam reads it as something to scale", server.block_on(sam.get(secret("scale"))).err()),
        ("sam reads it as a status", server.block_on(sam.get(secret("status"))).err()),
        ("own binds everywhere, and names a namespace", server.block_on(own.create(bind)).err()),
        ("own lists nodes in a namespace", server.block_on(own.list(list("nodes", "messages"))).err()),
        ("own lists the secrets of all", server.block_on(own.list(list("secrets", ""))).err()),
    ];
    for (what, refusal) in ended {
        let code = refusal.map(|status| status.code());
        let is_refused = matches!(
            code,
            Some(Code::PermissionDenied | Code::NotFound | Code::InvalidArgument | Code::Unimplemented)
        );
        ensure!(is_refused, "{what}: {code:?}");
    }
    Ok(())
}
