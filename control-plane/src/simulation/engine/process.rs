//! A simulated process: a tokio runtime whose time advances only on request.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::Instant;

use super::ambient;

pub(crate) struct Process {
    runtime: Runtime,
    blocking: Arc<Blocking>,
    /// Start time on the runtime's clock and in simulation milliseconds.
    started: (Instant, u64),
    /// Simulation time at which the process last ran.
    pub(crate) ran_ms: u64,
}

impl Process {
    pub(crate) fn new(now_ms: u64, has_signals: bool) -> Self {
        let blocking = Arc::new(Blocking::default());
        let [named, started, stopped, idle] = std::array::from_fn(|_| blocking.clone());
        let mut builder = Builder::new_current_thread();
        if has_signals {
            builder.enable_io();
        }
        let runtime = builder
            .enable_time()
            .start_paused(true)
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::ZERO)
            .thread_name_fn(move || named.announce())
            .on_thread_start(move || started.wait_for_turn())
            .on_thread_stop(move || stopped.end_turn())
            .on_thread_park(move || idle.give_turn())
            .build()
            .expect("the process has file descriptors left");
        let started = (runtime.block_on(async { Instant::now() }), now_ms);
        Self { runtime, blocking, started, ran_ms: now_ms }
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    /// Fires due timers in order, calls `deliver` to supply input, and runs until all tasks are idle.
    pub(crate) fn run(&mut self, now_ms: u64, deliver: impl FnOnce()) {
        let now = self.instant(now_ms);
        self.ran_ms = now_ms;
        self.runtime.block_on(async {
            if Instant::now() < now {
                tokio::time::sleep_until(now).await;
            }
            deliver();
            // Paused time auto-advances only when all tasks are idle.
            tokio::time::sleep_until(now + Duration::from_millis(1)).await;
        });
    }

    /// Advances the process's clock to `now_ms` before any task runs, as happens after SIGCONT.
    pub(crate) fn skip_to(&mut self, now_ms: u64) {
        let now = self.instant(now_ms);
        self.runtime
            .block_on(async { tokio::time::advance(now.saturating_duration_since(Instant::now())).await });
    }

    /// Drops all tasks.
    pub(crate) fn kill(self) {
        self.blocking.give_turn();
        self.runtime.shutdown_background();
    }

    pub(crate) fn has_used_threads(&self) -> bool {
        !matches!(*self.blocking.turn.lock(), Turn::Never)
    }

    fn instant(&self, now_ms: u64) -> Instant {
        self.started.0 + Duration::from_millis(now_ms - self.started.1)
    }
}

/// Makes `spawn_blocking` deterministic. The single blocking thread runs only while the runtime is idle, and
/// the runtime waits for that thread to exit.
#[derive(Default)]
struct Blocking {
    turn: Mutex<Turn>,
    changed: Condvar,
}

#[derive(Clone, Copy, Default)]
enum Turn {
    #[default]
    Never,
    Wanted,
    Given {
        wall: Option<Duration>,
    },
    Ended {
        allocated: i64,
    },
}

impl Blocking {
    /// Registers a new blocking thread and returns its name. Tokio calls this on the spawning thread, before
    /// the new one starts.
    fn announce(&self) -> String {
        *self.turn.lock() = Turn::Wanted;
        "blocking".to_owned()
    }

    fn wait_for_turn(&self) {
        let mut turn = self.turn.lock();
        loop {
            match *turn {
                Turn::Given { wall } => return ambient::set_wall(wall),
                Turn::Never | Turn::Wanted | Turn::Ended { .. } => self.changed.wait(&mut turn),
            }
        }
    }

    fn end_turn(&self) {
        *self.turn.lock() = Turn::Ended { allocated: ambient::take_allocated() };
        self.changed.notify_all();
    }

    fn give_turn(&self) {
        let mut turn = self.turn.lock();
        if !matches!(*turn, Turn::Wanted) {
            return;
        }
        *turn = Turn::Given { wall: ambient::wall() };
        self.changed.notify_all();
        loop {
            match *turn {
                Turn::Ended { allocated } => return ambient::allocated(allocated),
                Turn::Never | Turn::Wanted | Turn::Given { .. } => self.changed.wait(&mut turn),
            }
        }
    }
}
