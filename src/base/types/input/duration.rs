//! Parses and formats durations.

use std::time::Duration;

use super::number::{NumberError, parse_count};
use crate::types::error::{Result, usage};

/// Why a text is not a duration.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(super) enum DurationError {
    #[error("use a number and a unit, as in 90s, 15m, 2h or 7d")]
    Syntax,
    #[error("M is ambiguous here; write min or months")]
    AmbiguousUnit,
    #[error("it is too large or too precise")]
    Overflow,
    #[error(transparent)]
    Number(#[from] NumberError),
}

/// Parses a duration with units, such as `90s`, `1.5 Hours` or `1h 30m`. Units ignore case, except
/// that `M` is months and `m` is minutes.
pub fn parse_duration(text: &str) -> Result<Duration> {
    let text = text.trim();
    parse_with_units(text).map_err(|cause| usage(format!("`{text}` is not a duration: {cause}")))
}

/// Like [`parse_duration`], for a setting whose unit is seconds: a bare number is accepted.
pub fn parse_seconds(text: &str) -> Result<Duration> {
    if text.contains(char::is_alphabetic) || text.trim().is_empty() {
        return parse_duration(text);
    }

    let count_error = match parse_count(text) {
        Ok(seconds) => return Ok(Duration::from_secs(seconds)),
        Err(error) => error,
    };

    // Accept a fraction such as `1.5`, but not `1.500`, whose point may separate thousands.
    let text = text.trim();
    let is_unambiguous = text.split_once('.').is_some_and(|(_, places)| places.len() < 3);
    if !is_unambiguous {
        return Err(count_error);
    }
    parse_with_units(&format!("{text}s")).map_err(|_| count_error)
}

/// Like [`parse_duration`], for text that is already trimmed. The error is only the cause.
pub(super) fn parse_with_units(text: &str) -> Result<Duration, DurationError> {
    if text.starts_with('-') {
        return Err(NumberError::Negative.into());
    }
    if text == "0" {
        return Ok(Duration::ZERO);
    }

    let terms = split_terms(text)?;
    let join_terms = |convert_unit: fn(&str) -> String| -> String {
        terms.iter().flat_map(|term| [term.number.clone(), convert_unit(term.unit)]).collect()
    };
    // Try the units as written first, where `M` and `m` differ, and then in lower case.
    if let Ok(duration) = humantime::parse_duration(&join_terms(str::to_owned)) {
        return Ok(duration);
    }

    // In `1H30M`, the neighbouring unit shows that `M` is minutes. In `1Y2M`, nothing does.
    let has_clock_unit = terms.iter().any(|term| term.unit.starts_with(['h', 'H', 's', 'S']));
    match humantime::parse_duration(&join_terms(str::to_lowercase)) {
        Ok(_) if !has_clock_unit && terms.iter().any(|term| term.unit == "M") => {
            Err(DurationError::AmbiguousUnit)
        }
        Ok(duration) => Ok(duration),
        Err(humantime::DurationError::NumberOverflow) => Err(DurationError::Overflow),
        Err(_) => Err(DurationError::Syntax),
    }
}

/// One number of a duration, with its unit.
struct Term<'t> {
    number: String,
    unit: &'t str,
}

/// Splits a duration into numbers and their units. Spaces, commas and `and` may separate terms.
fn split_terms(text: &str) -> Result<Vec<Term<'_>>, DurationError> {
    let mut terms = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic).unwrap_or(rest.len()));
        let unit_end = tail.find(|c: char| !c.is_alphabetic()).unwrap_or(tail.len());
        let number = number.trim();
        let (unit, tail) = tail.split_at(unit_end);
        if number.contains(',') {
            return Err(NumberError::AmbiguousComma.into());
        }

        // `humantime` would read `1 5h` as 15 hours.
        if number.is_empty() || unit.is_empty() || number.contains(char::is_whitespace) {
            return Err(DurationError::Syntax);
        }

        // The leading zero turns `.5` into `0.5`.
        terms.push(Term { number: format!("0{number}"), unit });
        rest = tail.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
        rest = rest.strip_prefix("and ").unwrap_or(rest);
    }

    Ok(terms)
}

/// Formats a duration with its two largest units: `45s`, `2m 5s`, `3d 4h`.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let parts = [
        (seconds / 86_400, 'd'),
        (seconds / 3600 % 24, 'h'),
        (seconds / 60 % 60, 'm'),
        (seconds % 60, 's'),
    ];
    let largest = parts.iter().skip_while(|(count, _)| *count == 0).take(2);
    let shown: Vec<String> = largest
        .filter(|(count, _)| *count > 0)
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    if shown.is_empty() { "0s".into() } else { shown.join(" ") }
}
