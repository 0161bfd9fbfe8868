//! Rejects members that rejoin after losing their data (invariant S7).
//!
//! A member that lost its disk has lost its votes and entries. Under its old ID, it could vote twice in a
//! term or elect a leader that lacks acknowledged entries. So each log gets a random incarnation number when
//! it is created. Requests and responses carry it, and a member whose incarnation has changed is rejected.
//!
//! The leader's heartbeats include the incarnations that it knows. Members thus learn about peers that they
//! never contact, and a wiped member learns of its own data loss. All incarnations are stored in a file next
//! to the log, including those of removed members, so that IDs are never reused.
//!
//! The file has one line per member, with its ID and incarnation in hexadecimal. Request metadata uses commas
//! instead of newlines.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::disk::Disk;
use crate::limits;
use crate::member::MemberId;

const NAME: &str = "incarnations";

/// The known incarnations of all members. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Incarnations {
    shared: Arc<Shared>,
}

struct Shared {
    own: MemberId,
    own_incarnation: OnceLock<u64>,
    known: Mutex<BTreeMap<MemberId, u64>>,
    /// Incremented whenever a member is added to `known`.
    version: watch::Sender<u64>,
}

/// A member's incarnation has changed, which means that it lost its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WrongIncarnation {
    /// A peer lost its data.
    Peer(MemberId),
    /// The local member lost its data.
    Ourselves(MemberId),
}

impl std::fmt::Display for WrongIncarnation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Peer(id) | Self::Ourselves(id)) = self;
        write!(
            f,
            "member {id} came back without the data it had and must not rejoin under its old ID: remove it from the \
             group and add it as a new member"
        )
    }
}

impl Incarnations {
    pub(crate) fn new(own: MemberId) -> Self {
        let (own_incarnation, known, version) = (OnceLock::new(), Mutex::default(), watch::Sender::new(0));
        Self { shared: Arc::new(Shared { own, own_incarnation, known, version }) }
    }

    /// Sets the local incarnation from the log, and adds the persisted incarnations of other members.
    pub(crate) fn load(&self, incarnation: u64, known: BTreeMap<MemberId, u64>) {
        self.shared.own_incarnation.get_or_init(|| incarnation);
        self.shared.known.lock().extend(known);
    }

    /// The incarnation of this member, once its log is open.
    pub(crate) fn own(&self) -> Option<u64> {
        self.shared.own_incarnation.get().copied()
    }

    /// Whether an incarnation has ever been recorded for this member ID.
    pub(crate) fn has_met(&self, id: MemberId) -> bool {
        self.shared.known.lock().contains_key(&id)
    }

    /// Checks a member's incarnation against the recorded one, or records it on first contact.
    pub(crate) fn check(&self, id: MemberId, incarnation: u64) -> Result<(), WrongIncarnation> {
        if id == self.shared.own {
            return match self.own().is_none_or(|own| own == incarnation) {
                true => Ok(()),
                false => Err(WrongIncarnation::Ourselves(id)),
            };
        }
        let mut known = self.shared.known.lock();
        match known.get(&id) {
            Some(former) if *former == incarnation => Ok(()),
            Some(_) => Err(WrongIncarnation::Peer(id)),
            None => {
                if known.len() < limits::INCARNATIONS_MAX {
                    known.insert(id, incarnation);
                    self.shared.version.send_modify(|version| *version += 1);
                }
                Ok(())
            }
        }
    }

    /// Checks the incarnation list reported by a peer. Only a mismatch for the local member is an error,
    /// because the peer's information about others may be stale.
    pub(crate) fn check_all(&self, known: &str) -> Result<(), WrongIncarnation> {
        for (id, incarnation) in parse(known, ',') {
            match self.check(id, incarnation) {
                Err(WrongIncarnation::Ourselves(id)) => return Err(WrongIncarnation::Ourselves(id)),
                Err(WrongIncarnation::Peer(_)) | Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Formats the incarnations of the members selected by `selector` for request metadata.
    pub(crate) fn as_text(&self, selector: impl Fn(MemberId) -> bool) -> String {
        let known = self.shared.known.lock();
        let lines: Vec<String> = known.iter().filter(|(id, _)| selector(**id)).map(line).collect();
        lines.join(",")
    }

    /// Rewrites the file whenever an incarnation is added. Runs until aborted.
    pub(crate) async fn persist(self, disk: Arc<dyn Disk>, directory: PathBuf) {
        let mut version = self.shared.version.subscribe();
        version.mark_changed();
        while version.changed().await.is_ok() {
            version.borrow_and_update();
            let known = self.shared.known.lock().clone();
            disk.ready().await;
            // A failure to save the file is not fatal, because later peer requests carry the same
            // incarnations again.
            if let Err(error) = write(&*disk, &directory, &known) {
                tracing::warn!(%error, "failed to persist member incarnations");
            }
        }
    }
}

fn line((id, incarnation): (&MemberId, &u64)) -> String {
    format!("{:x} {incarnation:x}", id.0)
}

fn parse(text: &str, separator: char) -> impl Iterator<Item = (MemberId, u64)> {
    text.split(separator).filter_map(|line| {
        let (id, incarnation) = line.trim().split_once(' ')?;
        Some((MemberId(u64::from_str_radix(id, 16).ok()?), u64::from_str_radix(incarnation, 16).ok()?))
    })
}

/// Reads the recorded incarnations. A missing file is treated as empty.
pub(crate) fn read(disk: &dyn Disk, directory: &std::path::Path) -> io::Result<BTreeMap<MemberId, u64>> {
    let file = match disk.open(&directory.join(NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        file => file?,
    };
    let mut bytes = vec![0; file.size()?.min(limits::INCARNATIONS_MAX as u64 * 64) as usize];
    let read = file.read_at(0, &mut bytes)?;
    Ok(parse(&String::from_utf8_lossy(&bytes[..read]), '\n').collect())
}

fn write(disk: &dyn Disk, directory: &std::path::Path, known: &BTreeMap<MemberId, u64>) -> io::Result<()> {
    let text: String = known.iter().map(|known| line(known) + "\n").collect();
    let fresh = directory.join("incarnations.new");
    let file = disk.create(&fresh)?;
    file.write_at(0, text.as_bytes())?;
    file.sync()?;
    disk.rename(&fresh, &directory.join(NAME))?;
    disk.sync_dir(directory)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::SimDisk;

    fn of(own: u64, incarnation: u64) -> Incarnations {
        let incarnations = Incarnations::new(MemberId(own));
        incarnations.load(incarnation, BTreeMap::new());
        incarnations
    }

    #[test]
    fn a_member_keeps_the_incarnation_with_which_it_was_first_seen() {
        let one = of(1, 11);
        assert_eq!(one.check(MemberId(2), 22), Ok(()));
        assert_eq!(one.check(MemberId(2), 22), Ok(()));
        assert_eq!(one.check(MemberId(2), 23), Err(WrongIncarnation::Peer(MemberId(2))));
        assert!(one.has_met(MemberId(2)) && !one.has_met(MemberId(3)));
    }

    #[test]
    fn incarnations_are_learned_from_others() {
        let (one, three) = (of(1, 11), of(3, 33));
        one.check(MemberId(2), 22).unwrap();
        one.check(MemberId(3), 33).unwrap();
        three.check_all(&one.as_text(|_| true)).unwrap();
        assert_eq!(three.check(MemberId(2), 99), Err(WrongIncarnation::Peer(MemberId(2))));
        assert_eq!(
            of(2, 99).check_all(&one.as_text(|_| true)),
            Err(WrongIncarnation::Ourselves(MemberId(2)))
        );
        assert_eq!(three.check_all("rubbish, 1, x y, 5 zz,,"), Ok(()));
    }

    #[test]
    fn persisted_incarnations_survive_a_crash() {
        let disk = SimDisk::default();
        let directory = Path::new("/d");
        disk.create_dir(directory).unwrap();
        assert!(read(&disk, directory).unwrap().is_empty());
        let known = BTreeMap::from([(MemberId(2), 22), (MemberId(u64::MAX), 0)]);
        write(&disk, directory, &known).unwrap();
        disk.crash(crate::disk::Crash::Nothing);
        assert_eq!(read(&disk, directory).unwrap(), known);
    }
}
