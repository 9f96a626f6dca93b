//! Checks of the host: FUSE and the clock.

use std::process::{Command, Stdio};
use std::time::Duration;

use cairnfs_base::runtime::within;
use cairnfs_base::types::Timestamp;
use cairnfs_base::types::input::duration::format_duration;

use super::finding::{Check, Finding};

/// 2026-01-01T00:00:00Z. An earlier clock predates this program, so it was never set.
const EARLIEST_TIME_S: i64 = 1_767_225_600;
/// Time by which the newest checkpoint may be in the future. Another host may have written it.
const CLOCK_TOLERANCE_S: i64 = 300;
const TIMEDATECTL_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) const CLOCK_FIX: &str =
    "turn on time synchronisation, for example with `sudo timedatectl set-ntp true`";

/// Checks that this user can mount a FUSE filesystem.
pub(super) fn fuse() -> Finding {
    match cairnfs_vfs::fuse::check_support() {
        Ok(()) => Check("FUSE").ok("this user can mount"),
        Err(missing) => Check("FUSE").problem(missing.cause, missing.fix),
    }
}

/// Asks systemd whether the clock is synchronised. Returns `None` on a host without systemd.
pub(super) fn is_clock_synchronised() -> Option<bool> {
    let query = || {
        let mut command = Command::new("timedatectl");
        command.args(["show", "--property=NTPSynchronized", "--value"]).stdin(Stdio::null());
        command.output().ok()
    };
    let Ok(Some(Some(output))) = within(TIMEDATECTL_TIMEOUT, query) else { return None };
    match output.stdout.trim_ascii() {
        b"yes" => Some(true),
        b"no" => Some(false),
        _ => None,
    }
}

/// Checks `now` against the time at which the volume was `last_written`.
pub(super) fn clock(
    now: Timestamp,
    last_written: Option<Timestamp>,
    synchronised: Option<bool>,
) -> Finding {
    let check = Check("clock");
    let behind_s = last_written.map_or(0, |time| time.seconds.saturating_sub(now.seconds));
    if now.seconds < EARLIEST_TIME_S {
        return check.problem("the date is before 2026, so the clock is not set", CLOCK_FIX);
    }

    if behind_s > CLOCK_TOLERANCE_S {
        let behind = format_duration(Duration::from_secs(behind_s.unsigned_abs()));
        let detail = format!(
            "the volume was last written {behind} in the future: this clock or the writer's is wrong"
        );
        return check.problem(detail, CLOCK_FIX);
    }

    match synchronised {
        Some(true) => check.ok("synchronised"),
        Some(false) => check.warning(
            "not synchronised; object stores reject requests from a clock that has drifted",
            CLOCK_FIX,
        ),
        None => check.ok("the date is plausible; timedatectl is not available to check more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::doctor::finding::Outcome;

    #[test]
    fn clock_is_checked_against_the_volume_and_ntp() {
        let at = |seconds| Timestamp { seconds: EARLIEST_TIME_S + seconds, nanoseconds: 0 };
        assert_eq!(clock(at(-1), None, Some(true)).outcome, Outcome::Problem);
        assert_eq!(clock(at(0), Some(at(60)), None).outcome, Outcome::Ok);
        assert_eq!(clock(at(0), None, Some(false)).outcome, Outcome::Warning);
        let behind = clock(at(0), Some(at(7200)), Some(true));
        assert_eq!(behind.outcome, Outcome::Problem);
        assert!(behind.detail.contains("2h in the future"), "{}", behind.detail);
    }
}
