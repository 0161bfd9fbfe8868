//! Restores a data directory from an operator-specified backup source. All functions block.

use std::{net::SocketAddr, path::Path};

use tracing::{info, warn};

use super::{
    Error, Key, Location, Options, Source, Verified, choose,
    restore::{self, Archive, Member},
};

/// Restores the store and the keys from the archive that [`open_source`] selects for `source`. Ignores
/// configuration files in the archive.
pub fn restore_into(
    data_dir: &Path,
    member: Member,
    source: &str,
    options: &Options,
    key: &Key,
    force: bool,
) -> Result<(), Error> {
    restore::check_empty(data_dir)?;
    let (mut archive, verified) = open_source(source, options, key, force, &|step| info!("{step}"))?;
    archive.old_servers.extend(single_server_url(&archive.manifest.source));
    restore::block_on(archive.check_old_servers(force))??;
    archive.restore(data_dir, member)?.finish()?;
    warn!(join_tokens = ?verified.join_tokens, "{}", restore::CREDENTIALS_WARNING);
    Ok(())
}

/// Returns the API URL of a server that has no Raft port. A probe shows only that the port is in use, so
/// `force` overrides the result.
fn single_server_url(source: &Source) -> Option<String> {
    let listen: SocketAddr = source.options["listen"].as_str()?.parse().ok()?;
    let advertise = source.options["advertise"].as_str()?.parse().ok()?;
    (source.peer_url.is_none() && listen.port() != 0).then(|| crate::options::peer_url(advertise, listen))
}

/// Verifies and opens an archive. If `source` is a backup location, uses its newest archive. With `force`, an
/// explicitly named archive is accepted even if some objects cannot be decrypted.
pub fn open_source(
    source: &str,
    options: &Options,
    key: &Key,
    force: bool,
    progress: &dyn Fn(&str),
) -> Result<(Archive, Verified), Error> {
    let (location, name) = Location::of_archive(source, options)?;
    let (name, verified) = match name {
        None => choose(&location, key, progress)?,
        Some(name) => {
            let (verified, undecryptable) = location.inspect(&name, key)?;
            match undecryptable {
                Some(why) if !force => return Err(Error::Undecryptable(why)),
                Some(why) => progress(&format!("warning: {why}. Other objects may be unreadable too")),
                None => {}
            }
            (name, verified)
        }
    };
    let archive = Archive::open(&location, &name, key)?;
    progress(&format!("restoring {}", location.path_of(&name)));
    Ok((archive, verified))
}
