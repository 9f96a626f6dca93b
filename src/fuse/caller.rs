//! What a request does not say of the process that made it.

use fuser::Request;

/// A line of a process's status (proc(5)); empty for one that is gone.
fn status_of(pid: u32, key: &str) -> String {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim().to_owned()
}

/// The groups of a process besides its own.
pub(super) fn supplementary_groups(pid: u32) -> Vec<u32> {
    status_of(pid, "Groups:").split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Whether setuid and setgid outlive a change by this process (`CAP_FSETID` of
/// capabilities(7)). Root of a container is another user here.
pub(super) fn keeps_privileges(request: &Request) -> bool {
    const FSETID: u64 = 1 << 4;
    let held = || u64::from_str_radix(&status_of(request.pid(), "CapEff:"), 16).unwrap_or(0);
    request.uid() == Some(0) && held() & FSETID != 0
}
