//! The process metrics of a server or node.

use std::fs;

use prometheus_text::{Format, Kind, Page};

/// Clock ticks per second in `/proc`, which is the same on all Linux systems.
const TICKS_PER_S: f64 = 100.0;

/// Appends `process_*` and `kubernetes_build_info` in the OpenMetrics text format, without `# EOF`.
/// Unavailable values are omitted.
pub fn write(text: &mut String) {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let (stat, status) = (read("/proc/self/stat"), read("/proc/self/status"));
    let after = |text: &str, key: &str| -> Option<f64> {
        text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
    };
    // Fields are numbered as in proc(5). The second field is the command name in parentheses, which may
    // contain any character.
    let seconds = |number: usize| -> Option<f64> {
        Some(stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse::<f64>().ok()? / TICKS_PER_S)
    };
    let sum = |a: Option<f64>, b: Option<f64>| Some(a? + b?);
    let bytes = |key: &str| after(&status, key).map(|kib| kib * 1024.0);
    let started = sum(after(&read("/proc/stat"), "btime "), seconds(22));
    let files = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let files_max = after(&read("/proc/self/limits"), "Max open files");
    let mut page = Page::new(Format::OpenMetrics);
    for (name, kind, help, value) in [
        (
            "process_cpu_seconds_total",
            Kind::Counter,
            "Total user and system CPU time in seconds.",
            sum(seconds(14), seconds(15)),
        ),
        ("process_resident_memory_bytes", Kind::Gauge, "Resident memory.", bytes("VmRSS:")),
        ("process_virtual_memory_bytes", Kind::Gauge, "Virtual memory.", bytes("VmSize:")),
        (
            "process_start_time_seconds",
            Kind::Gauge,
            "Process start time in seconds since the Unix epoch.",
            started,
        ),
        ("process_open_fds", Kind::Gauge, "Number of open file descriptors.", files),
        ("process_max_fds", Kind::Gauge, "Maximum number of open file descriptors.", files_max),
    ] {
        if let Some(value) = value {
            page.family(name, kind, help).value(&[], value);
        }
    }
    let kubernetes = apiserver::KUBERNETES_VERSION;
    let version = format!("v{kubernetes}+kontiki{}", env!("CARGO_PKG_VERSION"));
    let mut labels: Vec<(&str, &str)> = ["major", "minor"].into_iter().zip(kubernetes.split('.')).collect();
    labels.push(("git_version", &version));
    page.family("kubernetes_build_info", Kind::Gauge, "Constant 1, labeled with the version.")
        .value(&labels, 1.0);
    text.push_str(page.end().trim_end_matches("# EOF\n"));
}
