//! Finds the Service whose rules nft rejects, so that it does not affect other Services.
//!
//! Rules are tested in a table that the same transaction deletes, so they never affect traffic.

use client::ObjectKey;
use tracing::warn;

use super::{Options, Proxy, nft, plan::Planner};
use crate::limits;

impl Proxy {
    /// After a failed transaction, excludes the oldest Service that causes the rejection. Returns `false` if
    /// no Service is responsible, as when nft rejects everything.
    pub(super) async fn leave_out_refused(&self, planner: &mut Planner) -> bool {
        let all = planner.included();
        let Some(mut rejection) = self.rejection(planner, &all).await else { return false };
        if all.is_empty() || self.rejection(planner, &[]).await.is_some() {
            return false;
        }
        let (mut taken, mut refused) = (0, all.len());
        while refused - taken > 1 {
            let middle = (taken + refused) / 2;
            match self.rejection(planner, &all[..middle]).await {
                Some(why) => (refused, rejection) = (middle, why),
                None => taken = middle,
            }
        }
        warn!(service = %all[taken], error = rejection, "skipping a Service because nft rejects its rules");
        planner.refuse(&all[taken], Some(rejection));
        true
    }

    /// Retries the excluded Services that have changed. Returns whether any is included again.
    pub(super) async fn retry_refused(&self, planner: &mut Planner) -> bool {
        let mut has_changed = false;
        for key in planner.take_retries(limits::RECHECKED_SERVICES_MAX) {
            if self.rejection(planner, std::slice::from_ref(&key)).await.is_none() {
                planner.refuse(&key, None);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Tests the rules of these Services and returns nft's error message if it rejects them.
    async fn rejection(&self, planner: &Planner, services: &[ObjectKey]) -> Option<String> {
        let options = Options { table: format!("{}-check", self.options.table), ..self.options.clone() };
        let transaction = nft::whole(&options, &planner.desired_of(services)) + &nft::removal(&options);
        match self.loader.load(transaction).await {
            Err(nft::Error::Refused(why)) => Some(why),
            Ok(()) | Err(nft::Error::Run(_) | nft::Error::Crashed | nft::Error::Hung(_)) => None,
        }
    }
}
