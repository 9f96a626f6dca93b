//! Measurement of the process's resident memory.

/// Returns the current and peak resident memory in bytes (`VmRSS` and `VmHWM` in proc(5)). A value
/// that is unavailable is 0.
#[must_use]
pub fn resident_bytes() -> (u64, u64) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim_end_matches("kB").trim().parse::<u64>().ok()
    };
    let bytes = |name: &str| field(name).map_or(0, |kib| kib << 10);
    (bytes("VmRSS:"), bytes("VmHWM:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_nonzero_and_at_most_peak() {
        let (now, peak) = resident_bytes();
        assert!(now > 1 << 20 && peak >= now, "{now} {peak}");
    }
}
