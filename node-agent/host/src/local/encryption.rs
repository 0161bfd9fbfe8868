//! Keys for what is encrypted in the store: looked at and applied to stored objects through a server of this machine.

use std::path::Path;

use async_recursion::async_recursion as boxed;
use operations::join::Admin;
pub use registry::encryption::Overview;
use registry::encryption::Rewritten;
use serde::de::DeserializeOwned;

use super::Error;

/// Where a server answers, below its address.
const PATH: &str = "/kontiki/encryption";
/// The user for those requests.
const USER: &str = "kontiki-encryption";

/// Says what is encrypted with which key.
#[boxed]
pub async fn overview(data_dir: &Path, port: Option<u16>) -> Result<Overview, Error> {
    ask(&admin(data_dir, port)?, http::Method::GET, PATH).await
}

/// Encrypts everything anew that is not as the configuration says. Returns how many objects were written.
#[boxed]
pub async fn encrypt_anew(data_dir: &Path, port: Option<u16>) -> Result<u64, Error> {
    let admin = admin(data_dir, port)?;
    let (mut sum, mut path) = (0, PATH.to_owned());
    loop {
        let Rewritten { rewritten, next } = ask(&admin, http::Method::POST, &path).await?;
        sum += rewritten;
        if next.is_empty() {
            return Ok(sum);
        }
        path = format!("{PATH}?from={next}");
    }
}

fn admin(data_dir: &Path, port: Option<u16>) -> Result<Admin, Error> {
    Ok(Admin::of(data_dir, super::api_port(data_dir, port)?, USER)?)
}

async fn ask<T: DeserializeOwned>(admin: &Admin, method: http::Method, path: &str) -> Result<T, Error> {
    Ok(admin.ask(method, path).await?)
}
