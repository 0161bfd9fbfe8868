//! Eviction signals and thresholds.
//!
//! What there may be too little of, and how little is too little.

use std::{collections::BTreeMap, path::Path};

use api::quantity::Quantity;

use crate::{
    Error,
    sys::{
        Pressure,
        facts::{self, Consumption},
    },
};

/// What is observed. In the order in which it is cared for: memory that is gone ends processes at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Memory.
    Memory,
    /// Bytes of the agent's file system.
    Disk,
    /// Its inodes.
    Inodes,
    /// Bytes of the images' file system.
    ImageDisk,
    /// Its inodes.
    ImageInodes,
    /// Process ids.
    Processes,
}

/// Each with its name in options and that of the resource in messages.
const SIGNALS: [(Signal, &str, &str); 6] = [
    (Signal::Memory, "memory.available", "memory"),
    (Signal::Disk, "nodefs.available", "ephemeral-storage"),
    (Signal::Inodes, "nodefs.inodesFree", "inodes"),
    (Signal::ImageDisk, "imagefs.available", "ephemeral-storage"),
    (Signal::ImageInodes, "imagefs.inodesFree", "inodes"),
    (Signal::Processes, "pid.available", "pids"),
];

/// Thresholds unless the options say otherwise.
pub const DEFAULTS: [(&str, &str); 5] = [
    ("memory.available", "100Mi"),
    ("nodefs.available", "10%"),
    ("nodefs.inodesFree", "5%"),
    ("imagefs.available", "15%"),
    ("imagefs.inodesFree", "5%"),
];

impl Signal {
    fn row(self) -> (Self, &'static str, &'static str) {
        SIGNALS[self as usize]
    }

    /// As options spell it.
    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// What messages call it.
    pub fn resource(self) -> &'static str {
        self.row().2
    }

    /// The condition that follows.
    pub fn pressure(self) -> Pressure {
        match self {
            Self::Memory => Pressure::Memory,
            Self::Disk | Self::Inodes | Self::ImageDisk | Self::ImageInodes => Pressure::Disk,
            Self::Processes => Pressure::Processes,
        }
    }
}

/// How much has to be left.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bound {
    /// So much.
    Amount(u64),
    /// This share of all there is.
    Percent(f64),
}

/// Less than this is too little.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// The eviction signal that this applies to.
    pub signal: Signal,
    /// How much.
    pub bound: Bound,
}

impl Threshold {
    /// Reads options such as `memory.available: 100Mi` or `nodefs.available: 10%`; 0 is never too little.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Vec<Self>, Error> {
        let one = |(name, text): (&String, &String)| {
            let row = SIGNALS.iter().find(|(_, known, _)| known == name);
            let (signal, _, _) =
                *row.ok_or_else(|| Error::Options(format!("unsupported eviction signal {name}")))?;
            let wrong = || {
                Error::Options(format!("eviction threshold {name} {text:?} is no amount and no percentage"))
            };
            let bound = match text.strip_suffix('%') {
                Some(share) => Bound::Percent(share.parse().map_err(|_| wrong())?),
                None => {
                    let quantity: Quantity = text.parse().map_err(|_| wrong())?;
                    Bound::Amount(u64::try_from(quantity.units()).map_err(|_| wrong())?)
                }
            };
            Ok(Self { signal, bound })
        };
        let mut all = options.iter().map(one).collect::<Result<Vec<_>, Error>>()?;
        all.sort_by_key(|threshold| threshold.signal);
        Ok(all)
    }

    /// The amount, where there is so much in all.
    pub fn amount(&self, capacity: u64) -> u64 {
        match self.bound {
            Bound::Amount(amount) => amount,
            Bound::Percent(share) => (capacity as f64 * share / 100.0) as u64,
        }
    }
}

/// What is left, and how much there is in all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// Left.
    pub available: u64,
    /// In all.
    pub capacity: u64,
}

/// What was observed; signals that could not be are not there.
pub type Observations = BTreeMap<Signal, Observation>;

/// Looks at the machine.
pub fn observe(root: &Path, images: Option<&Path>) -> Observations {
    let memory = Consumption::read();
    let (processes, ids) = facts::processes();
    let mut found = Observations::new();
    let mut see = |signal, available, capacity| {
        if capacity > 0 {
            found.insert(signal, Observation { available, capacity });
        }
    };
    see(Signal::Memory, memory.available_bytes, memory.available_bytes + memory.working_set_bytes);
    see(Signal::Processes, ids.saturating_sub(processes), ids);
    let places =
        [(Some(root), Signal::Disk, Signal::Inodes), (images, Signal::ImageDisk, Signal::ImageInodes)];
    for (path, bytes, inodes) in places {
        let Some(path) = path else { continue };
        if let Some((total, free)) = facts::disk(path) {
            see(bytes, free, total);
        }
        if let Some((total, free)) = facts::inodes(path) {
            see(inodes, free, total);
        }
    }
    found
}

/// The thresholds that are crossed, the most urgent first.
pub fn crossed(thresholds: &[Threshold], observed: &Observations) -> Vec<Threshold> {
    let is_crossed = |threshold: &&Threshold| {
        let seen = observed.get(&threshold.signal);
        seen.is_some_and(|seen| seen.available < threshold.amount(seen.capacity))
    };
    thresholds.iter().filter(is_crossed).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_amounts_or_shares() {
        let parse = |rows: &[(&str, &str)]| {
            Threshold::parse(&rows.iter().map(|(name, text)| ((*name).into(), (*text).into())).collect())
        };
        let thresholds = parse(&DEFAULTS).unwrap();
        let left = |signal, available| {
            let observed = [(signal, Observation { available, capacity: 1_000 << 20 })].into();
            crossed(&thresholds, &observed).first().map(|threshold| threshold.signal.pressure())
        };
        assert_eq!(left(Signal::Memory, 99 << 20), Some(Pressure::Memory));
        assert_eq!(left(Signal::Memory, 100 << 20), None);
        assert_eq!(left(Signal::Disk, 99 << 20), Some(Pressure::Disk));
        assert_eq!(left(Signal::Disk, 101 << 20), None);
        assert_eq!(left(Signal::Processes, 0), None, "there is no default");
        assert!(parse(&[("memory.free", "1")]).is_err() && parse(&[("memory.available", "-1")]).is_err());
        for (at, (signal, name, _)) in SIGNALS.iter().enumerate() {
            assert_eq!((*signal as usize, signal.name()), (at, *name));
        }
    }

    #[test]
    fn this_machine_can_be_observed() {
        let observed = observe(Path::new("/"), None);
        assert!(observed[&Signal::Memory].available > 0 && observed[&Signal::Disk].capacity > 0);
    }
}
