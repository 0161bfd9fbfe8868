//! Stores all series within a memory budget and persists them across restarts.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, Read, Write},
    ops::Bound,
    path::Path,
};

use parking_lot::Mutex;

use super::{
    limits::{self, DAY_MINUTES},
    series::{POINT_BYTES, Sample, Series},
};

/// The file header. Each series follows as a two-byte little-endian key length, the key, and the output of
/// [`Series::write`].
const MAGIC: &[u8; 16] = b"kontiki charts 1";

/// Returns the key of a series. The namespace is empty for nodes.
pub fn key(resource: &str, namespace: &str, name: &str) -> String {
    format!("{resource}/{namespace}/{name}")
}

/// All series of the last day. Pods have a separate memory budget from nodes and workloads, so that pod
/// series cannot crowd out the others.
#[derive(Debug)]
pub struct Day([Budget; 2]);

/// A group of series that share a memory budget. Invariant: `room` plus the memory cost of all series is at
/// most `bytes`. Each series counts as `points_max` points, or as one point if it was added after the last
/// [`Budget::fit`].
#[derive(Debug)]
struct Budget {
    bytes: usize,
    room: usize,
    points_max: usize,
    series: BTreeMap<Box<str>, Series>,
}

impl Default for Day {
    fn default() -> Self {
        Self::within([limits::LONG_LIVED_BYTES, limits::SHORT_LIVED_BYTES])
    }
}

impl Day {
    fn within(bytes: [usize; 2]) -> Self {
        Self(bytes.map(|bytes| Budget {
            bytes,
            room: bytes,
            points_max: limits::POINTS_MIN,
            series: BTreeMap::new(),
        }))
    }

    fn budget_of(key: &str) -> usize {
        usize::from(["pods/", "replicasets/", "jobs/"].iter().any(|prefix| key.starts_with(prefix)))
    }

    /// Looks up a series by key.
    pub fn get(&self, key: &str) -> Option<&Series> {
        self.0[Self::budget_of(key)].series.get(key)
    }

    /// Records a sample. Drops it if it would start a new series and the memory budget is exhausted.
    pub fn record(&mut self, key: &str, minute: u32, sample: &Sample) {
        let budget = &mut self.0[Self::budget_of(key)];
        match budget.series.get_mut(key) {
            Some(series) => series.record(minute, sample, budget.points_max),
            None => {
                let mut series = Series::default();
                series.record(minute, sample, budget.points_max);
                budget.admit(key, series, 1);
            }
        }
    }

    /// Redistributes the memory budget among the series. Call this after each sampling round.
    pub fn fit(&mut self, minute: u32) {
        self.0.iter_mut().for_each(|budget| budget.fit(minute));
    }

    /// Saves all series, replacing the file. Blocks on I/O, but holds the lock only briefly.
    pub fn save(day: &Mutex<Self>, path: &Path) -> io::Result<()> {
        let mut file = durable_file::Options::new().create(path)?;
        file.write_all(MAGIC)?;
        for at in 0..2 {
            let mut after = String::new();
            loop {
                let (mut bytes, mut last) = (Vec::new(), None);
                let locked = day.lock();
                let rest =
                    locked.0[at].series.range::<str, _>((Bound::Excluded(after.as_str()), Bound::Unbounded));
                for (key, series) in rest.take(limits::SAVE_BATCH_SERIES) {
                    bytes.extend((key.len() as u16).to_le_bytes());
                    bytes.extend(key.as_bytes());
                    series.write(&mut bytes);
                    last = Some(key.to_string());
                }
                drop(locked);
                let Some(last) = last else { break };
                after = last;
                file.write_all(&bytes)?;
            }
        }
        file.commit()
    }

    /// Loads series from a file. If the file is corrupt, keeps the series read before the error.
    pub fn load(&mut self, path: &Path, minute: u32) -> io::Result<()> {
        let mut file = BufReader::new(File::open(path)?);
        let mut magic = [0; MAGIC.len()];
        file.read_exact(&mut magic)?;
        let read =
            if magic == *MAGIC { self.read(&mut file) } else { Err(io::ErrorKind::InvalidData.into()) };
        self.fit(minute);
        read
    }

    fn read(&mut self, file: &mut BufReader<File>) -> io::Result<()> {
        while !file.fill_buf()?.is_empty() {
            let mut length = [0; 2];
            file.read_exact(&mut length)?;
            let mut key = vec![0; usize::from(u16::from_le_bytes(length))];
            file.read_exact(&mut key)?;
            let key = String::from_utf8(key).map_err(io::Error::other)?;
            let series = Series::read(file)?;
            let points = series.points();
            self.0[Self::budget_of(&key)].admit(&key, series, points);
        }
        Ok(())
    }
}

impl Budget {
    fn admit(&mut self, key: &str, series: Series, points: usize) {
        if let Some(room) = self.room.checked_sub(cost(key, points)) {
            self.room = room;
            self.series.insert(key.into(), series);
        }
    }

    fn fit(&mut self, minute: u32) {
        // Reserve an eighth of the memory budget for series added in the next sampling round.
        let planned = self.bytes / 8 * 7;
        self.series.retain(|_, series| series.seen.abs_diff(minute) <= DAY_MINUTES);
        // After a restart, treat the most recently sampled series as live.
        let newest = self.series.values().map(|series| series.seen.min(minute)).max().unwrap_or(minute);
        let mut order: Vec<(Reverse<u32>, usize, usize)> = Vec::with_capacity(self.series.len());
        let rows = self.series.iter().enumerate();
        order.extend(
            rows.map(|(at, (key, series))| (Reverse(series.seen), at, cost(key, limits::POINTS_MIN))),
        );
        order.sort_unstable();
        let (mut stays, mut used, mut ended) = (vec![false; order.len()], 0, 0);
        for (Reverse(seen), at, cost) in order {
            ended += usize::from(seen < newest);
            if used + cost > planned || ended > limits::ENDED_MAX {
                break;
            }
            (stays[at], used) = (true, used + cost);
        }
        let mut stays = stays.into_iter();
        self.series.retain(|_, _| stays.next().unwrap_or(false));
        let count = self.series.len();
        let more = ((planned - used) / POINT_BYTES / count.max(1)).min(DAY_MINUTES as usize);
        self.points_max = limits::POINTS_MIN + more;
        self.room = self.bytes - used - count * more * POINT_BYTES;
        self.series.values_mut().for_each(|series| series.fit(self.points_max));
    }
}

fn cost(key: &str, points: usize) -> usize {
    limits::SERIES_BYTES + key.len() + points * POINT_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u32 = 29_000_000;
    const SAMPLE: Sample = [Some(1.0); 7];

    fn used(budget: &Budget) -> usize {
        budget.series.iter().map(|(key, series)| cost(key, 0) + series.bytes()).sum()
    }

    #[test]
    fn the_largest_cluster_has_a_series_for_everything() {
        let mut day = Day::default();
        for (resource, count) in [("nodes", 5_000), ("deployments", 15_000), ("pods", 150_000)] {
            for number in 0..count {
                let name = format!("frontend-7c5ddbdf54-{number:06}");
                day.record(&key(resource, "some-namespace", &name), START, &SAMPLE);
            }
        }
        day.fit(START);
        let [lasting, passing] = day.0.each_ref().map(|budget| (budget.series.len(), budget.points_max));
        assert!(lasting.0 == 20_000 && lasting.1 > 1440 / 32, "{lasting:?}");
        assert!(passing.0 == 150_000 && passing.1 > 1440 / 64 + 1, "{passing:?}");
    }

    #[test]
    fn churn_stays_within_the_budget_and_displaces_nothing_that_runs() {
        let mut day = Day::within([20_000, 20_000]);
        for minute in START..START + 2 * DAY_MINUTES {
            let short = (0..5).map(|number| format!("pods/a/job-{minute}-{number}"));
            for key in short.chain(["pods/a/web".to_owned(), "nodes//n".to_owned()]) {
                day.record(&key, minute, &SAMPLE);
            }
            assert!(day.0.iter().all(|budget| used(budget) <= budget.bytes), "at {minute}");
            day.fit(minute);
        }
        let last = START + 2 * DAY_MINUTES - 1;
        for key in ["pods/a/web", "nodes//n"] {
            let begins = day.get(key).unwrap().chart(0, i64::MAX).times[0];
            assert!(begins <= i64::from(last - DAY_MINUTES) * 60, "{key} has a whole day");
        }
        assert!(day.get(&format!("pods/a/job-{}-0", last - 2)).is_some(), "what has just ended is there");
        day.fit(last + DAY_MINUTES + 1);
        assert!(day.0.iter().all(|budget| budget.series.is_empty()));
    }

    #[test]
    fn history_survives_a_restart_and_a_truncated_file_keeps_its_prefix() {
        let (dir, day) = (tempfile::tempdir().unwrap(), Mutex::new(Day::default()));
        let (path, count) = (dir.path().join("charts"), 2 * limits::SAVE_BATCH_SERIES + 1);
        for minute in START..START + 3 {
            (0..count).for_each(|number| day.lock().record(&format!("pods/a/{number}"), minute, &SAMPLE));
        }
        Day::save(&day, &path).unwrap();
        let mut loaded = Day::default();
        loaded.load(&path, START + 9).unwrap();
        assert_eq!(loaded.0[1].series, day.lock().0[1].series);
        let bytes = std::fs::read(&path).unwrap();
        std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
        let mut loaded = Day::default();
        loaded.load(&path, START + 9).unwrap_err();
        assert_eq!(loaded.0[1].series.len(), count - 1);
    }
}
