//! Parses duration flags that have limits.

use std::time::Duration;

/// Returns a parser for durations from `seconds_min` to `seconds_max`.
pub fn between(seconds_min: u32, seconds_max: u32) -> impl Fn(&str) -> anyhow::Result<Duration> + Clone {
    let [min, max] = [seconds_min, seconds_max].map(|seconds| Duration::from_secs(seconds.into()));
    move |text| {
        let duration = go_duration::parse_with_days(text)?;
        anyhow::ensure!(duration >= min, "the minimum is {}", go_duration::format(min));
        anyhow::ensure!(duration <= max, "the maximum is {}", go_duration::format(max));
        Ok(duration)
    }
}
