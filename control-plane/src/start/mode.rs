//! Where a server keeps its state, and who provides its sockets and threads.

use operations::presence::Connect;

use crate::{Error, Host};

/// How a server runs. The builder decides it once, and each optional part of the server checks it.
pub(crate) enum Mode {
    /// With a data directory, as in production.
    Persistent,
    /// Without a data directory.
    InMemory,
    /// In memory, under the test fixture, which supplies the store's memory and dialer, and runs the whole
    /// server on one runtime.
    Fixture(store::Dependencies),
    /// With a data directory, on the network, disk and runtime of a simulation.
    Hosted(Host),
}

impl Mode {
    /// Selects the mode from the builder's settings.
    pub(crate) fn select(
        in_memory: bool,
        host: Option<Host>,
        fixture: Option<store::Dependencies>,
    ) -> Result<Self, Error> {
        match (in_memory, host) {
            (false, None) => Ok(Self::Persistent),
            (false, Some(host)) => Ok(Self::Hosted(host)),
            (true, None) => Ok(fixture.map_or(Self::InMemory, Self::Fixture)),
            (true, Some(_)) => Err(Error::options("a simulated server has a disk; do not call `in_memory`")),
        }
    }

    /// Whether the server has no data directory.
    pub(crate) fn is_in_memory(&self) -> bool {
        matches!(self, Self::InMemory | Self::Fixture(_))
    }

    /// Whether the server has a data directory on a real machine, where other processes can find it.
    pub(crate) fn is_persistent(&self) -> bool {
        matches!(self, Self::Persistent)
    }

    /// Whether the embedder supplies the connections. Such a server opens no sockets.
    pub(crate) fn is_hosted(&self) -> bool {
        matches!(self, Self::Hosted(_))
    }

    /// Whether the plugins, and a store member that can have peers, run on separate threads.
    pub(crate) fn has_own_threads(&self) -> bool {
        matches!(self, Self::Persistent | Self::InMemory)
    }

    /// How the server connects to other API servers.
    pub(crate) fn connect(&self) -> Connect {
        if let Self::Hosted(host) = self { host.connect } else { crate::host::connect }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_follows_from_the_builder() {
        let host = Host { store: store::Dependencies::default(), connect: crate::host::connect };
        let select = |in_memory, is_hosted: bool, is_fixture: bool| {
            let fixture = is_fixture.then(store::Dependencies::default);
            Mode::select(in_memory, is_hosted.then(|| host.clone()), fixture)
        };
        assert!(matches!(select(false, false, false), Ok(Mode::Persistent)));
        assert!(matches!(select(true, false, false), Ok(Mode::InMemory)));
        assert!(matches!(select(true, false, true), Ok(Mode::Fixture(_))));
        assert!(matches!(select(false, true, false), Ok(Mode::Hosted(_))));
        assert!(matches!(select(true, true, false), Err(Error::Options(_))));
    }
}
