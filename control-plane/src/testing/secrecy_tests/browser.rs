//! A browser session with the console.

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use registry::Caller;
use serde_json::Value;

use crate::ControlPlane;
use crate::testing::connection::Connection;

pub(super) struct Browser {
    connection: Connection,
    headers: HeaderMap,
}

impl Browser {
    /// Uses a client certificate to get a sign-in code, and exchanges the code for a session, as
    /// `kontiki console` and the web UI do.
    pub(super) async fn sign_in(server: &ControlPlane, user: &Caller) -> Self {
        let groups: Vec<_> = user.groups.iter().map(String::as_str).collect();
        let (ca, certificate) = (server.pki().ca(), server.pki().client(&user.user, &groups).unwrap());
        let mut api = Connection::open(server.address().port(), ca, Some(&certificate)).await.unwrap();
        let request = Request::post("/kontiki/v1/console").body(Bytes::new()).unwrap();
        let code = json(api.send(request).await.unwrap()).await;

        let port = u16::try_from(code["port"].as_u64().unwrap()).unwrap();
        let mut browser =
            Self { connection: Connection::open(port, ca, None).await.unwrap(), headers: HeaderMap::new() };
        browser.headers.insert("origin", browser.connection.origin.parse().unwrap());
        let response =
            browser.send(Request::post("/console/v1/session").body(code.to_string().into()).unwrap()).await;
        // Send the whole `Set-Cookie` value back. The console treats its attributes as unknown cookies and
        // ignores them.
        browser.headers.insert("cookie", response.headers()["set-cookie"].clone());
        let session = json(response).await;
        browser.headers.insert("x-kontiki-session", session["token"].as_str().unwrap().parse().unwrap());
        browser
    }

    pub(super) async fn send(&mut self, mut request: Request<Bytes>) -> Response<Incoming> {
        request.headers_mut().extend(self.headers.clone());
        let uri = request.uri().clone();
        let response = self.connection.send(request).await.unwrap();
        assert_ne!(response.status(), 401, "a request without a session proves nothing: {uri}");
        response
    }
}

async fn json(response: Response<Incoming>) -> Value {
    let status = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    assert!(status.is_success(), "{body:?}");
    serde_json::from_slice(&body).unwrap()
}
