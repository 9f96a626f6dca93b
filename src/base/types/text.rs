//! Formatting and escaping of text for display.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// The bytes to percent-encode in a path: all except `/` and unreserved characters.
const ESCAPED_IN_PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Makes `text` safe for a terminal. Escapes as `str::escape_debug` does, including control
/// characters, but leaves quotes unchanged.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut escaped = text.escape_debug();
    while let Some(character) = escaped.next() {
        let escape = if character == '\\' { escaped.next() } else { None };
        match escape {
            Some(quote @ ('\'' | '"')) => shown.push(quote),
            _ => shown.extend(std::iter::once(character).chain(escape)),
        }
    }
    shown
}

/// Like [`printable`], for a path that may not be valid UTF-8.
#[must_use]
pub fn printable_path(path: &[u8]) -> String {
    printable(&String::from_utf8_lossy(path))
}

/// Percent-encodes a path for use in the path or query of a URL.
#[must_use]
pub fn path_in_url(path: &[u8]) -> String {
    percent_encode(path, ESCAPED_IN_PATH).to_string()
}

/// Decodes the escapes in a URL that its syntax does not need, so that the result is readable and
/// parses to the same URL.
pub fn readable_url(url: &str) -> String {
    let Some((base, query)) = url.split_once('?') else { return url.to_owned() };
    let escapes = [("%3A", ":"), ("%2F", "/"), ("%2C", ","), ("%40", "@"), ("%7E", "~")];
    let query = escapes.iter().fold(query.to_owned(), |text, (from, to)| text.replace(from, to));
    format!("{base}?{query}")
}

/// Encodes `bytes` as lower-case hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digit = |value: u8| char::from(DIGITS[usize::from(value)]);
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

/// Formats a number with thousands separators: `41,203`.
#[must_use]
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut shown = String::with_capacity(digits.len() * 4 / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            shown.push(',');
        }
        shown.push(digit);
    }
    shown
}

/// Formats a count with its singular or plural noun: `1 file`, `1,200 files`.
pub fn counted(number: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", grouped(number), if number == 1 { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_terminal_controls_are_escaped() {
        assert_eq!(printable("the kernel's \"log\""), "the kernel's \"log\"");
        assert_eq!(
            printable("Zürich, naïve, cafe\u{301}, 東京"),
            "Zürich, naïve, cafe\u{301}, 東京"
        );
        assert_eq!(printable("a\nb\u{1b}[31m\\'\\"), "a\\nb\\u{1b}[31m\\\\'\\\\");
        assert_eq!(printable_path(b"a\xffb'c"), "a\u{fffd}b'c");
    }

    #[test]
    fn long_numbers_have_commas() {
        let shown = [0, 999, 1000, 41_203, 1_000_000].map(grouped);
        assert_eq!(shown, ["0", "999", "1,000", "41,203", "1,000,000"]);
    }

    #[test]
    fn hex_preserves_byte_order() {
        assert_eq!(hex(&[0, 0x0f, 0xa0, 0xff]), "000fa0ff");
    }
}
