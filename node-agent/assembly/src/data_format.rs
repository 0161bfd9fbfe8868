//! Refuses node data directories that an incompatible version has written.

use std::path::Path;

use store::UnsupportedFormat;

use crate::Error;

/// The format version of a node's state. It covers the agent's and runtime's records and the protocol of
/// running shims.
const FORMAT: u8 = 1;
/// File that contains the node's format version in decimal.
const MARKER: &str = "agent/format";

/// Checks the data directory of a node without writing to it.
pub fn check_data_format(data_dir: &Path) -> Result<(), UnsupportedFormat> {
    let found = match std::fs::read_to_string(data_dir.join(MARKER)) {
        Ok(text) => text.trim().parse().unwrap_or(0),
        // An agent writes the format marker before it creates this directory. If only the directory exists,
        // it was written by a version that predates the marker.
        Err(error)
            if error.kind() == std::io::ErrorKind::NotFound && data_dir.join("agent/pods").exists() =>
        {
            0
        }
        Err(_) => return Ok(()),
    };
    match found {
        FORMAT => Ok(()),
        _ => Err(UnsupportedFormat::new(data_dir, found, FORMAT)),
    }
}

/// Checks a node's data directory, and writes the format marker if the directory is new. A restart writes
/// nothing, so it works on a full disk.
pub(crate) fn claim(data_dir: &Path) -> Result<(), Error> {
    check_data_format(data_dir)?;
    let path = data_dir.join(MARKER);
    let failed = |source| Error::File(operations::files::failed("use", &path)(source));
    match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            std::fs::create_dir_all(data_dir.join("agent")).map_err(failed)?;
            operations::files::write_private(&path, format!("{FORMAT}\n").as_bytes())
                .map_err(|error| failed(error.source))
        }
        read => read.map(drop).map_err(failed),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use test_support::directory_state;

    use super::*;
    use crate::{Agent, Options};

    #[tokio::test]
    async fn an_agent_refuses_an_older_directory_and_leaves_it_untouched() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        claim(path).unwrap();
        fs::create_dir(path.join("agent/pods")).unwrap();
        check_data_format(path).unwrap();

        fs::remove_file(path.join(MARKER)).unwrap();
        let before = directory_state(path);
        let (name, servers) = ("n".to_owned(), vec!["https://127.0.0.1:1".to_owned()]);
        let mut options = Options { name, servers, data_dir: path.to_owned(), ..Default::default() };
        options.use_pki_dir(&path.join("pki"));
        let refused = Agent::start(options).await.err();
        assert!(matches!(refused, Some(Error::Format(_))), "{refused:?}");
        assert_eq!(directory_state(path), before);
    }
}
