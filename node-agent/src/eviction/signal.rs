//! Eviction signals and thresholds.
//!
//! Measures available resources and compares them with the configured minimums.

use std::{collections::BTreeMap, path::Path};

use api::quantity::Quantity;

use crate::{
    Error,
    sys::{
        Pressure,
        facts::{self, Consumption},
    },
};

/// An eviction signal, in order of urgency. Memory is first because exhausting it kills processes
/// immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Available memory.
    Memory,
    /// Memory available below the limit of the pods' parent cgroup.
    AllocatableMemory,
    /// Available bytes on the node filesystem.
    Disk,
    /// Free inodes on the node filesystem.
    Inodes,
    /// Available bytes on the image filesystem.
    ImageDisk,
    /// Free inodes on the image filesystem.
    ImageInodes,
    /// Available process IDs.
    Processes,
}

/// Each signal with its configuration name and the resource name used in messages.
const SIGNALS: [(Signal, &str, &str); 7] = [
    (Signal::Memory, "memory.available", "memory"),
    (Signal::AllocatableMemory, "allocatableMemory.available", "memory"),
    (Signal::Disk, "nodefs.available", "ephemeral-storage"),
    (Signal::Inodes, "nodefs.inodesFree", "inodes"),
    (Signal::ImageDisk, "imagefs.available", "ephemeral-storage"),
    (Signal::ImageInodes, "imagefs.inodesFree", "inodes"),
    (Signal::Processes, "pid.available", "pids"),
];

/// The default eviction thresholds.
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

    /// Returns the signal's name in the configuration.
    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// Returns the resource name used in eviction messages.
    pub fn resource(self) -> &'static str {
        self.row().2
    }

    /// Returns the corresponding node pressure condition.
    pub fn pressure(self) -> Pressure {
        match self {
            Self::Memory | Self::AllocatableMemory => Pressure::Memory,
            Self::Disk | Self::Inodes | Self::ImageDisk | Self::ImageInodes => Pressure::Disk,
            Self::Processes => Pressure::Processes,
        }
    }
}

/// The minimum amount of a resource that must remain available.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bound {
    /// An absolute quantity.
    Amount(u64),
    /// A percentage of capacity.
    Percent(f64),
}

/// An eviction threshold, crossed when availability falls below its bound.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// The eviction signal that this applies to.
    pub signal: Signal,
    /// The minimum available amount.
    pub bound: Bound,
    /// While evicting, what must be available beyond `bound` before the threshold is no longer crossed.
    pub reclaim: Option<Bound>,
}

impl Threshold {
    /// Parses thresholds such as `memory.available: 100Mi` or `nodefs.available: 10%`. The values `0`, `0%`
    /// and `100%` disable a threshold.
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Vec<Self>, Error> {
        let one = |(name, text): (&String, &String)| {
            // The kubelet ignores these too, and applies the thresholds of the disk that holds the layers.
            if ["containerfs.available", "containerfs.inodesFree"].contains(&name.as_str()) {
                return Ok(None);
            }
            let row = SIGNALS.iter().find(|(_, known, _)| known == name);
            let (signal, _, _) =
                *row.ok_or_else(|| Error::Options(format!("unsupported eviction signal {name}")))?;
            let wrong = || {
                Error::Options(format!(
                    "eviction threshold {name} {text:?} must be a quantity or a percentage from 0% to 100%"
                ))
            };
            let bound = match text.strip_suffix('%') {
                Some("0" | "100") => return Ok(None),
                Some(share) => {
                    let share = share.parse::<f64>().ok().filter(|share| (0.0..=100.0).contains(share));
                    Bound::Percent(share.ok_or_else(wrong)?)
                }
                None => {
                    let quantity: Quantity = text.parse().map_err(|_| wrong())?;
                    Bound::Amount(u64::try_from(quantity.units()).map_err(|_| wrong())?)
                }
            };
            Ok(Some(Self { signal, bound, reclaim: None }))
        };
        let mut all =
            options.iter().map(one).filter_map(Result::transpose).collect::<Result<Vec<_>, Error>>()?;
        all.sort_by_key(|threshold| threshold.signal);
        Ok(all)
    }

    /// Returns the threshold as an absolute amount for the given capacity.
    pub fn amount(&self, capacity: u64) -> u64 {
        self.bound.amount(capacity)
    }

    /// Returns the amount that must be available for the threshold not to be crossed.
    pub(super) fn goal(&self, capacity: u64) -> u64 {
        self.amount(capacity).saturating_add(self.reclaim.map_or(0, |reclaim| reclaim.amount(capacity)))
    }
}

impl Bound {
    fn amount(self, capacity: u64) -> u64 {
        match self {
            Self::Amount(amount) => amount,
            Self::Percent(share) => (capacity as f64 * share / 100.0) as u64,
        }
    }
}

/// Parses `evictionMinimumReclaim`.
pub(crate) fn minimum_reclaims(options: &BTreeMap<String, String>) -> Result<Vec<Threshold>, Error> {
    Threshold::parse(options).map(with_allocatable)
}

/// Applies `minimums` to the thresholds that are `due` for an eviction, and lifts them from the others.
pub(super) fn reclaim_at_least(thresholds: &mut [Threshold], due: &[Threshold], minimums: &[Threshold]) {
    for threshold in thresholds {
        let is_due = due.contains(threshold);
        let minimum = minimums.iter().find(|minimum| is_due && minimum.signal == threshold.signal);
        threshold.reclaim = minimum.map(|minimum| minimum.bound);
    }
}

/// The measured availability of a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// The available amount.
    pub available: u64,
    /// The total amount.
    pub capacity: u64,
}

/// Measurements by signal. Signals that could not be measured are absent.
pub type Observations = BTreeMap<Signal, Observation>;

/// What the filesystem of a disk signal holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Filesystem {
    /// Everything, because there is no separate image filesystem.
    Shared,
    /// Logs and volumes.
    Node,
    /// Images and writable layers.
    Images,
}

impl Filesystem {
    /// Returns the filesystem that `signal` measures, if any. Filesystems are told apart by their size and
    /// free space, because each Btrfs subvolume has its own device number.
    pub(super) fn of(signal: Signal, observed: &Observations) -> Option<Self> {
        let own = match signal {
            Signal::Disk | Signal::Inodes => Self::Node,
            Signal::ImageDisk | Signal::ImageInodes => Self::Images,
            Signal::Memory | Signal::AllocatableMemory | Signal::Processes => return None,
        };
        let both = observed.get(&Signal::Disk).zip(observed.get(&Signal::ImageDisk));
        // Free space can change a little between the two readings.
        let is_separate = both.is_some_and(|(node, images)| {
            node.capacity != images.capacity
                || node.available.abs_diff(images.available) > node.capacity / 100
        });
        Some(if is_separate { own } else { Self::Shared })
    }
}

/// Measures all signals on this machine.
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

/// Applies the hard memory threshold to the pods' parent cgroup too, whose limit would trigger an OOM kill.
/// A percentage then refers to that limit, which in a container is far below the machine's memory.
pub(super) fn with_allocatable(mut hard: Vec<Threshold>) -> Vec<Threshold> {
    if let Some(at) = hard.iter().position(|threshold| threshold.signal == Signal::Memory) {
        hard.insert(at + 1, Threshold { signal: Signal::AllocatableMemory, ..hard[at] });
    }
    hard
}

/// The thresholds that are crossed, the most urgent first.
pub fn crossed_thresholds(thresholds: &[Threshold], observed: &Observations) -> Vec<Threshold> {
    let is_crossed = |threshold: &&Threshold| {
        let seen = observed.get(&threshold.signal);
        seen.is_some_and(|seen| seen.available < threshold.goal(seen.capacity))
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
            crossed_thresholds(&thresholds, &observed).first().map(|threshold| threshold.signal.pressure())
        };
        assert_eq!(left(Signal::Memory, 99 << 20), Some(Pressure::Memory));
        assert_eq!(left(Signal::Memory, 100 << 20), None);
        assert_eq!(left(Signal::Disk, 99 << 20), Some(Pressure::Disk));
        assert_eq!(left(Signal::Disk, 101 << 20), None);
        assert_eq!(left(Signal::Processes, 0), None, "there is no default");
        assert!(parse(&[("memory.free", "1")]).is_err() && parse(&[("memory.available", "-1")]).is_err());
        for (text, count) in [
            ("0%", Some(0)),
            ("100%", Some(0)),
            ("99.5%", Some(1)),
            ("100.5%", None),
            ("-1%", None),
            ("0", Some(1)),
            ("NaN%", None),
        ] {
            assert_eq!(parse(&[("imagefs.available", text)]).ok().map(|all| all.len()), count, "{text}");
        }
        for (at, (signal, name, _)) in SIGNALS.iter().enumerate() {
            assert_eq!((*signal as usize, signal.name()), (at, *name));
        }
    }

    #[test]
    fn the_machine_and_the_pods_are_each_compared_with_their_own_memory() {
        let hard = with_allocatable(vec![Threshold {
            signal: Signal::Memory,
            bound: Bound::Percent(10.0),
            reclaim: None,
        }]);
        for (machine, pods, expected) in [
            (30_000, 3_000, None),
            (30_000, 300, Some(Signal::AllocatableMemory)),
            (6_000, 3_000, Some(Signal::Memory)),
        ] {
            let observed = Observations::from([
                (Signal::Memory, Observation { available: machine, capacity: 64_000 }),
                (Signal::AllocatableMemory, Observation { available: pods, capacity: 4_000 }),
            ]);
            assert_eq!(crossed_thresholds(&hard, &observed).first().map(|first| first.signal), expected);
        }
    }

    #[test]
    fn a_separate_image_filesystem_is_recognized() {
        use Filesystem::{Images, Node, Shared};
        for (images, expected) in [
            (None, [Shared, Shared]),
            (Some((499, 1_000)), [Shared, Shared]),
            (Some((100, 1_000)), [Node, Images]),
            (Some((500, 2_000)), [Node, Images]),
        ] {
            let seen = |(available, capacity)| Observation { available, capacity };
            let mut observed = Observations::from([(Signal::Disk, seen((500, 1_000)))]);
            observed.extend(images.map(|images| (Signal::ImageDisk, seen(images))));
            let found = [Signal::Inodes, Signal::ImageDisk].map(|signal| Filesystem::of(signal, &observed));
            assert_eq!(found, expected.map(Some), "{images:?}");
        }
    }

    #[test]
    fn a_threshold_stays_crossed_until_the_minimum_is_reclaimed() {
        let setting = |text: &str| -> BTreeMap<String, String> {
            ["nodefs.available", "containerfs.available"]
                .map(|name| (name.to_owned(), text.to_owned()))
                .into()
        };
        let mut hard = Threshold::parse(&setting("100")).unwrap();
        let minimums = minimum_reclaims(&setting("5%")).unwrap();
        for (available, expected) in [(120, 0), (99, 1), (120, 1), (149, 1), (150, 0), (120, 0)] {
            let crossed = crossed_thresholds(
                &hard,
                &[(Signal::Disk, Observation { available, capacity: 1_000 })].into(),
            );
            reclaim_at_least(&mut hard, &crossed, &minimums);
            assert_eq!(crossed.len(), expected, "{available}");
        }
    }

    #[test]
    fn this_machine_can_be_observed() {
        let observed = observe(Path::new("/"), None);
        assert!(observed[&Signal::Memory].available > 0 && observed[&Signal::Disk].capacity > 0);
    }
}
