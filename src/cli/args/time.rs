//! Guards against a time that was typed in the local time zone, and is read as UTC.

use std::time::SystemTime;

use cairnfs_base::types::Timestamp;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::{civil_time, local_time, rfc3339};
use cairnfs_base::types::input::zoneless::ZonelessTime;
use cairnfs_volume::protocol::operations::past::ResolveTime;
use jiff::tz::TimeZone;

use crate::cli::client::Target;
use crate::cli::output::{Output, print_stderr};

/// Compares the two readings of a time without a zone: as UTC, and in the local `zone`.
///
/// Returns `None` if `text` is not such a time or both readings agree, and otherwise a note for the
/// user. Fails if only the UTC reading lies in the future, since local time was then likely meant.
fn compare_readings(text: &str, zone: &TimeZone, now: Timestamp) -> Result<Option<String>> {
    let Some(civil) = civil_time(text) else { return Ok(None) };
    let Ok(utc) = civil.to_zoned(TimeZone::UTC) else { return Ok(None) };
    let Ok(local) = civil.to_zoned(zone.clone()) else { return Ok(None) };
    let utc_s = utc.timestamp().as_second();
    let local_s = local.timestamp().as_second();
    if utc_s == local_s {
        return Ok(None);
    }

    let as_local = local_time(&rfc3339(Timestamp { seconds: utc_s, nanoseconds: 0 }));
    let reading =
        format!("{} has no time zone, so it is read as UTC, which is {as_local}", text.trim());
    let advice = format!("for local time, write '{}'", local.strftime("%F %T %:z"));
    if utc_s > now.seconds && local_s <= now.seconds {
        return Err(usage(format!("{reading} and in the future")).with_hint(advice));
    }
    Ok(Some(format!("{reading}; {advice}")))
}

/// Prepares an argument that selects a restore point or a snapshot of `target`. A time without a
/// zone gets one, or is refused if it selects different states as UTC and in this process's zone.
pub(in crate::cli) fn state_selector(target: &Target, at: &str, output: &Output) -> Result<String> {
    let now = Timestamp::from_system(SystemTime::now());
    match ZonelessTime::parse(at, Some(&TimeZone::system()), now) {
        Some(time) => target.call(&ResolveTime { time }, output),
        None => Ok(at.to_owned()),
    }
}

/// Checks a time that filters a listing, and so is read as UTC.
pub(in crate::cli) fn check_time_zone(text: Option<&str>) -> Result<()> {
    let Some(text) = text else { return Ok(()) };
    let now = Timestamp::from_system(SystemTime::now());
    if let Some(note) = compare_readings(text, &TimeZone::system(), now)? {
        print_stderr(format_args!("cairn: {note}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_times_without_a_zone_get_both_readings() {
        let east = TimeZone::fixed(jiff::tz::offset(1));
        // 1970-01-02 10:00 UTC, which is 11:00 in that zone.
        let now = Timestamp { seconds: 34 * 3600, nanoseconds: 0 };
        let compare = |text| compare_readings(text, &east, now);
        for text in
            ["2h", "auto-3", "1970-01-02T10:30Z", "1970-01-02 10:30 +01:00", "1970-01-02 9:00 UTC"]
        {
            assert_eq!(compare(text), Ok(None), "{text}");
        }

        assert!(
            compare("1970-01-02 09:30").unwrap().unwrap().contains("'1970-01-02 09:30:00 +01:00'")
        );
        assert!(compare("1970-01-02 10:30").unwrap_err().to_string().contains("in the future"));
        assert!(compare("1970-01-02 12:00").unwrap().is_some());
        assert_eq!(compare_readings("1970-01-02 10:30", &TimeZone::UTC, now), Ok(None));
    }
}
