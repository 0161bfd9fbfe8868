//! One request to the console's origin: a file, a step of signing in, or a request for the API server.

use std::{net::SocketAddr, sync::Arc};

use api::{Reason, Status};
use apiserver::{
    endpoint::{Body, refusal},
    frontend::{ConnectionPermit, Credential, Frontend, Provider},
};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, BodyStream, Limited, StreamBody};
use hyper::body::{Body as _, Incoming};
use jiff::Timestamp;
use registry::Caller;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    files::Pages,
    headers, limits,
    oidc::Oidc,
    sessions::{Record, Secrets, Sessions, signed_out},
    threads::Threads,
};

type Response = http::Response<Body>;

/// The first segments of the paths that are no files. What of them a browser may reach, the API server decides.
const NOT_FILES: [&str; 6] = ["api", "apis", "console", "kontiki", "openapi", "version"];
const SESSION: &str = "/console/v1/session";
/// The requests that the console answers itself.
pub(crate) const ROUTES: [(&str, &str, Route); 5] = [
    // `kontiki console` asks for it before it sends a browser here.
    ("GET", "/console/v1/ping", Route::Ping),
    ("GET", "/console/v1/sign-in", Route::DescribeSignIn),
    ("POST", SESSION, Route::SignIn),
    ("GET", SESSION, Route::DescribeSession),
    ("DELETE", SESSION, Route::SignOut),
];

#[derive(Clone, Copy)]
pub(crate) enum Route {
    Ping,
    DescribeSignIn,
    SignIn,
    DescribeSession,
    SignOut,
}

/// What answers on the console's port.
pub(crate) struct Site {
    pub(crate) frontend: Frontend,
    pub(crate) sessions: Sessions,
    pub(crate) pages: Pages,
    pub(crate) oidc: Option<Oidc>,
    /// Of its own, so that the pages load while tables are sorted, and strangers take no turn from those.
    pub(crate) threads: Threads,
    /// The name of this server.
    pub(crate) server: String,
}

/// The connection of a request.
pub(crate) struct Peer {
    pub(crate) remote: SocketAddr,
    pub(crate) permit: Arc<ConnectionPermit>,
    /// Breaks the connection, and is cancelled when it has ended.
    pub(crate) cut: CancellationToken,
}

#[derive(Deserialize)]
struct SignIn {
    code: String,
    /// With it, the code is one of the OpenID provider.
    verifier: Option<String>,
}

impl Site {
    /// Never fails: every failure is an answer.
    pub(crate) fn answer(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Response> {
        async move {
            let is_file = !NOT_FILES.contains(&request.uri().path().split('/').nth(1).unwrap_or_default());
            let answer = match headers::own_origin(&request, |host| self.frontend.has_name(host)) {
                Ok(_) if is_file => self.file(request).await,
                Ok(origin) => self.call(&peer, &origin, request).await,
                Err(status) => Err(status),
            };
            let is_file = is_file && answer.is_ok();
            let mut response = answer.unwrap_or_else(|status| refusal(&status));
            headers::protect(response.headers_mut(), is_file);
            response
        }
        .boxed()
    }

    async fn file(self: &Arc<Self>, request: Request<Incoming>) -> Result<Response, Status> {
        let (site, (head, _)) = (self.clone(), request.into_parts());
        if head.method != Method::GET {
            return Err(Status::failure(Reason::MethodNotAllowed, "the pages can only be read"));
        }
        let file = self.threads.run(move || site.pages.serve(head.uri.path(), &head.headers)).await?;
        Ok(file?.map(http_client::full))
    }

    async fn call(
        self: &Arc<Self>,
        peer: &Peer,
        origin: &str,
        request: Request<Incoming>,
    ) -> Result<Response, Status> {
        headers::check_origin(&request, origin)?;
        let requested = (request.method().as_str(), request.uri().path());
        let route = ROUTES
            .into_iter()
            .find_map(|(method, path, route)| (requested == (method, path)).then_some(route));
        match route {
            Some(Route::Ping) => return Ok(in_json(&json!({}))),
            Some(Route::DescribeSignIn) => return self.describe_sign_in().await,
            Some(Route::SignIn) => return self.sign_in(origin, request).await,
            Some(Route::DescribeSession | Route::SignOut) | None => {}
        }
        let secrets = headers::secrets(request.headers()).ok_or_else(signed_out)?;
        let (record, caller) = self.check(&secrets).await?;
        peer.permit.belongs_to(&caller);
        match route {
            Some(Route::DescribeSession) => Ok(in_json(&self.describe(&caller, record.expires))),
            Some(Route::SignOut) => self.sessions.end(&record).await.map(|()| in_json(&json!({}))),
            _ => Ok(self.pass_on(peer, secrets, &record.credential, request).await),
        }
    }

    /// The session and its user, while both count.
    async fn check(&self, secrets: &Secrets) -> Result<(Record, Caller), Status> {
        let record = self.sessions.find(secrets, Timestamp::now()).await?;
        let caller = self.frontend.authenticate(&record.credential).await?;
        Ok((record, caller))
    }

    async fn pass_on(
        self: &Arc<Self>,
        peer: &Peer,
        secrets: Secrets,
        credential: &Credential,
        mut request: Request<Incoming>,
    ) -> Response {
        *request.headers_mut() = headers::to_server(request.headers());
        let mut response = self.frontend.serve(credential, peer.remote, request).await;
        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        *response.headers_mut() = headers::to_browser(response.headers(), is_upgrade);
        let ended = self.clone().until_ended(secrets);
        if is_upgrade {
            let cut = peer.cut.clone();
            tokio::spawn(async move {
                cut.run_until_cancelled(ended).await;
                cut.cancel();
            });
            response
        } else if response.body().size_hint().exact().is_some() {
            response
        } else {
            response.map(|body| until(body, ended))
        }
    }

    /// Ends when the session has, or when that cannot be known for a while.
    fn until_ended(self: Arc<Self>, secrets: Secrets) -> BoxFuture<'static, ()> {
        async move {
            let mut unanswered = 0;
            while unanswered < limits::SESSION_CHECKS_UNANSWERED_MAX {
                tokio::time::sleep(limits::SESSION_CHECK).await;
                match self.check(&secrets).await {
                    Ok(_) => unanswered = 0,
                    Err(status) if status.is(Reason::Unauthorized) => return,
                    Err(_) => unanswered += 1,
                }
            }
        }
        .boxed()
    }

    async fn describe_sign_in(&self) -> Result<Response, Status> {
        if self.oidc.is_none() {
            return Ok(in_json(&json!({"oidc": null})));
        }
        let (oidc, provider) = self.provider()?;
        let described = oidc.describe(&provider).await?;
        Ok(in_json(&json!({"oidc": described})))
    }

    async fn sign_in(&self, origin: &str, request: Request<Incoming>) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        let asked: SignIn = serde_json::from_slice(&read(body).await?)
            .map_err(|why| Status::bad_request(format!("the sign-in cannot be read: {why}")))?;
        let credential = match &asked.verifier {
            Some(verifier) => {
                let (oidc, provider) = self.provider()?;
                oidc.exchange(&provider, origin, &asked.code, verifier).await?
            }
            None => self.sessions.redeem(&asked.code, Timestamp::now()).await?,
        };
        let caller = self.frontend.authenticate(&credential).await?;
        let cookie = headers::cookie(&head.headers);
        let (secrets, expires) =
            self.sessions.begin(&caller.user, credential, cookie, Timestamp::now()).await?;
        tracing::info!(user = caller.user, "signed in to the console");
        let mut described = self.describe(&caller, expires);
        described["token"] = secrets.token.into();
        let mut response = in_json(&described);
        response.headers_mut().insert(header::SET_COOKIE, headers::set_cookie(&secrets.cookie)?);
        Ok(response)
    }

    fn provider(&self) -> Result<(&Oidc, Provider), Status> {
        let oidc =
            self.oidc.as_ref().ok_or_else(|| Status::bad_request("OpenID Connect is not configured"))?;
        let provider = self.frontend.provider(&oidc.options.client_id).ok_or_else(|| {
            Status::unavailable(
                "no issuer of the authentication configuration has the console's client ID as an audience",
            )
        })?;
        Ok((oidc, provider))
    }

    fn describe(&self, caller: &Caller, expires: Timestamp) -> Value {
        json!({"user": caller.user, "groups": caller.groups, "expires": expires, "server": self.server})
    }
}

fn until(body: Body, ended: BoxFuture<'static, ()>) -> Body {
    StreamBody::new(BodyStream::new(body).take_until(ended)).boxed_unsync()
}

fn read(body: Incoming) -> BoxFuture<'static, Result<Bytes, Status>> {
    let reading = Limited::new(body, limits::SIGN_IN_BYTES_MAX).collect();
    let in_time = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, reading);
    let whole = in_time.map(|read| Some(read.ok()?.ok()?.to_bytes()));
    whole.map(|body| body.ok_or_else(|| Status::bad_request("the sign-in is too long, or too slow"))).boxed()
}

fn in_json(value: &Value) -> Response {
    let mut response = Response::new(http_client::full(value.to_string().into()));
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}
