//! A client process on its own host.

use std::net::{IpAddr, Ipv4Addr};

use futures::future::BoxFuture;

use super::{HostId, World};

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 3, 1);

/// A process on its own host, which faults can kill and restart.
pub struct Program {
    /// The program's host in the [`World`].
    pub host: HostId,
    main: Box<dyn Fn() -> BoxFuture<'static, ()>>,
    is_up: bool,
}

impl Program {
    /// Adds a host and starts `main` on it. Each program needs a different index.
    pub fn spawn(
        world: &mut World,
        index: usize,
        main: impl Fn() -> BoxFuture<'static, ()> + 'static,
    ) -> Self {
        let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + index as u32);
        let mut program = Self { host: world.add(address.into()), main: Box::new(main), is_up: false };
        world.enable_signals(program.host);
        program.start(world);
        program
    }

    /// Whether an address belongs to a program. All other hosts have lower ones.
    pub(super) fn has_address(address: IpAddr) -> bool {
        address >= FIRST_ADDRESS
    }

    pub(super) fn start(&mut self, world: &mut World) {
        self.is_up = true;
        world.spawn(self.host, &self.main);
    }

    /// Kills the process and returns whether it was running.
    pub(super) fn kill(&mut self, world: &mut World) -> bool {
        world.kill(self.host);
        std::mem::take(&mut self.is_up)
    }
}
