//! Inspects encryption at rest and re-encrypts stored objects through a local server.

use std::path::Path;

use async_recursion::async_recursion as boxed;
pub use registry::encryption::Overview;
use registry::encryption::Rewritten;

use crate::join::{Admin, Error};

/// Path of the encryption endpoint.
const PATH: &str = "/kontiki/encryption";
/// User name for requests to the encryption endpoint.
const USER: &str = "kontiki-encryption";

/// Reports which resources are encrypted with which key.
#[boxed]
pub async fn overview(data_dir: &Path, port: Option<u16>) -> Result<Overview, Error> {
    Ok(Admin::of(data_dir, port, USER)?.request_json(http::Method::GET, PATH).await?)
}

/// Re-encrypts all objects that do not match the encryption configuration. Returns the number of objects
/// written.
#[boxed]
pub async fn reencrypt(data_dir: &Path, port: Option<u16>) -> Result<u64, Error> {
    let admin = Admin::of(data_dir, port, USER)?;
    let (mut sum, mut path) = (0, PATH.to_owned());
    loop {
        let Rewritten { rewritten, next } = admin.request_json(http::Method::POST, &path).await?;
        sum += rewritten;
        if next.is_empty() {
            return Ok(sum);
        }
        path = format!("{PATH}?from={next}");
    }
}
