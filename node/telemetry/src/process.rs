//! Resource usage of this process and the state of its runtime, read at each scrape.
//!
//! The names `process_*` are those of Prometheus' own client libraries, so that generic dashboards and alerts work. They exist
//! on Linux only.

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{counter::ConstCounter, gauge::ConstGauge},
};
use std::{
    fmt::Error,
    fs,
    sync::{Arc, OnceLock},
};
use tokio::runtime::{Handle, RuntimeMetrics};

/// The collector, with the node's runtimes once they are known.
#[derive(Debug)]
pub(super) struct ProcessCollector {
    pub(super) runtimes: Arc<OnceLock<Vec<RuntimeMetrics>>>,
}

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        if let Some(usage) = ProcessUsage::read() {
            usage.encode(&mut encoder)?;
        }
        match (self.runtimes.get(), Handle::try_current()) {
            (Some(runtimes), _) => encode_runtimes(runtimes, &mut encoder),
            (None, Ok(runtime)) => encode_runtimes(&[runtime.metrics()], &mut encoder),
            // Outside of a runtime there is nothing to report.
            (None, Err(_)) => Ok(()),
        }
    }
}

/// The memory of this process in RAM; 0 without `/proc`.
pub fn resident_bytes() -> usize {
    // Unlike `stat`, this needs no page size, for which rustix crashes under Valgrind.
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    1024 * field.and_then(|kibibytes| kibibytes.trim().parse::<usize>().ok()).unwrap_or_default()
}

/// Figures from `/proc`, see proc_pid_stat(5).
#[derive(Debug, PartialEq)]
struct ProcessUsage {
    cpu_seconds: f64,
    resident_bytes: u64,
    virtual_bytes: u64,
    threads: u64,
    /// Start time, as Unix time.
    started: f64,
    open_files: u64,
    /// `None` for no limit.
    files_limit: Option<u64>,
}

impl ProcessUsage {
    fn read() -> Option<Self> {
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        let stat = Stat::parse(&stat)?;
        let system = fs::read_to_string("/proc/stat").ok()?;
        let booted: f64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
        // One of the entries is the directory itself, open while it is read.
        let open_files = fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1) as u64;
        let ticks = rustix::param::clock_ticks_per_second() as f64;
        Some(Self {
            cpu_seconds: stat.cpu_ticks as f64 / ticks,
            resident_bytes: stat.resident_pages.saturating_mul(rustix::param::page_size() as u64),
            virtual_bytes: stat.virtual_bytes,
            threads: stat.threads,
            started: booted + stat.started_ticks as f64 / ticks,
            open_files,
            files_limit: rustix::process::getrlimit(rustix::process::Resource::Nofile).current,
        })
    }

    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let counter = ConstCounter::new(self.cpu_seconds);
        encode_metric(
            encoder,
            "process_cpu_seconds",
            "CPU time of this process, user and system.",
            &counter,
        )?;
        for (name, help, value) in [
            ("process_resident_memory_bytes", "Memory of this process in RAM.", self.resident_bytes),
            ("process_virtual_memory_bytes", "Address space of this process.", self.virtual_bytes),
            ("process_threads", "Threads of this process.", self.threads),
            ("process_open_fds", "Open file descriptors, including connections.", self.open_files),
        ] {
            encode_metric(encoder, name, help, &gauge(value))?;
        }
        if let Some(limit) = self.files_limit {
            encode_metric(
                encoder,
                "process_max_fds",
                "Limit of open file descriptors (LimitNOFILE).",
                &gauge(limit),
            )?;
        }
        let help = "Start time of this process, as Unix time.";
        encode_metric(encoder, "process_start_time_seconds", help, &ConstGauge::new(self.started))
    }
}

/// The required fields of `/proc/self/stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    cpu_ticks: u64,
    threads: u64,
    started_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl Stat {
    fn parse(text: &str) -> Option<Self> {
        // The second field is the program's name in parentheses, which may contain any character.
        let (_, rest) = text.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        // The manual counts from one; `rest` begins with the third field.
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self {
            cpu_ticks: field(14)? + field(15)?,
            threads: field(20)?,
            started_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

fn encode_runtimes(runtimes: &[RuntimeMetrics], encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
    let sum = |count: fn(&RuntimeMetrics) -> usize| runtimes.iter().map(count).sum::<usize>();
    let workers = || {
        runtimes.iter().flat_map(|runtime| (0..runtime.num_workers()).map(move |worker| (runtime, worker)))
    };
    for (name, help, value) in [
        (
            "p2p_runtime_workers",
            "Threads that run tasks, including call threads.",
            sum(RuntimeMetrics::num_workers),
        ),
        ("p2p_runtime_tasks", "Live tasks.", sum(RuntimeMetrics::num_alive_tasks)),
        (
            "p2p_runtime_queue_depth",
            "Tasks in the shared queue that wait for a worker thread.",
            sum(RuntimeMetrics::global_queue_depth),
        ),
    ] {
        encode_metric(encoder, name, help, &gauge(value as u64))?;
    }
    let parks: u64 = workers().map(|(runtime, worker)| runtime.worker_park_count(worker)).sum();
    let help = "Times that a worker thread went to sleep; in an idle node, the number of its wake-ups.";
    encode_metric(encoder, "p2p_runtime_parks", help, &ConstCounter::<u64>::new(parks))?;
    let busy =
        workers().map(|(runtime, worker)| runtime.worker_total_busy_duration(worker).as_secs_f64()).sum();
    let help = "Total time that the worker threads were busy.";
    encode_metric(encoder, "p2p_runtime_busy_seconds", help, &ConstCounter::<f64>::new(busy))?;
    // Each call thread has a runtime; the main one comes last.
    let call_threads = runtimes.split_last().map_or(&[][..], |(_, others)| others);
    let help = "Those of the worker threads that serve only calls.";
    encode_metric(encoder, "p2p_call_threads", help, &gauge(call_threads.len() as u64))?;
    let busy = call_threads.iter().map(|runtime| runtime.worker_total_busy_duration(0).as_secs_f64()).sum();
    encode_metric(
        encoder,
        "p2p_call_threads_busy_seconds",
        "Total time that the call threads were busy.",
        &ConstCounter::<f64>::new(busy),
    )
}

fn gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

fn encode_metric(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &impl EncodeMetric,
) -> Result<(), Error> {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_are_those_of_the_manual_whatever_the_program_is_called() {
        let text =
            "42 (p2p) node) S 1 42 42 0 -1 4194560 900 0 0 0 150 50 7 8 20 0 11 0 4000 123456 789 18446 1 1";
        let expected = Stat {
            cpu_ticks: 200,
            threads: 11,
            started_ticks: 4000,
            virtual_bytes: 123_456,
            resident_pages: 789,
        };
        assert_eq!(Stat::parse(text), Some(expected));
        assert_eq!(Stat::parse("42 (p2p-node) S 1"), None);
    }

    #[test]
    fn this_process_is_measured() {
        let before = ProcessUsage::read().expect("Linux");
        let files: Vec<_> = (0..10).map(|_| fs::File::open("/proc/self/stat").expect("opened")).collect();
        let usage = ProcessUsage::read().expect("Linux");
        // Other tests of this binary open and close files at the same time.
        assert!(usage.open_files >= files.len() as u64, "{usage:?}");
        assert!(usage.files_limit.is_none_or(|limit| limit >= usage.open_files), "{usage:?}");
        assert!(usage.resident_bytes > 1 << 20 && usage.virtual_bytes >= usage.resident_bytes, "{usage:?}");
        assert!(usage.threads >= 1 && usage.cpu_seconds >= before.cpu_seconds, "{usage:?}");
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a time");
        let age = now.as_secs_f64() - usage.started;
        assert!((-2.0..86_400.0).contains(&age), "started {age} s ago: {usage:?}");
    }
}
