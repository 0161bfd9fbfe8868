//! `kontiki token`: creates, lists and deletes bootstrap token Secrets through a local server.

use api::{
    bootstrap_token::{NAMESPACE, SECRET_PREFIX, SECRET_TYPE, is_id},
    identity::{NODE_TOKENS, SERVER_TOKENS},
};
use async_recursion::async_recursion as boxed;
pub use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;

use super::{Error, Token, cluster_info};
use crate::ClusterAdmin;

/// The role in which a token allows a machine to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A node.
    Node,
    /// The token lets a machine join as a node or as a server. A server receives all cluster keys.
    Server,
}

/// A token's metadata, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenSummary {
    /// Public token ID.
    pub id: String,
    /// The permitted role; `None` for a bootstrap token created for another purpose.
    pub role: Option<Role>,
    /// Expiration time, if any.
    pub expires: Option<Timestamp>,
    /// Description supplied at creation.
    pub description: String,
}

impl ClusterAdmin {
    /// Creates a join token that expires after `lifetime`, or never if `lifetime` is `None`. Also deletes
    /// expired tokens.
    #[boxed]
    pub async fn create_token(
        &self,
        role: Role,
        lifetime: Option<SignedDuration>,
        description: &str,
    ) -> Result<Token, Error> {
        let now = Timestamp::now();
        let expires = lifetime.map(|lifetime| now.checked_add(lifetime)).transpose();
        let expires = expires.map_err(Error::Lifetime)?;
        for old in self.tokens().await?.iter().filter(|old| old.expires.is_some_and(|end| end < now)) {
            self.delete_secret(&old.id).await?;
        }
        let admin = self.connect()?;
        let token = Token::generate(&admin.ca)?;
        admin.objects().await?.create(&secret(&token, role, expires, description)).await?;
        Ok(token)
    }

    /// Returns the address that other machines use to join the cluster.
    #[boxed]
    pub async fn join_address(&self) -> Result<String, Error> {
        cluster_info::Settings::join_address(&self.connect()?.objects().await?).await
    }

    /// All bootstrap tokens.
    #[boxed]
    pub async fn tokens(&self) -> Result<Vec<TokenSummary>, Error> {
        let options = client::ListParams::default().fields(&format!("type={SECRET_TYPE}"));
        let all: Vec<Secret> =
            self.connect()?.objects().await?.namespaced(NAMESPACE).list_with(&options).await?;
        Ok(all.iter().filter_map(summarize).collect())
    }

    /// Revokes a token, specified in full or by ID. Machines that have already joined are not affected.
    #[boxed]
    pub async fn delete_token(&self, token: &str) -> Result<(), Error> {
        let id = token.split('.').next().unwrap_or_default();
        if is_id(id) && self.delete_secret(id).await? {
            return Ok(());
        }
        Err(Error::UnknownToken(id.to_owned()))
    }

    /// Deletes a token's Secret. Returns whether it existed.
    async fn delete_secret(&self, id: &str) -> Result<bool, Error> {
        let name = format!("{SECRET_PREFIX}{id}");
        match self.connect()?.objects().await?.namespaced::<Secret>(NAMESPACE).delete(&name).await {
            Ok(()) => Ok(true),
            Err(why) if why.is_not_found() => Ok(false),
            Err(why) => Err(why.into()),
        }
    }
}

fn secret(token: &Token, role: Role, expires: Option<Timestamp>, description: &str) -> Secret {
    let groups = match role {
        Role::Node => NODE_TOKENS.to_owned(),
        Role::Server => format!("{NODE_TOKENS},{SERVER_TOKENS}"),
    };
    let data = [
        ("token-id", token.id.clone()),
        ("token-secret", token.secret.clone()),
        ("usage-bootstrap-authentication", "true".to_owned()),
        ("auth-extra-groups", groups),
        ("description", description.to_owned()),
    ];
    let data = data.into_iter().chain(expires.map(|expires| ("expiration", format!("{expires:.0}"))));
    let string_data = Some(data.map(|(key, value)| (key.to_owned(), value)).collect());
    let mut secret = Secret { type_: Some(SECRET_TYPE.to_owned()), string_data, ..Secret::default() };
    secret.metadata.namespace = Some(NAMESPACE.to_owned());
    secret.metadata.name = Some(format!("{SECRET_PREFIX}{}", token.id));
    secret
}

fn summarize(secret: &Secret) -> Option<TokenSummary> {
    let field = |key: &str| Some(String::from_utf8_lossy(&secret.data.as_ref()?.get(key)?.0).into_owned());
    let groups = field("auth-extra-groups").unwrap_or_default();
    let roles = [(SERVER_TOKENS, Role::Server), (NODE_TOKENS, Role::Node)];
    Some(TokenSummary {
        id: secret.metadata.name.as_deref()?.strip_prefix(SECRET_PREFIX)?.to_owned(),
        role: roles
            .into_iter()
            .find(|(group, _)| groups.split(',').any(|of| of == *group))
            .map(|(_, role)| role),
        expires: field("expiration").and_then(|text| text.parse().ok()),
        description: field("description").unwrap_or_default(),
    })
}
