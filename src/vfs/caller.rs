//! The credentials of the process behind a request.

/// A process on this machine. The IDs are absent only on an idmapped mount, which is not negotiated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub pid: u32,
}

impl Caller {
    /// Returns a field of the status file (proc(5)), or an empty string if the process has exited.
    fn status(self, key: &str) -> String {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim().to_owned()
    }

    pub fn is_root(self) -> bool {
        self.uid == Some(0)
    }

    /// Returns the primary and the supplementary groups.
    pub fn groups(self) -> Vec<u32> {
        let listed = self.status("Groups:");
        self.gid
            .into_iter()
            .chain(listed.split_whitespace().filter_map(|word| word.parse().ok()))
            .collect()
    }

    /// Returns whether setuid and setgid survive a change by this process (`CAP_FSETID` in
    /// capabilities(7)). Root inside a container counts as an ordinary user.
    pub fn keeps_privileges(self) -> bool {
        const FSETID: u64 = 1 << 4;
        self.is_root()
            && u64::from_str_radix(&self.status("CapEff:"), 16).unwrap_or(0) & FSETID != 0
    }
}
