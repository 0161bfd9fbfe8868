//! The steps from a backup source that an operator names to a restored data directory. All functions block.

use std::path::Path;

use tracing::{info, warn};

use super::{
    Error, Key, Location, Options, Verified, choose,
    restore::{self, Archive, Member},
};

/// Restores the store and the keys from `source`, as [`open_source`] selects it. Configuration files in the archive are ignored.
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
    restore::block_on(archive.check_old_servers(force))??;
    archive.restore(data_dir, member)?.finish()?;
    warn!(join_tokens = ?verified.join_tokens, "{}", restore::CREDENTIALS_WARNING);
    Ok(())
}

/// Verifies and opens `source`, which is an archive or a location whose newest archive is used. `force` accepts a named archive with
/// objects that cannot be decrypted.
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
