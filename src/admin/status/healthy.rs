//! The summary of a volume whose state is `ok`.

use cairnfs_base::types::{ByteSize, counted, grouped};

/// The counts behind the summary of a volume whose state is `ok`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct HealthySummary {
    pub files: u64,
    pub has_ignored_files: bool,
    /// Pins with a replica that its backend acknowledged but that has not been read back.
    pub unverified: u64,
    /// Target replica count of the volume's policy.
    pub target: usize,
    /// Failure domains that hold a verified replica of every pin.
    pub complete_domains: usize,
    /// Bytes written but not yet committed.
    pub uncommitted_bytes: u64,
}

impl HealthySummary {
    pub fn sentence(self) -> String {
        if self.files == 0 && self.has_ignored_files {
            return "All files are ignored.".to_owned();
        }
        if self.files == 0 {
            return "There are no files yet.".to_owned();
        }

        let subject = match self.files {
            1 => "The only file has".to_owned(),
            files => format!("All {} files have", grouped(files)),
        };
        let sentence = if self.complete_domains >= self.target.max(1) {
            format!(
                "{subject} {}",
                counted(self.complete_domains as u64, "verified copy", "verified copies")
            )
        } else if self.unverified > 0 {
            let unverified = counted(self.unverified, "has", "have");
            format!("{subject} the copies that the policy requires; {unverified} unverified copies")
        } else {
            format!("{subject} the copies that the policy requires, and all are verified")
        };
        if self.uncommitted_bytes == 0 {
            return sentence + ".";
        }
        format!(
            "{sentence}. {} were just written and are not counted yet.",
            ByteSize(self.uncommitted_bytes)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_summary_counts_verified_copies() {
        let healthy = HealthySummary {
            files: 41_203,
            target: 3,
            complete_domains: 3,
            ..HealthySummary::default()
        };
        let sentence = |change: &dyn Fn(&mut HealthySummary)| {
            let mut facts = healthy;
            change(&mut facts);
            facts.sentence()
        };
        assert_eq!(sentence(&|_| ()), "All 41,203 files have 3 verified copies.");
        assert_eq!(sentence(&|f| f.files = 0), "There are no files yet.");

        let single = |f: &mut HealthySummary| (f.files, f.complete_domains, f.target) = (1, 1, 1);
        assert_eq!(sentence(&single), "The only file has 1 verified copy.");
        assert_eq!(
            sentence(&|f| f.complete_domains = 1),
            "All 41,203 files have the copies that the policy requires, and all are verified."
        );
        assert_eq!(
            sentence(&|f| (f.complete_domains, f.unverified) = (2, 7)),
            "All 41,203 files have the copies that the policy requires; 7 have unverified copies."
        );
        assert!(
            sentence(&|f| f.uncommitted_bytes = 4096)
                .ends_with("copies. 4.0 KiB were just written and are not counted yet.")
        );
    }
}
