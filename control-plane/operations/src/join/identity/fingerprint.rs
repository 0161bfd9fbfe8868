//! Machine fingerprints.
//!
//! Identifies a machine by several properties, because no single one is reliable. Disk images copy
//! `/etc/machine-id`, a read-only root file system gets a new machine ID at each boot, many boards have no
//! firmware UUID, and some randomize their MAC address at each boot.

use std::{collections::BTreeSet, fs, path::Path};

use serde::{Deserialize, Serialize};

/// Properties that identify a machine. Unreadable properties are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Fingerprint {
    machine_id: Option<String>,
    /// Firmware UUID. Hypervisors assign a new one to each clone. Readable only by root.
    system_uuid: Option<String>,
    mac_addresses: BTreeSet<String>,
}

/// Whether two fingerprints belong to the same machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Same,
    Inconclusive,
    Different,
}

impl Fingerprint {
    pub(super) fn of_this_machine() -> Self {
        let interfaces = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
        // Ignore virtual interfaces, which are transient, except for a container's uplink.
        let uplinks =
            interfaces.filter(|one| one.file_name() == "eth0" || one.path().join("device").exists());
        Self {
            machine_id: line("/etc/machine-id"),
            system_uuid: line("/sys/class/dmi/id/product_uuid"),
            mac_addresses: uplinks.filter_map(|one| line(one.path().join("address"))).collect(),
        }
    }

    /// Compares two fingerprints, ignoring properties that either one lacks.
    pub(super) fn compare(&self, other: &Self) -> Comparison {
        let differs = |a: &Option<String>, b: &Option<String>| a.is_some() && b.is_some() && a != b;
        let (ours, theirs) = (&self.mac_addresses, &other.mac_addresses);
        if differs(&self.system_uuid, &other.system_uuid) {
            return Comparison::Different;
        }
        if !ours.is_disjoint(theirs) {
            return Comparison::Same;
        }
        let has_other_interfaces = !ours.is_empty() && !theirs.is_empty();
        match (differs(&self.machine_id, &other.machine_id), has_other_interfaces) {
            (false, false) => Comparison::Same,
            (true, true) => Comparison::Different,
            (true, false) | (false, true) => Comparison::Inconclusive,
        }
    }

    /// Parses `MACHINE-ID/UUID/MAC,MAC`.
    #[cfg(test)]
    pub(super) fn parse(text: &str) -> Self {
        let part = |index| text.split('/').nth(index).filter(|part| !part.is_empty()).map(str::to_owned);
        let mac_addresses = part(2).unwrap_or_default().split_terminator(',').map(str::to_owned).collect();
        Self { machine_id: part(0), system_uuid: part(1), mac_addresses }
    }
}

fn line(path: impl AsRef<Path>) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_ascii_lowercase()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::{Comparison::*, *};

    #[test]
    fn a_clone_is_distinguished_from_a_modified_machine() {
        for (case, before, now, expected) in [
            ("rebooted", "i/u/a", "i/u/a", Same),
            ("a second interface", "i/u/a", "i/u/a,b", Same),
            ("a transient machine ID", "i//a", "j//a", Same),
            ("read without root", "i/u/a", "i//a", Same),
            ("nothing is readable", "i/u/a", "//", Same),
            ("a cloned VM", "i/u/a", "i/v/a", Different),
            ("copied files", "i//a", "j//b", Different),
            ("a cloned SD card, or a new interface", "i//a", "i//b", Inconclusive),
            ("a cloned container", "i/u/a", "i/u/b", Inconclusive),
        ] {
            assert_eq!(Fingerprint::parse(before).compare(&Fingerprint::parse(now)), expected, "{case}");
        }
    }
}
