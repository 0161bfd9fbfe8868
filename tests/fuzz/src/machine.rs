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

fn commands(mut bytes: &[u8]) -> Vec<Bytes> {
    let mut commands = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<2>() {
        let Some((command, rest)) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length))) else {
            break;
        };
        bytes = rest;
        let command = Bytes::copy_from_slice(command);
        // Skip undecodable commands, which stop a member by design. Another target covers decoding.
        match Command::decode(&command) {
            // Skip commands that raise the cluster to an unknown feature level, because they stop a member by
            // design.
            Ok(Command::RaiseLevel(level)) if level > Level::KNOWN => {}
            Ok(_) => commands.push(command),
            Err(_) => {}
        }
    }
    commands
}

/// Applies the commands both individually and as a single batch.
pub fn run(bytes: &[u8]) {
    let commands = commands(bytes);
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
        .map(|command| {
            let command = command.encode().expect("seeds are small");
            let length = u16::try_from(command.len()).expect("seeds are small");
            [&length.to_le_bytes()[..], &command].concat()
        })
        .collect();
    vec![commands.concat(), commands[..3].concat(), commands[3..].concat()]
}
