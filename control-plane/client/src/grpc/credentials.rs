//! Per-request credentials: bearer tokens and impersonation.

use std::{
    path::PathBuf,
    sync::Arc,
    task::{Context, Poll},
};

use api::{Reason, Status};
use futures::{FutureExt as _, future::BoxFuture};
use tokio::{sync::Mutex, time::Instant};
use tonic::{
    body::Body,
    codegen::{
        Service,
        http::{HeaderMap, HeaderValue, Request, header},
    },
    transport::Channel,
};

use crate::limits;

/// A source of bearer tokens. Cheap to clone.
///
/// ```
/// use kontiki_client::grpc::Token;
///
/// let fixed = Token::fixed("abcdef.0123456789abcdef");
/// let projected = Token::file("/var/run/secrets/tokens/kontiki");
/// let fetched = Token::callback(|| async { Ok("from a token service".to_owned()) });
/// ```
#[derive(Clone)]
pub struct Token(Arc<Source>);

enum Source {
    Fixed(String),
    /// A token file, with the cached token and the time it was read.
    File(PathBuf, Mutex<Option<(String, Instant)>>),
    Callback(Box<dyn Fn() -> BoxFuture<'static, Result<String, Status>> + Send + Sync>),
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

impl Token {
    /// Uses a static token.
    pub fn fixed(token: &str) -> Self {
        Self(Arc::new(Source::Fixed(token.to_owned())))
    }

    /// Reads the token from a file that may be rotated. While the file is missing or empty, the last token
    /// read is used.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self(Arc::new(Source::File(path.into(), Mutex::default())))
    }

    /// Obtains the token by invoking `callback` before every request, so the callback should cache the token.
    /// If the callback fails, the request fails with the same error.
    pub fn callback<F>(callback: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, Status>> + Send + 'static,
    {
        Self(Arc::new(Source::Callback(Box::new(move || callback().boxed()))))
    }

    async fn get(&self) -> Result<String, Status> {
        let (path, cached) = match &*self.0 {
            Source::Fixed(token) => return Ok(token.clone()),
            Source::Callback(callback) => return callback().await,
            Source::File(path, cached) => (path, cached),
        };
        let mut cached = cached.lock().await;
        if cached.as_ref().is_none_or(|(_, read)| read.elapsed() >= limits::TOKEN_FILE_AGE_MAX) {
            match tokio::fs::read_to_string(path).await {
                Ok(text) if !text.trim().is_empty() => {
                    *cached = Some((text.trim().to_owned(), Instant::now()))
                }
                Ok(_) => {}
                Err(why) => tracing::debug!(path = %path.display(), %why, "the token file cannot be read"),
            }
        }
        let missing = || Status::failure(Reason::Unauthorized, format!("no token in {}", path.display()));
        cached.as_ref().map(|(token, _)| token.clone()).ok_or_else(missing)
    }
}

/// The credentials that a [`Remote`](super::Remote) adds to each request.
#[derive(Clone, Default)]
pub(super) struct Credentials {
    pub(super) token: Option<Token>,
    pub(super) impersonate_user: Option<String>,
    pub(super) impersonate_groups: Vec<String>,
}

impl Credentials {
    /// Builds the request headers. An invalid value is an error, because omitting it would change the
    /// request's identity.
    pub(super) async fn headers(&self) -> Result<HeaderMap, Status> {
        let value = |text: &str| {
            let wrong = |_| {
                Status::bad_request(
                    "a token, user or group contains characters that are invalid in an HTTP header",
                )
            };
            HeaderValue::from_bytes(text.as_bytes()).map_err(wrong)
        };
        let mut headers = HeaderMap::new();
        if let Some(token) = &self.token {
            let token = tokio::time::timeout(limits::CALL_TIMEOUT, token.get()).await;
            let token = token.map_err(|_| Status::timeout("timed out waiting for the bearer token"))??;
            let mut bearer = value(&format!("Bearer {token}"))?;
            bearer.set_sensitive(true);
            headers.insert(header::AUTHORIZATION, bearer);
        }
        if let Some(user) = &self.impersonate_user {
            headers.insert("impersonate-user", value(user)?);
        }
        for group in &self.impersonate_groups {
            headers.append("impersonate-group", value(group)?);
        }
        Ok(headers)
    }
}

/// A channel that adds headers to each request.
#[derive(Clone)]
pub(super) struct Transport {
    pub(super) channel: Channel,
    pub(super) headers: Option<Arc<HeaderMap>>,
}

impl Service<Request<Body>> for Transport {
    type Response = <Channel as Service<Request<Body>>>::Response;
    type Error = <Channel as Service<Request<Body>>>::Error;
    type Future = <Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.channel, context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        for (name, value) in self.headers.iter().flat_map(|headers| headers.iter()) {
            request.headers_mut().append(name, value.clone());
        }
        Service::call(&mut self.channel, request)
    }
}
