//! Routes console requests to static files, the sign-in endpoints or the API server.

use std::{net::SocketAddr, sync::Arc};

use api::{Reason, Status};
use apiserver::{
    endpoint::{Body, refusal},
    frontend::{Credential, Frontend, Provider, Throttle, tenant},
};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::{Body as _, Incoming};
use jiff::Timestamp;
use listener::Permit;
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

/// First path segments that are not static files. The API server decides which of these paths a browser may
/// access.
const NOT_FILES: [&str; 6] = ["api", "apis", "console", "kontiki", "openapi", "version"];
const SESSION: &str = "/console/v1/session";
/// The routes that the console handles itself.
pub(crate) const ROUTES: [(&str, &str, Route); 5] = [
    // `kontiki console` calls this before it opens a browser.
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

/// The request handler for the console port.
pub(crate) struct Site {
    pub(crate) frontend: Frontend,
    pub(crate) sessions: Sessions,
    pub(crate) pages: Pages,
    pub(crate) oidc: Option<Oidc>,
    /// The thread pool for static files. It is separate from the pool for tables, so that sorting a table
    /// does not delay static files, and unauthenticated file requests cannot delay tables.
    pub(crate) threads: Threads,
    /// The name of this server.
    pub(crate) server: String,
}

/// The client connection that a request arrived on.
pub(crate) struct Peer {
    pub(crate) remote: SocketAddr,
    pub(crate) permit: Permit,
    pub(crate) throttle: Throttle,
    /// Cancel this to close the connection. It is also canceled when the connection closes.
    pub(crate) cut: CancellationToken,
}

#[derive(Deserialize)]
struct SignIn {
    code: String,
    /// The PKCE verifier. If set, `code` is an OpenID Connect authorization code.
    verifier: Option<String>,
}

impl Site {
    /// Handles a request, converting every error to an HTTP response.
    pub(crate) fn handle(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Response> {
        let charge = peer.throttle.charge_request(&request);
        async move {
            let _charge = charge;
            let is_file = !NOT_FILES.contains(&request.uri().path().split('/').nth(1).unwrap_or_default());
            let result = match headers::own_origin(&request, |host| self.frontend.has_name(host)) {
                Ok(_) if is_file => self.file(request).await,
                Ok(origin) => self.call(&peer, &origin, request).await,
                Err(status) => Err(status),
            };
            let is_file = is_file && result.is_ok();
            let mut response = result.unwrap_or_else(|status| refusal(&status));
            headers::protect(response.headers_mut(), is_file);
            response
        }
        .boxed()
    }

    async fn file(self: &Arc<Self>, request: Request<Incoming>) -> Result<Response, Status> {
        let (site, (head, _)) = (self.clone(), request.into_parts());
        if head.method != Method::GET {
            return Err(Status::failure(Reason::MethodNotAllowed, "static files only support GET"));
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
            Some(Route::Ping) => return Ok(json_response(&json!({}))),
            Some(Route::DescribeSignIn) => return self.describe_sign_in().await,
            Some(Route::SignIn) => return self.sign_in(origin, request).await,
            Some(Route::DescribeSession | Route::SignOut) | None => {}
        }
        let secrets = headers::secrets(request.headers()).ok_or_else(signed_out)?;
        let (record, caller) = self.check(&secrets).await?;
        peer.throttle.lift();
        peer.permit.establish_for(|| tenant(&caller));
        match route {
            Some(Route::DescribeSession) => Ok(json_response(&self.describe(&caller, record.expires))),
            Some(Route::SignOut) => self.sessions.end(&record).await.map(|()| json_response(&json!({}))),
            _ => Ok(self.forward(peer, secrets, &record.credential, request).await),
        }
    }

    /// Validates a session and authenticates its credential.
    async fn check(&self, secrets: &Secrets) -> Result<(Record, Caller), Status> {
        let record = self.sessions.find(secrets, Timestamp::now()).await?;
        let caller = self.frontend.authenticate(&record.credential).await?;
        Ok((record, caller))
    }

    async fn forward(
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
            tasks::detach("session check", async move {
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

    /// Completes when the session ends, or when its validity could not be checked too many times in a row.
    fn until_ended(self: Arc<Self>, secrets: Secrets) -> BoxFuture<'static, ()> {
        async move {
            let mut failures = 0;
            while failures < limits::SESSION_CHECK_FAILURES_MAX {
                tokio::time::sleep(limits::SESSION_CHECK).await;
                match self.check(&secrets).await {
                    Ok(_) => failures = 0,
                    Err(status) if status.is(Reason::Unauthorized) => return,
                    Err(_) => failures += 1,
                }
            }
        }
        .boxed()
    }

    async fn describe_sign_in(&self) -> Result<Response, Status> {
        if self.oidc.is_none() {
            return Ok(json_response(&json!({"oidc": null})));
        }
        let (oidc, provider) = self.provider()?;
        let described = oidc.describe(&provider).await?;
        Ok(json_response(&json!({"oidc": described})))
    }

    async fn sign_in(&self, origin: &str, request: Request<Incoming>) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        let reading = http_client::read(body, limits::SIGN_IN_BYTES_MAX);
        let Ok(Ok(body)) = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, reading).await else {
            return Err(Status::bad_request("the sign-in request is too large or timed out"));
        };
        let params: SignIn = api::json::from_slice(&body)
            .map_err(|why| Status::bad_request(format!("invalid sign-in request: {why}")))?;
        let credential = match &params.verifier {
            Some(verifier) => {
                let (oidc, provider) = self.provider()?;
                oidc.exchange(&provider, origin, &params.code, verifier).await?
            }
            None => self.sessions.redeem(&params.code, Timestamp::now()).await?,
        };
        let caller = self.frontend.authenticate(&credential).await?;
        let cookie = headers::cookie(&head.headers);
        let (secrets, expires) =
            self.sessions.begin(&caller.user, credential, cookie, Timestamp::now()).await?;
        tracing::info!(user = caller.user, "signed in to the console");
        let mut described = self.describe(&caller, expires);
        described["token"] = secrets.token.into();
        let mut response = json_response(&described);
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

fn json_response(value: &Value) -> Response {
    let mut response = Response::new(http_client::full(value.to_string().into()));
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}
