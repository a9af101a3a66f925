//! The names of log levels.

/// The names that syslog and other languages have for levels. The filter would take them for targets, and log nothing.
const OTHER_NAMES: [(&str, &[&str]); 5] = [
    ("error", &["err", "crit", "critical", "fatal", "severe"]),
    ("warn", &["warning"]),
    ("info", &["notice", "information", "informational"]),
    ("debug", &["verbose"]),
    ("off", &["none"]),
];

/// `filter`, with tracing's names for its levels.
pub fn standard_levels(filter: &str) -> String {
    filter.split(',').map(str::trim).map(standard_directive).collect::<Vec<_>>().join(",")
}

/// One directive of a filter, `LEVEL` or `TARGET=LEVEL`, with tracing's name for its level.
fn standard_directive(directive: &str) -> String {
    let level_start = directive.rfind('=').map_or(0, |at| at + 1);
    let (target, level) = directive.split_at(level_start);
    for (standard, other_names) in OTHER_NAMES {
        if other_names.iter().any(|name| name.eq_ignore_ascii_case(level)) {
            return format!("{target}{standard}");
        }
    }
    directive.to_owned()
}
