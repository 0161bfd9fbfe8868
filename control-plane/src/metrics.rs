//! The metrics that a server adds to those of its API server: of the process, and the store's page.

use std::fs;

use futures::{FutureExt as _, future::BoxFuture};
use http_body_util::BodyExt as _;
use proto::prometheus::{Format, Kind, Page};
use tonic::{codegen::Service, service::Routes};

/// Ticks in a second in the times of `/proc`, on every Linux machine.
const TICKS_PER_S: f64 = 100.0;

/// Shows the process at `/metrics`, and the member of the store, if there is one, at `/metrics/etcd`.
pub(crate) struct Report(pub(crate) Option<Routes>);

impl apiserver::Report for Report {
    fn metrics(&self, text: &mut String) {
        write_process(text);
    }

    fn health(&self) -> Vec<(String, Result<(), String>)> {
        Vec::new()
    }

    fn component_metrics(&self, component: &str) -> Option<BoxFuture<'static, Option<String>>> {
        self.0.clone().filter(|_| component == "etcd").map(|routes| of_store(routes).boxed())
    }
}

async fn of_store(mut routes: Routes) -> Option<String> {
    let request = http::Request::get("/metrics").header("accept", "application/openmetrics-text");
    let request = request.body(tonic::body::Body::empty()).ok()?;
    // Routes are always ready.
    let answer = routes.call(request).await.ok().filter(|answer| answer.status().is_success())?;
    let page = answer.into_body().collect().await.ok()?.to_bytes();
    // The process is that of the API server, whose page has it.
    let is_shown = |line: &&str| {
        let name = if line.starts_with('#') { line.split(' ').nth(2) } else { Some(*line) };
        name.is_some_and(|name| !name.starts_with("process_"))
    };
    Some(String::from_utf8_lossy(&page).split_inclusive('\n').filter(is_shown).collect())
}

/// Appends `process_*` and `kubernetes_build_info` in the OpenMetrics text format, without `# EOF`. What the kernel does not tell is left out.
pub(crate) fn write_process(text: &mut String) {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let (stat, status) = (read("/proc/self/stat"), read("/proc/self/status"));
    let after = |text: &str, key: &str| -> Option<f64> {
        text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
    };
    // Numbered as in proc(5). The second field is a name in parentheses, which may contain anything.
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
        ("process_cpu_seconds_total", Kind::Counter, "Processor time.", sum(seconds(14), seconds(15))),
        ("process_resident_memory_bytes", Kind::Gauge, "Resident memory.", bytes("VmRSS:")),
        ("process_virtual_memory_bytes", Kind::Gauge, "Virtual memory.", bytes("VmSize:")),
        ("process_start_time_seconds", Kind::Gauge, "When the process started, since 1970.", started),
        ("process_open_fds", Kind::Gauge, "Open files.", files),
        ("process_max_fds", Kind::Gauge, "Files that may be open.", files_max),
    ] {
        if let Some(value) = value {
            page.family(name, kind, help).value(&[], value);
        }
    }
    let kubernetes = apiserver::KUBERNETES_VERSION;
    let version = format!("v{kubernetes}+kontiki{}", env!("CARGO_PKG_VERSION"));
    let mut labels: Vec<(&str, &str)> = ["major", "minor"].into_iter().zip(kubernetes.split('.')).collect();
    labels.push(("git_version", &version));
    page.family("kubernetes_build_info", Kind::Gauge, "The version, in the labels.").value(&labels, 1.0);
    text.push_str(page.end().trim_end_matches("# EOF\n"));
}
