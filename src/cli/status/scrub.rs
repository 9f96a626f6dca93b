//! Words the state of a backend's scrub for `cairn status`.

use cairnfs_base::types::{ByteSize, counted};
use cairnfs_volume::protocol::operations::status::scrub::ScrubStatus;

const SECONDS_PER_DAY: u64 = 86_400;
const DAYS_PER_MONTH: u64 = 30;
/// Longer times are given in months.
const MAX_DAYS: u64 = 90;

fn describe_days(days: u64) -> String {
    match days {
        0 => "less than a day".to_owned(),
        1..=MAX_DAYS => counted(days, "day", "days"),
        _ => counted(days / DAYS_PER_MONTH, "month", "months"),
    }
}

pub(super) fn describe_scrub(scrub: &ScrubStatus, now_s: i64) -> String {
    let age_s = u64::try_from(now_s.saturating_sub(scrub.oldest_unread)).unwrap_or(0);
    let age = describe_days(age_s / SECONDS_PER_DAY);
    let round = match (scrub.round_days.map(describe_days), scrub.budget_bytes) {
        (None, _) => "the scrub reads nothing".to_owned(),
        (Some(time), None) => format!("a round takes {time}"),
        (Some(time), Some(budget)) => {
            format!("a round takes {time} at {} a month", ByteSize(budget))
        }
    };
    format!("{}: the oldest copy has been unread for {age}; {round}", scrub.backend)
}
