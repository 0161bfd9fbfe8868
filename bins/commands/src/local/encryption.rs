//! Keys for what is encrypted in the store: changed in their file, and looked at and renewed through a server of this machine.

use std::path::{Path, PathBuf};

use async_recursion::async_recursion as boxed;
use kontiki::{join::Admin, pki::Pki};
pub use registry::encryption::{KeyChange, Overview};
use registry::encryption::{Rewritten, new_configuration, with_keys_changed};
use serde::de::DeserializeOwned;

use super::{
    Error,
    state::{Layout, write_private},
};

/// Where a server answers, below its address.
const PATH: &str = "/kontiki/encryption";
/// The user for those requests.
const USER: &str = "kontiki-encryption";

/// Changes the keys in the file of a cluster, or makes the file if the cluster is from before encryption. Returns where it is. Servers that
/// share the file take it into use within seconds.
pub fn change_keys(data_dir: &Path, change: KeyChange) -> Result<PathBuf, Error> {
    let path = Pki::encryption_path(&Layout::new(data_dir).pki());
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => with_keys_changed(&text, change)
            .map_err(|why| Error::State { path: path.clone(), why: why.to_string() })?,
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => new_configuration(),
        Err(source) => return Err(Error::File { action: "read", path, source }),
    };
    write_private(&path, text.as_bytes())?;
    Ok(path)
}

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
    let admin = Admin::of(data_dir, super::api_port(data_dir, port)?, USER);
    admin.map_err(|why| Error::Refused(client::error::chain(&why)))
}

async fn ask<T: DeserializeOwned>(admin: &Admin, method: http::Method, path: &str) -> Result<T, Error> {
    admin.ask(method, path, None).await.map_err(|why| Error::Refused(why.to_string()))
}
