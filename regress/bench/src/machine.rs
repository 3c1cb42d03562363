//! The machine that the benchmark runs on.

use std::fs;

/// The hardware, the software and the present load, as a list in Markdown.
pub fn describe(postgres: &str) -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let memory = field("/proc/meminfo", "MemTotal:")
        .split_whitespace()
        .next()
        .and_then(|kilobytes| kilobytes.parse::<u64>().ok())
        .map_or(0, |kilobytes| kilobytes.div_ceil(1024 * 1024));
    let name = field("/proc/cpuinfo", "model name");
    let name = name.trim_start_matches([':', ' ', '\t']);
    let os = field("/etc/os-release", "PRETTY_NAME=");
    let kernel = read("/proc/sys/kernel/osrelease");
    let load = read("/proc/loadavg");
    format!(
        "- {cores} cores of {name}, {memory} GiB of memory.\n\
         - {}, Linux {}.\n\
         - {postgres}.\n\
         - Load average before the run: {}.",
        os.trim_matches('"'),
        kernel.trim(),
        load.split(' ').next().unwrap_or("?")
    )
}

/// What follows `key` in the first line of `path` that starts with it.
fn field(path: &str, key: &str) -> String {
    let text = read(path);
    text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or("?").trim().to_owned()
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}
