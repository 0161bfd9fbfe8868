//! Renews simple tokens that are in use, and expires idle ones.
//!
//! Tokens are part of the replicated state. Each member proposes renewals for the tokens that its clients
//! use, and the leader expires the rest.

use tokio::time::{Duration, Instant};

use super::super::Handle;
use crate::Error;
use crate::auth::Change;
use crate::limits::{TOKEN_TICK, TOKEN_TICKS_PER_TTL, TOKENS_PER_COMMAND_MAX};
use crate::machine::command::Command;

/// Renews and expires tokens until the member stops.
pub async fn run(member: Handle) -> Result<(), Error> {
    let ttl = Duration::from_secs(member.options().auth_token_ttl_s);
    let mut term = None;
    let mut ticks = super::ticks(TOKEN_TICK.min(ttl / TOKEN_TICKS_PER_TTL));
    loop {
        ticks.tick().await;
        let now = member.leadership_now();
        let tokens = member.machine().tokens();
        let used = tokens.due_for_renewal(ttl, Instant::now(), TOKENS_PER_COMMAND_MAX);
        propose(&member, used, Change::TokensRenew).await;
        if !now.is_self {
            term = None;
            continue;
        }
        if term.replace(now.term) != Some(now.term) {
            tokens.extend_all(Instant::now() + Duration::from_millis(member.options().request_timeout_ms()));
        }
        let due = tokens.due(ttl, Instant::now(), TOKENS_PER_COMMAND_MAX);
        propose(&member, due, |tokens| Change::TokensExpire { term: now.term.0, tokens }).await;
    }
}

async fn propose<T>(member: &Handle, tokens: Vec<T>, change: impl FnOnce(Vec<T>) -> Change) {
    if tokens.is_empty() {
        return;
    }
    let count = tokens.len();
    // The next tick retries the same tokens.
    if let Err(error) = member.propose(&Command::Auth(change(tokens))).await {
        tracing::debug!(count, %error, "failed to renew or expire tokens; will retry");
    }
}
