//! Credentials of the calling process that a FUSE request does not carry.

use fuser::Request;

/// Returns a field of a process's status file (proc(5)), or an empty string if the process has
/// exited.
fn status_of(pid: u32, key: &str) -> String {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim().to_owned()
}

/// Returns the supplementary groups of a process.
pub(super) fn supplementary_groups(pid: u32) -> Vec<u32> {
    status_of(pid, "Groups:").split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Returns whether setuid and setgid survive a change by this process (`CAP_FSETID` in
/// capabilities(7)). Root inside a container counts as an ordinary user.
pub(super) fn keeps_privileges(request: &Request) -> bool {
    const FSETID: u64 = 1 << 4;
    let held = || u64::from_str_radix(&status_of(request.pid(), "CapEff:"), 16).unwrap_or(0);
    request.uid() == Some(0) && held() & FSETID != 0
}
