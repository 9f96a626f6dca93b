//! Parses and formats durations.

use std::time::Duration;

/// Parses a duration with units, such as `90s`, `2 Hours` or `1h 30m`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    humantime::parse_duration(text)
        .or_else(|_| humantime::parse_duration(&text.to_lowercase()))
        .map_err(|_| {
            format!("`{text}` is not a duration: use a number and a unit, as in 90s or 2h")
        })
}

/// Like [`parse_duration`], for a setting whose unit is seconds: a bare number is accepted.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    text.trim().parse().map(Duration::from_secs).or_else(|_| parse_duration(text))
}

/// Formats a duration with its two largest units: `45s`, `2m 5s`, `3d 4h`.
pub(crate) fn format_duration(duration: Duration) -> String {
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
