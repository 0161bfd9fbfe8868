//! etcd-style alarms: replicated flags that a member is out of space or has corrupt data.
//!
//! The same table stores learner promotion requests ([`PROMOTION_REQUEST`]).
//!
//! | entry | |
//! |---|---|
//! | tag | `w` |
//! | member u64 BE | the affected member |
//! | kind u8 | etcd's alarm type, or [`PROMOTION_REQUEST`] |
//! | by u8 | 0 the member itself, 1 a client |

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Error, layout};
use crate::engine::Reader;

/// A pseudo-alarm that requests the promotion of a learner once it has caught up. Hidden from clients.
pub const PROMOTION_REQUEST: u8 = u8::MAX;

/// An alarm raised for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// The ID of the affected member.
    pub member: u64,
    /// The alarm type, using etcd's numbering.
    pub kind: u8,
    /// Whether a client raised the alarm, in which case only a client can clear it.
    pub by_hand: bool,
}

impl Alarm {
    /// Returns the engine key that exists while the alarm is active.
    pub fn key(&self) -> Bytes {
        let mut key = BytesMut::with_capacity(11);
        key.put_u8(layout::ALARMS);
        key.put_u64(self.member);
        key.put_u8(self.kind);
        key.put_u8(u8::from(self.by_hand));
        key.freeze()
    }

    fn of(entry: &[u8]) -> Result<Self, Error> {
        let corrupt = || Error::corrupt("alarm", format!("{entry:?}"));
        let [member @ .., kind, by] = entry.get(1..).ok_or_else(corrupt)? else { return Err(corrupt()) };
        let member = u64::from_be_bytes(member.try_into().map_err(|_| corrupt())?);
        Ok(Self { member, kind: *kind, by_hand: *by != 0 })
    }
}

/// Reads all active alarms.
pub fn read_all(reader: &dyn Reader) -> Result<BTreeSet<Alarm>, Error> {
    let (lower, upper) = layout::table(layout::ALARMS);
    let mut cursor = reader.cursor(&lower, &upper);
    cursor.seek(&lower)?;
    let mut alarms = BTreeSet::new();
    while let Some((entry, _)) = cursor.entry() {
        alarms.insert(Alarm::of(entry)?);
        cursor.next()?;
    }
    Ok(alarms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_round_trips() {
        for raised in
            [Alarm { member: 0, kind: 1, by_hand: false }, Alarm { member: u64::MAX, kind: 2, by_hand: true }]
        {
            assert_eq!(Alarm::of(&raised.key()).unwrap(), raised);
        }
        for wrong in [&b""[..], b"w", b"w1234567", b"w123456789012"] {
            assert!(Alarm::of(wrong).is_err(), "{wrong:?}");
        }
    }
}
