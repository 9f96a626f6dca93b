//! Parses numbers with a decimal point and thousands separators.

use crate::types::error::{Result, usage};

pub(super) const AMBIGUOUS_COMMA: &str =
    "the comma is ambiguous; write decimals with a point (1.5) and thousands without a separator";
const AMBIGUOUS_POINT: &str =
    "the point is ambiguous; write a whole number without a thousands separator";
const NOT_A_NUMBER: &str = "expected a number";
const NOT_WHOLE: &str = "expected a whole number";
const TOO_LARGE: &str = "it is too large";
/// Further decimal places are ignored: they are below one byte in the largest unit.
const MAX_DECIMALS: usize = 18;

/// An exact, non-negative decimal number.
#[derive(Debug, Clone, Copy)]
pub(super) struct Decimal {
    whole: u64,
    numerator: u128,
    denominator: u128,
}

impl Decimal {
    /// Parses `1.5`, `.5`, `1_000` or `1,234,567`. `1,500` and `1.500` each have two readings, so
    /// the caller says whether the quantity can have a fraction at all.
    pub(super) fn parse(text: &str, fractional: bool) -> Result<Self, &'static str> {
        if text.starts_with(['-', '\u{2212}']) {
            return Err("it cannot be negative");
        }

        let text = text.strip_prefix('+').unwrap_or(text);
        let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
        let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        let groups: Vec<&str> = whole.split(is_separator).collect();
        let has_digit = text.bytes().any(|byte| byte.is_ascii_digit());
        if !has_digit || !groups.iter().all(|group| is_digits(group)) {
            return Err(NOT_A_NUMBER);
        }
        if !is_digits(decimals) {
            return Err(if decimals.contains(',') { AMBIGUOUS_COMMA } else { NOT_A_NUMBER });
        }

        if let [first, rest @ ..] = groups.as_slice()
            && !rest.is_empty()
        {
            let in_thousands = (1..=3).contains(&first.len())
                && !first.starts_with('0')
                && rest.iter().all(|group| group.len() == 3);
            let may_be_decimal = fractional && rest.len() == 1 && decimals.is_empty();
            if whole.contains(',') && (!in_thousands || may_be_decimal) {
                return Err(AMBIGUOUS_COMMA);
            }
            if !in_thousands {
                return Err(NOT_A_NUMBER);
            }
        }

        if !fractional && decimals.len() == 3 {
            return Err(AMBIGUOUS_POINT);
        }
        if !fractional && decimals.bytes().any(|digit| digit != b'0') {
            return Err(NOT_WHOLE);
        }

        let whole = format!("0{}", groups.concat()).parse().map_err(|_| TOO_LARGE)?;
        let (numerator, denominator) = decimals
            .bytes()
            .take(MAX_DECIMALS)
            .fold((0, 1), |(sum, scale), digit| (sum * 10 + u128::from(digit - b'0'), scale * 10));
        Ok(Self { whole, numerator, denominator })
    }

    /// Multiplies by `factor` and rounds to the nearest integer.
    pub(super) fn times(self, factor: u64) -> Result<u64, &'static str> {
        let factor = u128::from(factor);
        let fraction = (self.numerator * factor + self.denominator / 2) / self.denominator;
        u64::try_from(u128::from(self.whole) * factor + fraction).map_err(|_| TOO_LARGE)
    }
}

fn is_separator(character: char) -> bool {
    matches!(character, ',' | '_' | '\'') || character.is_whitespace()
}

/// Parses a whole number, such as `1800` or `41,203`.
pub(crate) fn parse_count(text: &str) -> Result<u64> {
    let text = text.trim();
    Decimal::parse(text, false)
        .and_then(|number| number.times(1))
        .map_err(|cause| match cause {
            NOT_A_NUMBER | NOT_WHOLE => format!("`{text}` is not a whole number"),
            cause => format!("`{text}` is not a valid number: {cause}"),
        })
        .map_err(usage)
}

/// Parses an amount of money, such as `12.50`, into millionths.
pub(crate) fn parse_amount(text: &str) -> Result<u64> {
    let text = text.trim();
    let parsed = Decimal::parse(text, true).and_then(|number| {
        let is_exact = (number.numerator * 1_000_000).is_multiple_of(number.denominator);
        if is_exact { number.times(1_000_000) } else { Err("it has more than six decimal places") }
    });

    parsed
        .map_err(|cause| match cause {
            NOT_A_NUMBER => format!("`{text}` is not an amount such as 12.50, without a currency"),
            cause => format!("`{text}` is not a valid amount: {cause}"),
        })
        .map_err(usage)
}
