//! Keys for what is encrypted in the store: looked at and applied to stored objects through a server of this machine.

use std::path::Path;

use async_recursion::async_recursion as boxed;
pub use registry::encryption::Overview;
use registry::encryption::Rewritten;

use crate::join::{Admin, Error};

/// Where a server answers, below its address.
const PATH: &str = "/kontiki/encryption";
/// The user for those requests.
const USER: &str = "kontiki-encryption";

/// Says what is encrypted with which key.
#[boxed]
pub async fn overview(data_dir: &Path, port: Option<u16>) -> Result<Overview, Error> {
    Ok(Admin::of(data_dir, port, USER)?.ask(http::Method::GET, PATH).await?)
}

/// Encrypts everything anew that is not as the configuration says. Returns how many objects were written.
#[boxed]
pub async fn encrypt_anew(data_dir: &Path, port: Option<u16>) -> Result<u64, Error> {
    let admin = Admin::of(data_dir, port, USER)?;
    let (mut sum, mut path) = (0, PATH.to_owned());
    loop {
        let Rewritten { rewritten, next } = admin.ask(http::Method::POST, &path).await?;
        sum += rewritten;
        if next.is_empty() {
            return Ok(sum);
        }
        path = format!("{PATH}?from={next}");
    }
}
