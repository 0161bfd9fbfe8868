//! Describes the machine and the binary under test above each result table.

use std::{path::Path, process::Command, time::Duration};

use anyhow::Context;

/// The load average above which results are unreliable.
pub const LOAD_MAX: f64 = 0.3;

/// Prints the machine, its load average and the binary under test.
pub fn print_environment(name: &str, kontiki: &Path, pinned: bool) -> anyhow::Result<()> {
    let only_store = kontiki.file_name().is_some_and(|name| name == crate::process::STORE_PROGRAM);
    let version = first_line(kontiki, if only_store { "--version" } else { "version" })?;
    let size = std::fs::metadata(kontiki).with_context(|| format!("reading {}", kontiki.display()))?.len();
    println!("kontiki-bench {name}");
    println!("  against   {version} ({}, {:.1} MB)", kontiki.display(), size as f64 / 1e6);
    println!("  machine   {}", describe());
    println!("  data in   {}", std::env::temp_dir().display());
    match pinned {
        true => println!("  cores     servers on 0, generator on 1"),
        false => println!("  cores     shared by servers and generator"),
    }
    let load = load();
    let remark = if load > LOAD_MAX { "  <- busy: do not quote these figures" } else { "" };
    println!("  load      {load:.2} before the start{remark}\n");
    Ok(())
}

/// The first line a program prints when called with one argument.
pub fn first_line(program: &Path, argument: &str) -> anyhow::Result<String> {
    let output = Command::new(program).arg(argument).output();
    let output = output.with_context(|| format!("running {} {argument}", program.display()))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Returns the one-minute load average.
pub fn load() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|word| word.parse().ok()).unwrap_or(f64::NAN)
}

/// Measures the machine's CPU usage for a second, in cores. Unlike the load average, this excludes a benchmark
/// that has just finished.
pub async fn busy_cores() -> anyhow::Result<f64> {
    let busy_ticks = || {
        let text = std::fs::read_to_string("/proc/stat").context("reading /proc/stat")?;
        // The first three columns are user, nice and system time, in hundredths of a second.
        anyhow::Ok(text.split_whitespace().skip(1).take(3).map(str::parse::<f64>).sum::<Result<f64, _>>()?)
    };
    tokio::time::sleep(crate::limits::SETTLE).await;
    let before = busy_ticks()?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok((busy_ticks()? - before) / 100.0)
}

/// Describes the processor, the memory and the kernel.
pub fn describe() -> String {
    let [cpu, memory, kernel] = ["cpuinfo", "meminfo", "sys/kernel/osrelease"]
        .map(|name| std::fs::read_to_string(format!("/proc/{name}")).unwrap_or_default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let model =
        cpu.lines().find_map(|line| line.strip_prefix("model name\t: ")).unwrap_or(std::env::consts::ARCH);
    let gib = crate::process::bytes(&memory, "MemTotal:").unwrap_or(0) as f64 / f64::from(1 << 30);
    let kernel = kernel.split(['-', '\n']).next().unwrap_or_default();
    format!("{cores} cores of {model}, {gib:.0} GiB, Linux {kernel}")
}

/// Returns the version number that a program prints when called with one argument.
pub fn version(program: &Path, argument: &str) -> anyhow::Result<String> {
    let line = first_line(program, argument)?;
    Ok(parse_version(&line)
        .with_context(|| format!("{} printed no version: {line}", program.display()))?
        .to_owned())
}

fn parse_version(line: &str) -> Option<&str> {
    let word =
        line.split([' ', ',', '~']).find(|word| word.contains('.') && word.contains(char::is_numeric))?;
    Some(word.trim_start_matches(|letter: char| !letter.is_numeric()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_found_in_each_format() {
        for (line, version) in [
            ("k3s version v1.35.1+k3s1 (c5b15879)", "1.35.1+k3s1"),
            ("nginx version: nginx/1.22.1", "1.22.1"),
            ("CoreDNS-1.8.4", "1.8.4"),
            ("containerd github.com/containerd/containerd 1.7.24~ds1", "1.7.24"),
        ] {
            assert_eq!(parse_version(line), Some(version));
        }
    }
}
