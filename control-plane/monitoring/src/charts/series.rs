//! One day of samples for a node, workload or pod. Adjacent points are merged when a series must shrink.

use std::io::{self, Read};

use serde::Serialize;

use super::limits::DAY_MINUTES;

/// Column for CPU usage, in cores.
pub const CPU: usize = 0;
/// Column for the memory working set, in bytes.
pub const MEMORY: usize = 1;
/// Column for received bytes per second.
pub const RECEIVE: usize = 2;
/// Column for transmitted bytes per second.
pub const TRANSMIT: usize = 3;
/// Column for container restarts. It is summed over time; all other columns are averaged.
pub const RESTARTS: usize = 4;
/// Column for CPU requests, in cores.
pub const CPU_REQUEST: usize = 5;
/// Column for memory requests, in bytes.
pub const MEMORY_REQUEST: usize = 6;
/// The number of columns.
pub const COLUMNS: usize = 7;

/// The values at one instant or step; `None` if unknown.
pub type Sample = [Option<f64>; COLUMNS];

/// A [`Sample`] encoded logarithmically with 1,024 levels per doubling, for an error of 0.04%. Restarts are
/// exact.
type Point = [u16; COLUMNS];

/// The size of a point in bytes.
pub const POINT_BYTES: usize = size_of::<Point>();
const UNKNOWN: u16 = u16::MAX;
const GAP: Point = [UNKNOWN; COLUMNS];
/// Base-2 logarithm of the maximum step length in minutes.
const SHIFT_MAX: u8 = 7;

/// Consecutive points, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Series {
    /// The time of the last sample, in minutes since the Unix epoch.
    pub seen: u32,
    /// Base-2 logarithm of the step length in minutes.
    shift: u8,
    /// The number of samples merged into the last point.
    samples: u8,
    /// The points, oldest first. The last one covers the time step that contains the minute `seen`.
    points: Vec<Point>,
}

/// The response of the charts endpoint: columns of equal length.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Chart {
    pub source: &'static str,
    pub step_seconds: i64,
    pub times: Vec<i64>,
    pub cpu: Vec<Option<f64>>,
    pub memory: Vec<Option<f64>>,
    pub receive: Vec<Option<f64>>,
    pub transmit: Vec<Option<f64>>,
    pub restarts: Vec<Option<f64>>,
    pub cpu_request: Vec<Option<f64>>,
    pub memory_request: Vec<Option<f64>>,
}

impl Chart {
    /// Builds a chart from timestamped samples.
    pub fn new(source: &'static str, step_seconds: i64, rows: &[(i64, Sample)]) -> Self {
        let column = |at: usize| -> Vec<Option<f64>> {
            rows.iter().map(|(_, sample)| sample[at].filter(|value| value.is_finite()).map(rounded)).collect()
        };
        Self {
            source,
            step_seconds,
            times: rows.iter().map(|(time, _)| *time).collect(),
            cpu: column(CPU),
            memory: column(MEMORY),
            receive: column(RECEIVE),
            transmit: column(TRANSMIT),
            restarts: column(RESTARTS),
            cpu_request: column(CPU_REQUEST),
            memory_request: column(MEMORY_REQUEST),
        }
    }

    /// Removes the steps that can include samples from before a time in Unix seconds.
    pub fn hide_before(&mut self, time_s: i64) {
        // A built-in step starts at its time. Prometheus looks back by a step, or by up to five minutes.
        let lookback_s = if self.source == "builtin" { 0 } else { self.step_seconds.max(300) };
        let hidden = self.times.partition_point(|time| time - lookback_s < time_s);
        let Self { times, cpu, memory, receive, transmit, restarts, cpu_request, memory_request, .. } = self;
        times.drain(..hidden);
        for column in [cpu, memory, receive, transmit, restarts, cpu_request, memory_request] {
            column.drain(..hidden);
        }
    }

    /// Takes the steps of `other` wherever this chart has no sample. They keep their own length.
    pub fn filled_from(&self, other: &Self) -> Self {
        let has_sample = |time_s: i64| self.step_at(time_s).is_some_and(|at| self.memory[at].is_some());
        let own = self.rows().filter(|(time, _)| has_sample(*time) || other.step_at(*time).is_none());
        let mut rows: Vec<_> = own.chain(other.rows().filter(|(time, _)| !has_sample(*time))).collect();
        rows.sort_by_key(|(time, _)| *time);
        Self::new(self.source, self.step_seconds, &rows)
    }

    /// Returns the index of the step that contains a time.
    fn step_at(&self, time_s: i64) -> Option<usize> {
        let at = self.times.partition_point(|time| *time <= time_s).checked_sub(1)?;
        (time_s < self.times[at] + self.step_seconds).then_some(at)
    }

    fn rows(&self) -> impl Iterator<Item = (i64, Sample)> {
        let Self { times, cpu, memory, receive, transmit, restarts, cpu_request, memory_request, .. } = self;
        let columns = [cpu, memory, receive, transmit, restarts, cpu_request, memory_request];
        times.iter().enumerate().map(move |(at, time)| (*time, columns.map(|column| column[at])))
    }
}

/// Rounds small values to three significant digits, the precision of a point, so that a request of 100m
/// appears as 0.1.
fn rounded(value: f64) -> f64 {
    if value >= 1000.0 { value.round() } else { format!("{value:.2e}").parse().unwrap_or(value) }
}

impl Series {
    /// Adds a sample. If the clock moved backward, drops the points that are now in the future.
    pub fn record(&mut self, minute: u32, sample: &Sample, points_max: usize) {
        let (last, step) = (self.seen >> self.shift, minute >> self.shift);
        let new: Point = std::array::from_fn(|at| encode(at, sample[at]));
        if minute.abs_diff(self.seen) > DAY_MINUTES {
            self.points.clear();
        }
        match self.points.last_mut() {
            Some(point) if step == last => {
                *point = merge(point, f64::from(self.samples), &new);
                self.samples = self.samples.saturating_add(1);
            }
            Some(_) => {
                let before = (self.points.len() + step as usize).saturating_sub(last as usize + 1);
                self.points.reserve_exact((before + 1).saturating_sub(self.points.len()));
                self.points.resize(before, GAP);
                self.points.push(new);
                self.samples = 1;
            }
            None => (self.points, self.samples) = (vec![new], 1),
        }
        self.seen = minute;
        self.fit(points_max);
    }

    /// Drops points older than a day and picks the finest step that needs at most `points_max` points.
    pub fn fit(&mut self, points_max: usize) {
        loop {
            let day = (DAY_MINUTES as usize).div_ceil(1 << self.shift) + 1;
            self.points.drain(..self.points.len().saturating_sub(day));
            if self.points.len() > points_max && self.shift < SHIFT_MAX {
                self.coarsen();
            } else if self.shift > 0 && self.points.len() * 3 <= points_max {
                self.refine();
            } else {
                return self.points.shrink_to_fit();
            }
        }
    }

    fn coarsen(&mut self) {
        if self.first_step() % 2 == 1 {
            self.points.insert(0, GAP);
        }
        let pair = |pair: &[Point]| merge(&pair[0], 1.0, pair.get(1).unwrap_or(&GAP));
        if self.points.len().is_multiple_of(2) {
            self.samples = self.samples.saturating_add(1 << self.shift);
        }
        self.points = self.points.chunks(2).map(pair).collect();
        self.shift += 1;
    }

    /// Halves the time step of the series. Each existing point is split into two copies, so only new samples
    /// gain resolution.
    fn refine(&mut self) {
        let halves = |point: &Point| {
            let mut second = *point;
            second[RESTARTS] = if point[RESTARTS] == UNKNOWN { UNKNOWN } else { 0 };
            [*point, second]
        };
        self.points = self.points.iter().flat_map(halves).collect();
        self.shift -= 1;
        if (self.seen >> self.shift).is_multiple_of(2) {
            self.points.pop();
        }
        self.samples = self.samples.min(1 << self.shift);
    }

    fn first_step(&self) -> u32 {
        ((self.seen >> self.shift) + 1).saturating_sub(self.points.len() as u32)
    }

    /// Returns the steps that overlap a range of Unix seconds, each with its start time.
    pub fn chart(&self, start_s: i64, end_s: i64) -> Chart {
        let step_s = 60_i64 << self.shift;
        let times = (i64::from(self.first_step())..).map(|step| step * step_s);
        let rows = times.zip(&self.points).filter(|(time, _)| time + step_s > start_s && *time <= end_s);
        let rows: Vec<(i64, Sample)> =
            rows.map(|(time, point)| (time, std::array::from_fn(|at| decode(at, point[at])))).collect();
        Chart::new("builtin", step_s, &rows)
    }

    /// Returns the number of points.
    pub fn points(&self) -> usize {
        self.points.len()
    }

    /// Returns the bytes allocated for points.
    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        self.points.capacity() * POINT_BYTES
    }

    /// Appends the little-endian encoding of the series.
    ///
    /// | offset | bytes | field |
    /// |---|---|---|
    /// | 0 | 4 | `seen` |
    /// | 4 | 1 | `shift` |
    /// | 5 | 1 | `samples` |
    /// | 6 | 2 | number of points |
    /// | 8 | 14 each | points |
    pub fn write(&self, to: &mut Vec<u8>) {
        to.extend(self.seen.to_le_bytes());
        to.extend([self.shift, self.samples]);
        to.extend((self.points.len() as u16).to_le_bytes());
        to.extend(self.points.iter().flatten().flat_map(|number| number.to_le_bytes()));
    }

    /// Decodes a series written by [`Self::write`].
    pub fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut head = [0; 8];
        from.read_exact(&mut head)?;
        let [a, b, c, d, shift, samples, low, high] = head;
        let (seen, count) = (u32::from_le_bytes([a, b, c, d]), u16::from_le_bytes([low, high]));
        if shift > SHIFT_MAX || u32::from(count) > DAY_MINUTES + 1 || seen > u32::MAX / 2 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut bytes = vec![0; usize::from(count) * POINT_BYTES];
        from.read_exact(&mut bytes)?;
        let point = |bytes: &[u8]| -> Point {
            std::array::from_fn(|at| u16::from_le_bytes([bytes[2 * at], bytes[2 * at + 1]]))
        };
        Ok(Self { seen, shift, samples, points: bytes.chunks(POINT_BYTES).map(point).collect() })
    }
}

/// Merges two points. The first has weight `weight` and the second has weight 1.
fn merge(first: &Point, weight: f64, second: &Point) -> Point {
    std::array::from_fn(|at| match (first[at], second[at]) {
        (only, UNKNOWN) | (UNKNOWN, only) => only,
        (first, second) if at == RESTARTS => first.saturating_add(second).min(UNKNOWN - 1),
        // Requests never change, so most merges need no logarithm.
        (first, second) if first == second => first,
        (first, second) => {
            let both = decode(at, first).zip(decode(at, second));
            encode(at, both.map(|(first, second)| (first * weight + second) / (weight + 1.0)))
        }
    })
}

/// Returns a column's scale factor. CPU is stored in microcores.
fn scale(column: usize) -> f64 {
    if column == CPU || column == CPU_REQUEST { 1e6 } else { 1.0 }
}

fn encode(column: usize, value: Option<f64>) -> u16 {
    let Some(value) = value.filter(|value| *value >= 0.0) else { return UNKNOWN };
    let number = if column == RESTARTS { value } else { (1.0 + value * scale(column)).log2() * 1024.0 };
    (number.round() as u16).min(UNKNOWN - 1)
}

fn decode(column: usize, number: u16) -> Option<f64> {
    match number {
        UNKNOWN => None,
        _ if column == RESTARTS => Some(f64::from(number)),
        _ => Some(((f64::from(number) / 1024.0).exp2() - 1.0) / scale(column)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A start time, in minutes since the Unix epoch, that is a multiple of every possible time step.
    const START: u32 = 128 * 200_000;
    const ALL: usize = DAY_MINUTES as usize + 1;

    fn of(samples: &[(u32, f64)], points_max: usize) -> Series {
        let mut series = Series::default();
        for (minute, cpu) in samples {
            series.record(START + minute, &[Some(*cpu), None, None, None, Some(1.0), None, None], points_max);
        }
        series
    }

    /// Returns pairs of minutes since `START` and CPU usage.
    fn shown(series: &Series) -> Vec<(i64, Option<f64>)> {
        let chart = series.chart(0, i64::MAX);
        chart.times.iter().map(|time| time / 60 - i64::from(START)).zip(chart.cpu).collect()
    }

    fn restarts(series: &Series) -> f64 {
        series.chart(0, i64::MAX).restarts.into_iter().flatten().sum()
    }

    #[test]
    fn a_minute_without_a_sample_is_a_gap() {
        let series = of(&[(0, 0.1), (2, 0.0)], ALL);
        assert_eq!(shown(&series), [(0, Some(0.1)), (1, None), (2, Some(0.0))]);
        let from = i64::from(START + 2) * 60;
        assert_eq!(series.chart(from, from).cpu, [Some(0.0)]);
    }

    #[test]
    fn steps_that_can_include_an_earlier_namespace_are_hidden() {
        let rows = [0, 60, 120, 360, 420].map(|time| (time, [Some(1.0); COLUMNS]));
        for (source, created_s, hidden) in
            [("builtin", 61, 2), ("prometheus", 61, 4), ("builtin", i64::MAX, 5)]
        {
            let mut chart = Chart::new(source, 60, &rows);
            chart.hide_before(created_s);
            assert_eq!(chart, Chart::new(source, 60, &rows[hidden..]));
        }
    }

    #[test]
    fn builtin_samples_fill_the_times_that_prometheus_lacks() {
        // A row is a minute and a value, or 0 for a gap. Each column has a different multiple of the value.
        let chart = |source: &'static str, step_minutes: i64, rows: &[(i64, u8)]| {
            let sample = |value: u8| -> Sample {
                std::array::from_fn(|at| (value > 0).then(|| f64::from(value) * (at + 1) as f64))
            };
            let rows: Vec<_> = rows.iter().map(|(minute, value)| (minute * 60, sample(*value))).collect();
            Chart::new(source, step_minutes * 60, &rows)
        };
        let builtin = chart("builtin", 1, &[(1, 1), (2, 1), (3, 1), (4, 1)]);
        for (what, step_minutes, prometheus, expect) in [
            ("enabled later", 1, vec![(3, 2), (4, 2)], vec![(1, 1), (2, 1), (3, 2), (4, 2)]),
            ("an outage", 1, vec![(1, 2), (2, 0), (3, 2), (4, 0)], vec![(1, 2), (2, 1), (3, 2), (4, 1)]),
            ("longer steps", 3, vec![(3, 2)], vec![(1, 1), (2, 1), (3, 2)]),
            ("a gap in both", 5, vec![(0, 2), (5, 0), (10, 2)], vec![(0, 2), (5, 0), (10, 2)]),
            ("all hidden", 1, vec![], vec![(1, 1), (2, 1), (3, 1), (4, 1)]),
        ] {
            let filled = chart("prometheus", step_minutes, &prometheus).filled_from(&builtin);
            assert_eq!(filled, chart("prometheus", step_minutes, &expect), "{what}");
        }
    }

    #[test]
    fn neighbors_are_averaged_and_their_restarts_summed() {
        let mut series = of(&[(1, 0.1), (2, 0.2), (3, 0.4), (4, 0.5), (5, 0.7)], 3);
        assert_eq!(shown(&series), [(0, Some(0.1)), (2, Some(0.3)), (4, Some(0.6))]);
        assert_eq!(restarts(&series), 5.0);
        series.fit(ALL);
        assert_eq!(shown(&series)[3..], [(3, Some(0.3)), (4, Some(0.6)), (5, Some(0.6))]);
        assert_eq!(restarts(&series), 5.0);
    }

    #[test]
    fn a_whole_day_fits_whatever_the_number_of_points() {
        let samples: Vec<_> = (0..2 * DAY_MINUTES).map(|minute| (minute, 0.25)).collect();
        for points_max in [super::super::limits::POINTS_MIN, 24, 100, ALL] {
            let series = of(&samples, points_max);
            let shown = shown(&series);
            assert!(series.bytes() <= points_max * POINT_BYTES, "{points_max}");
            assert!((1440 - 256..1440).contains(&shown[0].0), "{points_max}: {shown:?}");
            assert!(shown.iter().all(|(_, cpu)| *cpu == Some(0.25)), "{shown:?}");
        }
    }

    #[test]
    fn a_clock_that_jumps_loses_only_what_cannot_be_placed() {
        assert_eq!(shown(&of(&[(0, 0.1), (9, 0.2), (1, 0.3)], ALL)), [(0, Some(0.1)), (1, Some(0.3))]);
        assert_eq!(shown(&of(&[(9, 0.2), (1, 0.3)], ALL)), [(1, Some(0.3))]);
        assert_eq!(shown(&of(&[(0, 0.2), (9_000_000, 0.3)], ALL)), [(9_000_000, Some(0.3))]);
    }
}
