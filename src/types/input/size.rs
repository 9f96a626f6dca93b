//! Parses sizes and transfer rates.

use super::number::Decimal;
use crate::types::error::{Result, usage};

pub(crate) const SIZE_SYNTAX: &str =
    "use a number with B, KB, KiB, MB, MiB, GB, GiB, TB, TiB, PB or PiB, such as 1.5TiB";

/// Returns the bytes in a lower-case unit. `k`, `ki` and `kib` are binary; `kb` is decimal.
fn unit_bytes(unit: &str) -> Option<u64> {
    const PREFIXES: [(&str, &str, &str); 5] = [
        ("k", "kilo", "kibi"),
        ("m", "mega", "mebi"),
        ("g", "giga", "gibi"),
        ("t", "tera", "tebi"),
        ("p", "peta", "pebi"),
    ];

    let word = unit.strip_suffix("bytes").or_else(|| unit.strip_suffix("byte"));
    if matches!(unit, "" | "b") || word == Some("") {
        return Some(1);
    }

    (1..).zip(PREFIXES).find_map(|(power, (letter, decimal, binary))| {
        let rest = unit.strip_prefix(letter);
        if matches!(rest, Some("" | "i" | "ib")) || word == Some(binary) {
            Some(1024_u64.pow(power))
        } else if rest == Some("b") || word == Some(decimal) {
            Some(1000_u64.pow(power))
        } else {
            None
        }
    })
}

/// Parses a size into bytes. The error is the cause alone.
pub(crate) fn size_in_bytes(text: &str) -> Result<u64, &'static str> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    if number.is_empty() {
        return Err(SIZE_SYNTAX);
    }

    let factor = unit_bytes(unit).ok_or(SIZE_SYNTAX)?;
    Decimal::parse(number.trim_end(), factor > 1)?.times(factor)
}

/// Parses a rate into bytes per second: a size with an optional `/s`, or bits as in `100Mbit/s`.
pub(crate) fn parse_rate(text: &str) -> Result<u64> {
    let text = text.trim();
    let lower = text.to_ascii_lowercase();
    let size = match lower.split_once('/') {
        Some((size, per)) if matches!(per.trim(), "s" | "sec" | "second") => size.trim_end(),
        _ => &lower,
    };
    let bytes = if size.ends_with("bps") {
        Err("bps can mean bits or bytes; write Mbit/s or MB/s")
    } else if let Some(bits) = size.strip_suffix("bit").or_else(|| size.strip_suffix("bits")) {
        size_in_bytes(&format!("{bits}b")).map(|bits| bits / 8)
    } else {
        size_in_bytes(size)
    };

    bytes
        .map_err(|cause| {
            let cause =
                if cause == SIZE_SYNTAX { "use a size per second, such as 10MiB/s" } else { cause };
            format!("`{text}` is not a rate: {cause}")
        })
        .map_err(usage)
}
