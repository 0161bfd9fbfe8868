//! A range read returns the state at its revision. A linearizable one also includes every change acknowledged
//! before it was sent.

use harness::check::kv::{Call, Cell, Reply};
use harness::check::linear::Timed;
use harness::check::log::ChangeLog;

/// The result of reading all keys.
#[derive(Clone, Debug)]
pub struct Read {
    /// When the request was sent, in nanoseconds.
    pub invoked: u64,
    /// Whether the read was linearizable.
    pub agreed: bool,
    /// The revision in the response.
    pub revision: i64,
    /// The value of each key.
    pub cells: Vec<Option<Cell>>,
}

/// Checks all reads of a run.
pub fn check(reads: &[Read], history: &[Timed<Call>], log: &ChangeLog) -> Result<(), String> {
    let mut acknowledged: Vec<(u64, i64)> = history
        .iter()
        .filter_map(|timed| match timed.call.reply {
            Some(Reply::Changed { revision }) => Some((timed.returned?, revision)),
            Some(Reply::Unchanged { .. }) | None => None,
        })
        .collect();
    acknowledged.sort_unstable();
    for read in reads {
        for (key, cell) in read.cells.iter().enumerate() {
            log.is_past(key, read.revision, *cell).map_err(|fault| fault.to_string())?;
        }
        let before = acknowledged.iter().take_while(|(returned, _)| *returned < read.invoked);
        let newest = before.map(|(_, revision)| *revision).max().unwrap_or(0);
        if read.agreed && read.revision < newest {
            return Err(format!(
                "S4: a read at revision {} began after {newest} was acknowledged",
                read.revision
            ));
        }
    }
    Ok(())
}
