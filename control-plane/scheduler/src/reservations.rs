//! Plugin reservations held between node selection and binding.

use std::panic::AssertUnwindSafe;

use client::{Client, error::chain, isolation::isolated};
use futures::FutureExt as _;

use crate::{framework::Reserved, limits::PRE_BIND_TIMEOUT};

/// One pod's reservations, each with its plugin's name. Dropping them runs Unreserve, which covers every
/// failure path.
#[derive(Default)]
pub(crate) struct Reservations(Vec<(String, Box<dyn Reserved>)>);

impl Reservations {
    pub(crate) fn push(&mut self, plugin: &str, reserved: Box<dyn Reserved>) {
        self.0.push((plugin.to_owned(), reserved));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Runs each plugin's PreBind in order, stopping at the first failure.
    pub(crate) async fn pre_bind(&mut self, client: &Client) -> Result<(), String> {
        for (plugin, reserved) in &mut self.0 {
            // Call PreBind inside the future, so that a panic before the plugin's first await is caught too.
            let call = AssertUnwindSafe(async { reserved.pre_bind(client).await }).catch_unwind();
            let why = match tokio::time::timeout(PRE_BIND_TIMEOUT, call).await {
                Ok(Ok(Ok(()))) => continue,
                Ok(Ok(Err(error))) => chain(&*error),
                Ok(Err(_)) => "it panicked".to_owned(),
                Err(_) => "it timed out".to_owned(),
            };
            return Err(format!("running PreBind plugin {plugin:?}: {why}"));
        }
        Ok(())
    }

    /// Runs PostBind for each reservation.
    pub(crate) fn post_bind(mut self) {
        for (_, reserved) in self.0.drain(..) {
            isolated("running a PostBind plugin", || reserved.post_bind());
        }
    }
}

impl Drop for Reservations {
    fn drop(&mut self) {
        for (_, reserved) in self.0.drain(..).rev() {
            isolated("running an Unreserve plugin", || reserved.unreserve());
        }
    }
}
