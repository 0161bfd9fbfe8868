//! Fuzzes the store's database contents, to model corruption that checksums missed. Opening and reading the
//! database may return errors, but must not panic.
//!
//! An input is a sequence of records. Each record is a key and a value, both prefixed with a one-byte length.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use raft::StateMachine;
use store::auth::Caller;
use store::engine::{Batch, Blocking, Engine, memory::MemoryEngine};
use store::machine::Machine;
use store::mvcc::response_memory::Reservation;
use store_client::{KeyRange, Range, Revision};

use crate::machine;

fn split<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first()?;
    let (piece, rest) = rest.split_at_checked(usize::from(*length))?;
    *bytes = rest;
    Some(piece)
}

/// Opens a state machine on the records and reads all its data.
pub fn run(mut bytes: &[u8]) {
    let mut batch = Batch::default();
    while let Some((key, value)) = split(&mut bytes).zip(split(&mut bytes)) {
        batch.put(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
    }
    let engine = MemoryEngine::new();
    engine.write(&batch).expect("memory takes every record");
    let Ok(machine) = Machine::open(Arc::new(engine)) else { return };
    let all = Range::new(KeyRange::From(Bytes::from_static(b"\0")));
    let taken = Reservation::unlimited();
    for revision in [0, 1, machine.revisions().current] {
        let range = all.clone().configure(|it| it.revision = Revision(revision));
        let _kvs = machine.range(&Caller::Trusted, &range, Blocking::Allowed, &taken);
        let _hash = machine.hash(Revision(revision));
    }
    let _leases = machine.leases(&Caller::Trusted);
    let _position = machine.position();
    let _more = machine.gc().step(i64::MAX);
    for (command, index) in crate::records::commands().into_iter().zip(1..) {
        let command = command.encode().expect("seeds are small");
        let Ok(_answers) = machine::apply(&machine, &[command], index) else {
            return;
        };
    }
}

/// Returns dumps of a state machine after valid commands.
pub fn seeds() -> Vec<Vec<u8>> {
    let engine = Arc::new(MemoryEngine::new());
    let machine = Machine::open(engine.clone()).expect("an empty engine opens");
    let mut seeds = Vec::new();
    for (at, command) in crate::records::commands().into_iter().enumerate() {
        let command = command.encode().expect("seeds are small");
        machine::apply(&machine, &[command], at as u64 + 1).expect("memory takes every record");
        seeds.push(dump(engine.as_ref()));
    }
    seeds
}

fn dump(engine: &MemoryEngine) -> Vec<u8> {
    let reader = engine.reader();
    let mut cursor = reader.cursor(&[], &[0xff]);
    let mut out = BytesMut::new();
    cursor.seek(&[]).expect("memory can be read");
    while let Some((key, _)) = cursor.entry() {
        let value = cursor.value().expect("memory can be read");
        for piece in [key, &value] {
            out.extend([u8::try_from(piece.len()).expect("seeds are small")]);
            out.extend(piece);
        }
        cursor.next().expect("memory can be read");
    }
    out.to_vec()
}
