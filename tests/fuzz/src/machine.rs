//! Arbitrary command logs. Applying them must not panic, and two state machines must agree regardless of
//! batching (invariant S5).
//!
//! The input is a list of commands, each with a two-byte length prefix.

use std::sync::Arc;

use bytes::Bytes;
use raft::{Batch, Committed, LogIndex, StateMachine, StateMachineError, Term};
use store::engine::memory::MemoryEngine;
use store::level::Level;
use store::machine::{Machine, command::Command};
use store_client::Revision;

/// Applies commands as one batch, starting at log index `first`.
pub fn apply(machine: &Machine, commands: &[Bytes], first: u64) -> Result<Vec<Bytes>, StateMachineError> {
    let committed = commands.iter().zip(first..).map(|(command, index)| Committed {
        index: LogIndex(index),
        term: Term(1),
        command: command.clone().into(),
    });
    let position = Bytes::copy_from_slice(&(first + commands.len() as u64).to_le_bytes());
    machine.apply(&Batch { commands: committed.collect(), position })
}

/// Undecodable commands and unknown feature levels stop a member by design. Another target covers decoding.
fn is_applicable(command: &Bytes) -> bool {
    match Command::decode(command) {
        Ok(Command::RaiseLevel(level)) => level <= Level::KNOWN,
        decoded => decoded.is_ok(),
    }
}

/// Applies the commands both individually and as a single batch.
pub fn run(bytes: &[u8]) {
    let commands: Vec<_> = crate::frames(bytes).map(Bytes::copy_from_slice).filter(is_applicable).collect();
    let machine = || Machine::open(Arc::new(MemoryEngine::new())).expect("an empty engine opens");
    let (single, whole) = (machine(), machine());
    let mut responses = Vec::new();
    for (command, index) in commands.iter().zip(1..) {
        let before = single.revisions();
        responses.extend(
            apply(&single, std::slice::from_ref(command), index).expect("every command has a response"),
        );
        let after = single.revisions();
        assert!(after.current >= before.current && after.current <= before.current + 1, "S1");
    }
    let together = apply(&whole, &commands, 1).expect("every command has a response");
    assert_eq!(responses, together, "S5: the same responses");
    assert_eq!(single.revisions(), whole.revisions(), "S5: the same revision");
    let hash = |machine: &Machine| machine.hash(Revision(0)).ok().map(|(hash, _)| hash);
    assert_eq!(hash(&single), hash(&whole), "S5: the same content");
}

/// Returns valid command logs.
pub fn seeds() -> Vec<Vec<u8>> {
    let commands: Vec<Vec<u8>> = crate::records::commands()
        .into_iter()
        .map(|command| crate::frame(&command.encode().expect("seeds are small")))
        .collect();
    vec![commands.concat(), commands[..3].concat(), commands[3..].concat()]
}
