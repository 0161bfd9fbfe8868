//! Renews this machine's kubeconfig and local node certificates during `kontiki rotate`.

use std::path::{Path, PathBuf};

use async_recursion::async_recursion as boxed;
use operations::{
    join::LocalServer,
    pki::Pki,
    rotation::{Key, Request, administrator},
};

use crate::{
    config::{Config, KUBECONFIG, Role},
    install,
    local::{self, state::Layout},
};

/// Why a rotation failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Rotation(#[from] administrator::Error),
    #[error(transparent)]
    Pki(#[from] operations::pki::Error),
    #[error(transparent)]
    Local(#[from] local::Error),
    #[error(transparent)]
    Install(#[from] install::Error),
}

/// Runs a rotation to completion. Returns the kubeconfigs that were rewritten.
#[boxed]
pub async fn run(
    data_dir: &Path,
    port: Option<u16>,
    request: Request,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Vec<PathBuf>, Error> {
    let (is_ca, mut credentials) = (request.key == Key::Ca, Credentials::default());
    let renew = || if is_ca { credentials.renew(data_dir) } else { Ok(()) };
    administrator::run(data_dir, port, request, progress, renew).await?;
    Ok(credentials.kubeconfigs)
}

/// Credentials on this machine that are not renewed automatically.
#[derive(Default)]
struct Credentials {
    /// The trusted CA bundle and the signing CA at the last renewal.
    renewed_for: (String, String),
    kubeconfigs: Vec<PathBuf>,
}

impl Credentials {
    fn renew(&mut self, data_dir: &Path) -> Result<(), Error> {
        let layout = Layout::new(data_dir);
        let pki = Pki::load(&LocalServer::pki_dir(data_dir))?;
        let current = (pki.ca().to_owned(), pki.signer().to_owned());
        if current == self.renewed_for {
            return Ok(());
        }
        self.kubeconfigs.clear();
        if layout.exists() {
            local::renew_credentials(&layout, &pki)?;
            self.kubeconfigs.push(layout.kubeconfig());
        } else if let Ok(Some(config)) = Config::installed()
            && Layout::new(&config.data_dir(Role::Server)).root() == layout.root()
        {
            install::issue_kubeconfig(&config)?;
            self.kubeconfigs.push(KUBECONFIG.into());
        }
        self.renewed_for = current;
        Ok(())
    }
}
