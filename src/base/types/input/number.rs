//! Parses numbers with a decimal point and thousands separators.

use crate::types::error::{Result, usage};

/// Further decimal places are ignored: they are below one byte in the largest unit.
const MAX_DECIMALS: usize = 18;

/// Why a text is not an acceptable number.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum NumberError {
    #[error("expected a number")]
    NotANumber,
    #[error("expected a whole number")]
    NotWhole,
    #[error("it cannot be negative")]
    Negative,
    #[error("it is too large")]
    TooLarge,
    #[error("it has more than six decimal places")]
    TooPrecise,
    #[error(
        "the comma is ambiguous; write decimals with a point (1.5) and thousands without a separator"
    )]
    AmbiguousComma,
    #[error("the point is ambiguous; write a whole number without a thousands separator")]
    AmbiguousPoint,
}

/// An exact, non-negative decimal number: `whole + numerator / denominator`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Decimal {
    whole: u64,
    numerator: u128,
    denominator: u128,
}

/// Whether the number that is being parsed may have a fractional part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quantity {
    Whole,
    Fractional,
}

impl Decimal {
    /// Parses `1.5`, `.5`, `1_000` or `1,234,567`. `1,500` and `1.500` each have two readings, so
    /// the caller says whether the quantity can have a fraction at all.
    pub(super) fn parse(text: &str, quantity: Quantity) -> Result<Self, NumberError> {
        let fractional = quantity == Quantity::Fractional;
        if text.starts_with(['-', '\u{2212}']) {
            return Err(NumberError::Negative);
        }

        let text = text.strip_prefix('+').unwrap_or(text);
        let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
        let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        let groups: Vec<&str> = whole.split(is_separator).collect();
        let has_digit = text.bytes().any(|byte| byte.is_ascii_digit());
        if !has_digit || !groups.iter().all(|group| is_digits(group)) {
            return Err(NumberError::NotANumber);
        }
        if !is_digits(decimals) {
            return Err(if decimals.contains(',') {
                NumberError::AmbiguousComma
            } else {
                NumberError::NotANumber
            });
        }

        let comma_may_be_decimal = fractional && groups.len() == 2 && decimals.is_empty();
        check_grouping(whole, &groups, comma_may_be_decimal)?;

        // In a whole number such as `1.500`, the point may be meant as a thousands separator.
        if !fractional && decimals.len() == 3 {
            return Err(NumberError::AmbiguousPoint);
        }
        if !fractional && decimals.bytes().any(|digit| digit != b'0') {
            return Err(NumberError::NotWhole);
        }

        // The leading zero stands in for the missing integer part of `.5`.
        let whole = format!("0{}", groups.concat()).parse().map_err(|_| NumberError::TooLarge)?;
        let mut numerator = 0;
        let mut denominator = 1;
        for digit in decimals.bytes().take(MAX_DECIMALS) {
            numerator = numerator * 10 + u128::from(digit - b'0');
            denominator *= 10;
        }
        Ok(Self { whole, numerator, denominator })
    }

    /// Multiplies by `factor` and rounds to the nearest integer.
    pub(super) fn times(self, factor: u64) -> Result<u64, NumberError> {
        let factor = u128::from(factor);
        let fraction = (self.numerator * factor + self.denominator / 2) / self.denominator;
        u64::try_from(u128::from(self.whole) * factor + fraction).map_err(|_| NumberError::TooLarge)
    }
}

/// Checks that the separators in the integer part `whole` divide its digit `groups` into thousands.
/// With `comma_may_be_decimal`, a comma is refused even then, because `1,500` could mean 1.5.
fn check_grouping(
    whole: &str,
    groups: &[&str],
    comma_may_be_decimal: bool,
) -> Result<(), NumberError> {
    let [first, rest @ ..] = groups else { return Ok(()) };
    if rest.is_empty() {
        return Ok(());
    }

    let in_thousands = (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && rest.iter().all(|group| group.len() == 3);
    if whole.contains(',') && (!in_thousands || comma_may_be_decimal) {
        return Err(NumberError::AmbiguousComma);
    }
    if in_thousands { Ok(()) } else { Err(NumberError::NotANumber) }
}

fn is_separator(character: char) -> bool {
    matches!(character, ',' | '_' | '\'') || character.is_whitespace()
}

/// Parses a whole number, such as `1800` or `41,203`.
pub fn parse_count(text: &str) -> Result<u64> {
    let text = text.trim();
    Decimal::parse(text, Quantity::Whole)
        .and_then(|number| number.times(1))
        .map_err(|cause| match cause {
            NumberError::NotANumber | NumberError::NotWhole => {
                format!("`{text}` is not a whole number")
            }
            cause => format!("`{text}` is not a valid number: {cause}"),
        })
        .map_err(usage)
}

/// Parses an amount of money, such as `12.50`, into millionths.
pub fn parse_amount(text: &str) -> Result<u64> {
    let text = text.trim();
    let parsed = Decimal::parse(text, Quantity::Fractional).and_then(|number| {
        let is_exact = (number.numerator * 1_000_000).is_multiple_of(number.denominator);
        if is_exact { number.times(1_000_000) } else { Err(NumberError::TooPrecise) }
    });

    parsed
        .map_err(|cause| match cause {
            NumberError::NotANumber => {
                format!("`{text}` is not an amount such as 12.50, without a currency")
            }
            cause => format!("`{text}` is not a valid amount: {cause}"),
        })
        .map_err(usage)
}
