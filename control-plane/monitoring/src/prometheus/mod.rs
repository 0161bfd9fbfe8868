//! Client for the cluster's Prometheus: either the configured instance or the one installed by
//! `kontiki addon enable prometheus`.
//!
//! Prometheus has no per-user authorization, so user-supplied PromQL is never forwarded. Code that calls
//! [`Prometheus::query_range`] must authorize the user and build the query. [`Alerts`] filters its results
//! for each user.

mod alerts;
mod limits;

use std::{
    collections::BTreeMap,
    str::FromStr,
    sync::{Arc, OnceLock},
};

use api::{GroupVersionResource, Invalid, Status};
use apiserver::endpoint::{Access, encode};
use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt as _;
use http_client::{BoxError, Client, tls::Trust};
use registry::Caller;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::sync::Semaphore;

pub use alerts::Alerts;

/// Namespace and name of the add-on's Service. Only administrators can write to that namespace.
const ADDON: (&str, &str) = ("kube-system", "kontiki-prometheus");

/// The address of a Prometheus server: `https://host/prefix`, or `NAMESPACE/SERVICE:PORT/prefix` inside the
/// cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location(Route);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Route {
    Url(String),
    /// The API server's proxy path for a Service.
    Proxy(String),
}

impl FromStr for Location {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let wrong = || {
            Invalid::from(
                "prometheus must be an http or https URL without user and query, or NAMESPACE/SERVICE:PORT",
            )
        };
        let text = text.trim_end_matches('/');
        let route = if text.starts_with("http://") || text.starts_with("https://") {
            Route::Url(text.to_owned())
        } else {
            let (namespace, rest) = text.split_once('/').ok_or_else(wrong)?;
            let (service, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            if namespace.contains(':') || !service.contains(':') {
                return Err(wrong());
            }
            Route::Proxy(format!("/api/v1/namespaces/{namespace}/services/{service}/proxy{prefix}"))
        };
        let (Route::Url(uri) | Route::Proxy(uri)) = &route;
        if uri.parse::<http::Uri>().is_err() || uri.contains(['?', '#', '@']) {
            return Err(wrong());
        }
        Ok(Self(route))
    }
}

/// One series of a query result.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The labels of the series.
    pub labels: BTreeMap<String, String>,
    /// Pairs of Unix seconds and value, oldest first. Non-finite values are omitted.
    pub points: Vec<(i64, f64)>,
}

/// A Prometheus client. Cheap to clone, and initialized on first use.
#[derive(Clone)]
pub struct Prometheus(Arc<Shared>);

struct Shared {
    access: Access,
    configured: Option<Location>,
    client: OnceLock<Client>,
    permits: Semaphore,
}

#[derive(Deserialize)]
struct Envelope<T> {
    data: T,
}

#[derive(Deserialize)]
struct Matrix {
    result: Vec<Row>,
}

#[derive(Deserialize)]
struct Row {
    metric: BTreeMap<String, String>,
    #[serde(default)]
    values: Vec<(f64, String)>,
}

impl Prometheus {
    /// Creates a client. Without a configured location, it uses the add-on if that is enabled.
    pub fn new(access: Access, configured: Option<Location>) -> Self {
        let permits = Semaphore::new(limits::QUERIES_MAX);
        Self(Arc::new(Shared { access, configured, client: OnceLock::new(), permits }))
    }

    /// Whether Prometheus is configured or installed. Does not check that it is reachable.
    pub fn is_present(&self) -> bool {
        self.route().is_some()
    }

    /// Runs a range query, with times in Unix seconds. Returns `None` if there is no Prometheus. Performs no
    /// authorization.
    pub async fn query_range(
        &self,
        promql: &str,
        start_s: i64,
        end_s: i64,
        step_s: i64,
    ) -> Option<Result<Vec<Series>, Status>> {
        let path =
            format!("/api/v1/query_range?query={}&start={start_s}&end={end_s}&step={step_s}", encode(promql));
        let matrix = self.get::<Matrix>(&path).await?;
        Some(matrix.map(|matrix| matrix.result.into_iter().map(Row::into_series).collect()))
    }

    fn route(&self) -> Option<Route> {
        if let Some(Location(route)) = &self.0.configured {
            return Some(route.clone());
        }
        let (namespace, name) = ADDON;
        let services = self.0.access.registry().cached(&GroupVersionResource::new("", "v1", "services"))?;
        services.get(namespace, name)?;
        Some(Route::Proxy(format!("/api/v1/namespaces/{namespace}/services/{name}:http/proxy")))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Option<Result<T, Status>> {
        let body = tokio::time::timeout(limits::TIMEOUT, Box::pin(self.fetch(self.route()?, path))).await;
        let read = match body {
            Ok(Ok(body)) => api::json::from_slice::<Envelope<T>>(&body)
                .map_err(|_| "not a valid Prometheus response".to_owned()),
            Ok(Err(why)) => Err(why.to_string()),
            Err(_) => Err("the request timed out".to_owned()),
        };
        Some(
            read.map(|read| read.data)
                .map_err(|why| Status::unavailable(format!("Prometheus is unavailable: {why}"))),
        )
    }

    async fn fetch(&self, route: Route, path: &str) -> Result<Bytes, BoxError> {
        let _permit = self.0.permits.acquire().await?;
        let (code, body) = match route {
            Route::Url(base) => {
                let client = self
                    .0
                    .client
                    .get_or_init(|| Client::builder(Arc::new(Trust::system().anonymous())).build());
                let request = Request::get(format!("{base}{path}")).body(http_client::full(Bytes::new()))?;
                let response = client.request(request).await?;
                (response.status(), response.into_body().map_err(BoxError::from).boxed_unsync())
            }
            Route::Proxy(base) => {
                let groups = vec!["system:masters".to_owned()];
                let caller =
                    Caller { user: "system:kontiki:monitoring".to_owned(), groups, ..Caller::default() };
                let request = Request::get(format!("{base}{path}")).body(Bytes::new())?;
                let response =
                    self.0.access.request(&caller, request).await.map_err(|status| status.message)?;
                (response.status(), response.into_body())
            }
        };
        if !code.is_success() {
            return Err(format!("status {code}").into());
        }
        http_client::read(body, limits::RESPONSE_BYTES_MAX).await
    }
}

impl Row {
    fn into_series(self) -> Series {
        let point = |(time, value): (f64, String)| {
            Some((time as i64, value.parse::<f64>().ok().filter(|value| value.is_finite())?))
        };
        Series { labels: self.metric, points: self.values.into_iter().filter_map(point).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_a_url_or_a_service() {
        let route = |text: &str| text.parse::<Location>().ok().map(|location| location.0);
        assert_eq!(route("https://p.example/x/"), Some(Route::Url("https://p.example/x".into())));
        assert_eq!(
            route("m/p:9090/x"),
            Some(Route::Proxy("/api/v1/namespaces/m/services/p:9090/proxy/x".into()))
        );
        for wrong in ["", "p:9090", "m/p", "ftp://p:21", "http://u:secret@p", "http://p?a", "m/p q:1"] {
            assert_eq!(route(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn non_finite_values_are_omitted() {
        let row: Row = serde_json::from_str(r#"{"metric":{},"values":[[60,"1.5"],[120,"NaN"]]}"#).unwrap();
        assert_eq!(row.into_series().points, [(60, 1.5)]);
    }
}
