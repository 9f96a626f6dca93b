//! Parses sizes and transfer rates.

use super::number::{Decimal, NumberError, Quantity};
use crate::types::error::{Result, usage};

/// Why a text is not a size.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum SizeError {
    #[error("use a number with B, KB, KiB, MB, MiB, GB, GiB, TB, TiB, PB or PiB, such as 1.5TiB")]
    Syntax,
    #[error(transparent)]
    Number(#[from] NumberError),
}

/// Returns the bytes in a lower-case unit. `k`, `ki` and `kib` are binary; `kb` is decimal.
fn unit_bytes(unit: &str) -> Option<u64> {
    /// The letter, the decimal name and the binary name of each prefix, from the smallest.
    const PREFIXES: [(&str, &str, &str); 5] = [
        ("k", "kilo", "kibi"),
        ("m", "mega", "mebi"),
        ("g", "giga", "gibi"),
        ("t", "tera", "tebi"),
        ("p", "peta", "pebi"),
    ];

    let spelled_prefix = unit.strip_suffix("bytes").or_else(|| unit.strip_suffix("byte"));
    if matches!(unit, "" | "b") || spelled_prefix == Some("") {
        return Some(1);
    }

    for (power, (letter, decimal, binary)) in (1..).zip(PREFIXES) {
        let after_letter = unit.strip_prefix(letter);
        if matches!(after_letter, Some("" | "i" | "ib")) || spelled_prefix == Some(binary) {
            return Some(1024_u64.pow(power));
        }
        if after_letter == Some("b") || spelled_prefix == Some(decimal) {
            return Some(1000_u64.pow(power));
        }
    }
    None
}

/// Parses a size into bytes.
pub(crate) fn size_in_bytes(text: &str) -> Result<u64, SizeError> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    if number.is_empty() {
        return Err(SizeError::Syntax);
    }

    let factor = unit_bytes(unit).ok_or(SizeError::Syntax)?;
    let quantity = if factor > 1 { Quantity::Fractional } else { Quantity::Whole };
    Ok(Decimal::parse(number.trim_end(), quantity)?.times(factor)?)
}

/// Parses a rate into bytes per second: a size with an optional `/s`, or bits as in `100Mbit/s`.
pub fn parse_rate(text: &str) -> Result<u64> {
    let text = text.trim();
    let lower = text.to_ascii_lowercase();
    let size = match lower.split_once('/') {
        Some((size, time_unit)) if matches!(time_unit.trim(), "s" | "sec" | "second") => {
            size.trim_end()
        }
        _ => &lower,
    };

    let invalid = |cause: &str| usage(format!("`{text}` is not a rate: {cause}"));
    if size.ends_with("bps") {
        return Err(invalid("bps can mean bits or bytes; write Mbit/s or MB/s"));
    }

    let bytes = match size.strip_suffix("bit").or_else(|| size.strip_suffix("bits")) {
        // Parse `100mbit` as `100mb`, which gives the number of bits.
        Some(amount) => size_in_bytes(&format!("{amount}b")).map(|bits| bits / 8),
        None => size_in_bytes(size),
    };
    bytes.map_err(|error| match error {
        SizeError::Syntax => invalid("use a size per second, such as 10MiB/s"),
        SizeError::Number(cause) => invalid(&cause.to_string()),
    })
}
