//! Describes the outage of a backend: how long it has lasted, its effect on files, and its cause.
//!
//! The text names only the files with the fewest reachable copies, and says when they get new ones.
//! It is computed from the coverage counters, so its cost does not depend on the number of files.

use std::time::Duration;

use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::{Timestamp, counted};
use cairnfs_metadata::{Holders, Namespace};

use crate::backend::status::BackendStatus;
use crate::machine::{DomainSet, Locations};
use crate::policy::Policy;

/// Maximum length of a [`short_cause`], in characters.
const MAX_CAUSE_CHARS: usize = 100;

/// The state and settings that determine the effect of an outage.
pub struct OutageContext<'a> {
    pub namespace: &'a Namespace,
    pub locations: &'a Locations,
    /// The volume's policy. Policies of single directories are not considered.
    pub policy: &'a Policy,
    /// The time for which the copies on an unreachable backend still count.
    pub grace: Duration,
    /// Whether lost copies are replaced without `cairn heal`.
    pub automatic: bool,
    /// Whether the replication queue is paused.
    pub paused: bool,
    pub now: Timestamp,
}

impl OutageContext<'_> {
    /// Returns one sentence with the outage's duration, the worst-affected files, and when their
    /// copies are replaced. Reads only counters.
    pub fn sentence(&self, backend: &BackendStatus) -> String {
        let since = backend.away_since.map_or(self.now.seconds, |since| since.seconds);
        let elapsed = self.now.seconds.saturating_sub(since).try_into().unwrap_or(0);
        let elapsed = Duration::from_secs(elapsed);
        let opening =
            format!("Backend \"{}\" has been unreachable for {}", backend.id, rough(elapsed));

        let coverage = self.namespace.holdings.coverage();
        let is_affected = |holders: &Holders, reachable: usize| {
            holders.copies.iter().any(|copy| copy.id == backend.id)
                && self.reachable_domains(holders).len() == reachable
        };

        // Find the lowest number of reachable copies that any file on the backend has.
        let worst = (0..self.locations.all.len())
            .map(|reachable| (reachable, coverage.files(|holders| is_affected(holders, reachable))))
            .find(|(_, files)| *files > 0);
        let Some((reachable, files)) = worst else {
            return format!("{opening}; it holds no copies.");
        };
        let files = counted(files, "file has", "files have");
        if reachable == 0 {
            return format!("{opening}; {files} no reachable copy.");
        }

        let replaceable =
            coverage.files(|holders| is_affected(holders, reachable) && self.has_spare(holders));
        let outlook = if reachable >= usize::from(self.policy.target) {
            "no new copies are needed".to_owned()
        } else if replaceable == 0 {
            "no other backend can take new copies".to_owned()
        } else {
            self.replacement_schedule(backend, elapsed)
        };

        let copies = counted(reachable as u64, "reachable copy", "reachable copies");
        let only = if reachable < usize::from(self.policy.target) { "only " } else { "" };
        format!("{opening}; {files} {only}{copies}; {outlook}.")
    }

    /// Says when the copies on a backend that has been unreachable for `elapsed` are replaced.
    fn replacement_schedule(&self, backend: &BackendStatus, elapsed: Duration) -> String {
        if self.paused {
            "new copies wait for `cairn queue resume`".to_owned()
        } else if backend.given_up {
            "new copies are being made".to_owned()
        } else if self.automatic {
            format!("new copies start in {}", rough(self.grace.saturating_sub(elapsed)))
        } else {
            "new copies wait for `cairn heal`".to_owned()
        }
    }

    /// Returns the detail of the `backend_down` alarm: the sentence, followed by the cause.
    pub fn alarm_detail(&self, backend: &BackendStatus) -> String {
        let sentence = self.sentence(backend);
        if backend.last_error.is_empty() {
            return sentence.trim_end_matches('.').to_owned();
        }
        format!("{sentence} Cause: {}", short_cause(&backend.last_error))
    }

    fn reachable_domains(&self, holders: &Holders) -> DomainSet {
        let mut domains = DomainSet::default();
        for index in holders.copies.iter().filter_map(|copy| self.locations.number(&copy.id)) {
            let location = self.locations.all.get(index);
            if location.is_some_and(|location| location.readable && location.holds_copies()) {
                domains.insert(self.locations.domain(index, self.policy.distinct));
            }
        }
        domains
    }

    /// Returns whether a failure domain without a reachable copy could accept one.
    fn has_spare(&self, holders: &Holders) -> bool {
        let held = self.reachable_domains(holders);
        self.locations.reachable(&held, 0, self.policy) > held.len()
    }
}

/// Formats a duration, without its seconds from one minute on.
pub fn rough(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let seconds = if seconds < 60 { seconds } else { seconds - seconds % 60 };
    format_duration(Duration::from_secs(seconds))
}

/// Splits a backend's error message, which has the form `context: cause: root cause; hint`, into
/// its chain of causes and its hint. The released `BackendError::message` and
/// `BackendStatus::last_error` have both in one text.
fn split_hint(message: &str) -> (&str, Option<&str>) {
    match message.split_once("; ") {
        Some((chain, hint)) => (chain, Some(hint)),
        None => (message, None),
    }
}

/// Returns the root cause in a backend's error message.
fn short_cause(message: &str) -> String {
    let (chain, _) = split_hint(message);
    let chain = chain.split_once(" (os error ").map_or(chain, |(chain, _)| chain);
    let mut causes = chain.rsplit(": ");
    let cause = match (causes.next().unwrap_or_default(), causes.next()) {
        // A single word, such as `UnknownIssuer`, needs its context.
        (last, Some(context)) if !last.contains(' ') => format!("{context}: {last}"),
        (last, _) => last.to_owned(),
    };
    match cause.char_indices().nth(MAX_CAUSE_CHARS) {
        Some((end, _)) => format!("{}...", &cause[..end]),
        None => cause,
    }
}

/// Like [`short_cause`], followed by the message's hint if it has one.
pub fn cause_and_hint(message: &str) -> String {
    let (_, hint) = split_hint(message);
    match hint {
        Some(hint) => format!("{}; {hint}", short_cause(message)),
        None => short_cause(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_chain_is_reduced_to_its_root_cause() {
        let refused = "cannot read the marker of s3://b/x at 127.0.0.1:9: error sending request: \
                       tcp connect error: Connection refused (os error 111); check the endpoint";
        assert_eq!(short_cause(refused), "Connection refused");
        assert_eq!(cause_and_hint(refused), "Connection refused; check the endpoint");
        assert_eq!(
            short_cause("cannot list: invalid peer certificate: UnknownIssuer"),
            "invalid peer certificate: UnknownIssuer"
        );
        assert_eq!(short_cause("timeout"), "timeout");
        assert_eq!(short_cause(&"é ".repeat(500)).chars().count(), MAX_CAUSE_CHARS + 3);
    }

    #[test]
    fn long_durations_omit_seconds() {
        let shown = [45, 125, 3725].map(|seconds| rough(Duration::from_secs(seconds)));
        assert_eq!(shown, ["45s", "2m", "1h 2m"]);
    }
}
