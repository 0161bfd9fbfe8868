//! `kontiki token`: makes, lists and deletes the Secrets of bootstrap tokens, through a server of this machine.

use std::path::Path;

use api::bootstrap_token::{NAMESPACE, SECRET_PREFIX, SECRET_TYPE, is_id};
use async_recursion::async_recursion as boxed;
use controllers::joining::{NODE_TOKENS, SERVER_TOKENS};
use http::Method;
pub use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{List, api::core::v1::Secret};
use serde_json::{Value, json};

use super::{Admin, Error, Token, cluster_info};

/// What a token lets a machine become.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A node.
    Node,
    /// A server, which gets all keys of the cluster, or a node.
    Server,
}

/// A token as it is listed: without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its public part.
    pub id: String,
    /// What it is good for; `None` for a bootstrap token that somebody made for another purpose.
    pub role: Option<Role>,
    /// When it ends, if ever.
    pub expires: Option<Timestamp>,
    /// What its maker said about it.
    pub description: String,
}

/// The tokens of a cluster.
pub struct Tokens(Admin);

impl Tokens {
    /// Uses the data directory of a server, or of a cluster that `up` started.
    pub fn of(data_dir: &Path, port: Option<u16>) -> Result<Self, Error> {
        Ok(Self(Admin::of(data_dir, port, "kontiki-token")?))
    }

    /// Makes a token that ends after `lifetime`, or never. Those that have ended are deleted.
    #[boxed]
    pub async fn create(
        &self,
        role: Role,
        lifetime: Option<SignedDuration>,
        description: &str,
    ) -> Result<Token, Error> {
        let now = Timestamp::now();
        let expires = lifetime.map(|lifetime| now.checked_add(lifetime)).transpose();
        let expires =
            expires.map_err(|why| Error::Refused(format!("a token cannot live that long: {why}")))?;
        for old in self.list().await?.iter().filter(|old| old.expires.is_some_and(|end| end < now)) {
            self.remove(&old.id).await?;
        }
        let token = Token::generate(&self.0.ca)?;
        self.0
            .ask::<Value>(Method::POST, &secrets(), Some(&secret(&token, role, expires, description)))
            .await?;
        Ok(token)
    }

    /// The address that other machines join with.
    #[boxed]
    pub async fn address(&self) -> Result<String, Error> {
        let settings = cluster_info::Settings::of(&self.0.ask(Method::GET, cluster_info::PATH, None).await?)?;
        Ok(settings.urls().into_iter().next().unwrap_or_default())
    }

    /// All bootstrap tokens.
    #[boxed]
    pub async fn list(&self) -> Result<Vec<Listed>, Error> {
        let path = format!("{}?fieldSelector=type%3D{SECRET_TYPE}", secrets());
        let all: List<Secret> = self.0.ask(Method::GET, &path, None).await?;
        Ok(all.items.iter().filter_map(listed).collect())
    }

    /// Revokes a token, which is given whole or by its id. Machines that have joined with it stay.
    #[boxed]
    pub async fn delete(&self, token: &str) -> Result<(), Error> {
        let id = token.split('.').next().unwrap_or_default();
        if is_id(id) && self.remove(id).await? {
            return Ok(());
        }
        Err(Error::Refused(format!("there is no token {id}; `kontiki token list` shows those there are")))
    }

    /// Says whether it was there.
    async fn remove(&self, id: &str) -> Result<bool, Error> {
        match self.0.ask::<Value>(Method::DELETE, &format!("{}/{SECRET_PREFIX}{id}", secrets()), None).await {
            Ok(_) => Ok(true),
            Err(why) if why.is(404) => Ok(false),
            Err(why) => Err(why.into()),
        }
    }
}

fn secrets() -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/secrets")
}

fn secret(token: &Token, role: Role, expires: Option<Timestamp>, description: &str) -> Value {
    let groups = match role {
        Role::Node => NODE_TOKENS.to_owned(),
        Role::Server => format!("{NODE_TOKENS},{SERVER_TOKENS}"),
    };
    let mut data = json!({
        "token-id": token.id,
        "token-secret": token.secret,
        "usage-bootstrap-authentication": "true",
        "auth-extra-groups": groups,
        "description": description,
    });
    if let Some(expires) = expires {
        data["expiration"] = format!("{expires:.0}").into();
    }
    let metadata = json!({"name": format!("{SECRET_PREFIX}{}", token.id)});
    json!({"apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE, "metadata": metadata, "stringData": data})
}

fn listed(secret: &Secret) -> Option<Listed> {
    let field = |key: &str| Some(String::from_utf8_lossy(&secret.data.as_ref()?.get(key)?.0).into_owned());
    let groups = field("auth-extra-groups").unwrap_or_default();
    let roles = [(SERVER_TOKENS, Role::Server), (NODE_TOKENS, Role::Node)];
    Some(Listed {
        id: secret.metadata.name.as_deref()?.strip_prefix(SECRET_PREFIX)?.to_owned(),
        role: roles
            .into_iter()
            .find(|(group, _)| groups.split(',').any(|of| of == *group))
            .map(|(_, role)| role),
        expires: field("expiration").and_then(|text| text.parse().ok()),
        description: field("description").unwrap_or_default(),
    })
}
