//! What each parser accepts and refuses, and that it reads what Cairn prints.

use std::path::Path;
use std::time::Duration;

use proptest::prelude::*;

use super::duration::{format_duration, parse_duration, parse_seconds};
use super::encoding::decode_text;
use super::number::{parse_amount, parse_count};
use super::path::parse_path_from;
use super::size::parse_rate;
use super::time::{local_time, parse_time};
use super::word::{closest, parse_bool};
use crate::types::text::grouped;
use crate::types::units::{ByteSize, Timestamp};

/// 2026-12-26T05:33:24Z.
const NOW: Timestamp = Timestamp { seconds: 1_798_263_204, nanoseconds: 0 };

#[test]
fn sizes_are_read_as_typed() {
    for (text, bytes) in [
        ("4096", 4096),
        ("1.5TiB", 3 << 39),
        (" 1.5 tib ", 3 << 39),
        (".5k", 512),
        ("10G", 10 << 30),
        ("10Gi", 10 << 30),
        ("10 gb", 10_000_000_000),
        ("10\u{a0}GB", 10_000_000_000),
        ("2 Gigabytes", 2_000_000_000),
        ("1PiB", 1 << 50),
        ("0.1KB", 100),
        ("1,500", 1500),
        ("44,948,803 bytes", 44_948_803),
        ("1,500.5 KB", 1_500_500),
        ("1 500 GB", 1_500_000_000_000),
        ("18446744073709551615", u64::MAX),
    ] {
        assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
    }

    for (text, cause) in [
        ("1,5GB", "comma is ambiguous"),
        ("1,500GB", "comma is ambiguous"),
        ("1.000,5GB", "comma is ambiguous"),
        ("1.000", "point is ambiguous"),
        ("1.5", "whole number"),
        ("1 5GB", "expected a number"),
        ("-1GB", "negative"),
        ("99999PiB", "too large"),
        ("10MiB/s", "such as 1.5TiB"),
        ("GB", "such as 1.5TiB"),
        ("", "such as 1.5TiB"),
    ] {
        let error = text.parse::<ByteSize>().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn rates_are_bytes_per_second() {
    for text in ["10MiB", "10MiB/s", "10.0 mib / sec", "80Mibit/s"] {
        assert_eq!(parse_rate(text), Ok(10 << 20), "{text}");
    }
    assert_eq!(parse_rate("100 Mbit/s"), Ok(12_500_000));
    assert!(parse_rate("100Mbps").unwrap_err().to_string().contains("bits or bytes"));
    assert!(parse_rate("1GB/h").unwrap_err().to_string().contains("per second"));
}

#[test]
fn durations_are_read_as_typed() {
    for (text, seconds) in [
        ("0", 0),
        ("2H", 7200),
        ("2 Hours", 7200),
        ("1.5h", 5400),
        (".5h", 1800),
        ("1h30m", 5400),
        ("1H30M", 5400),
        ("1 hour, 30 minutes", 5400),
        ("1 hour and 30 min", 5400),
        ("1m", 60),
        ("1M", 2_630_016),
        ("7D", 604_800),
    ] {
        assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
    }

    for (text, cause) in [
        ("1,5h", "comma is ambiguous"),
        ("1D2M", "min or months"),
        ("1 5h", "a number and a unit"),
        ("900", "a number and a unit"),
        ("1h30", "a number and a unit"),
        ("-5m", "negative"),
        ("", "a number and a unit"),
    ] {
        let error = parse_duration(text).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }

    for (text, millis) in [("900", 900_000), ("86,400", 86_400_000), ("1.5", 1500), ("1m", 60_000)]
    {
        assert_eq!(parse_seconds(text), Ok(Duration::from_millis(millis)), "{text}");
    }

    for text in ["1,5", "1.500", "-1", ""] {
        assert!(parse_seconds(text).is_err(), "{text}");
    }
}

#[test]
fn times_are_read_as_typed() {
    let since_midnight = 5 * 3600 + 33 * 60 + 24;
    for (text, age) in [
        ("2026-12-26T05:33:24Z", 0),
        ("2026-12-26t05:33:24z", 0),
        ("2026-12-26 05:33:24", 0),
        ("2026-12-26 05:33:24 UTC", 0),
        ("2026-12-26T06:33:24+01:00", 0),
        ("2026-12-26T06:33:24.000+01:00", 0),
        ("2026-12-26 00:33:24 -0500", 0),
        ("2026-12-26 05:33", 24),
        ("2026-12-26", since_midnight),
        ("2026/12/26", since_midnight),
        ("Today", since_midnight),
        ("yesterday", since_midnight + 86_400),
        ("2H", 7200),
        ("2 min ago", 120),
    ] {
        assert_eq!(parse_time(text, NOW).map(|time| NOW.seconds - time.seconds), Ok(age), "{text}");
    }
    assert!(parse_time("9999-12-31T23:59:59Z", NOW).is_ok());

    for (text, cause) in [
        ("01/02/2026", "day and month"),
        ("1,5h", "comma"),
        ("2026-02-30", "a date"),
        ("2026-12-26 05:33 CET", "a date"),
        ("2026-12-26T06:33:24 01:00", "a date"),
    ] {
        let error = parse_time(text, NOW).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn paths_are_trimmed_and_expanded() {
    let home = Some(Path::new("/home/me"));
    for (text, path) in
        [(" /a b ", "/a b"), ("~", "/home/me"), ("~//x", "/home/me/x"), ("a/~", "a/~")]
    {
        assert_eq!(parse_path_from(text, home), Ok(path.into()), "{text}");
    }
    assert!(parse_path_from("~you/x", home).unwrap_err().to_string().contains("full path"));
    assert!(parse_path_from("~/x", None).unwrap_err().to_string().contains("home directory"));
    assert!(parse_path_from(" ", home).is_err());
}

#[test]
fn text_is_decoded_as_saved() {
    for text in ["a=ü\nb\n", "a=ü\r\nb\r\n", "a=ü\rb\r"] {
        let marked = format!("\u{feff}{text}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decode_text(bytes).unwrap(), "a=ü\nb\n", "{bytes:?}");
        }
    }
}

#[test]
fn malformed_text_names_the_cause() {
    let little: Vec<u8> = "hidden".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = "hidden ü".encode_utf16().flat_map(u16::to_be_bytes).collect();
    let cases: [(&[u8], &str); 7] = [
        (&little, "UTF-16 without a byte order mark"),
        (&big, "UTF-16 without a byte order mark"),
        (b"a\nhidden=\xfc\n", "line 2: the text is not UTF-8"),
        (b"\xef\xbb\xbfa\nhidden=\xfc\n", "line 2: the text is not UTF-8"),
        (b"\xff\xfea\0b", "not valid UTF-16"),
        (b"a\r\n\xef\xbb\xbfhidden", "line 2: the line starts with a stray byte order mark"),
        (b"\xef\xbb\xbf\xef\xbb\xbfhidden", "line 1: the line starts with a stray byte order mark"),
    ];
    for (bytes, cause) in cases {
        let error = decode_text(bytes).unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("hidden"), "{bytes:?}: {error}");
    }
}

#[test]
fn words_and_amounts_are_read_as_typed() {
    assert_eq!(["TRUE", " yes", "Off"].map(parse_bool), [Ok(true), Ok(true), Ok(false)]);
    assert!(parse_bool("maybe").is_err());

    assert_eq!(parse_amount("12.50"), Ok(12_500_000));
    for text in ["12,50", "$12", "0.1234567"] {
        assert!(parse_amount(text).is_err(), "{text}");
    }

    let keys = ["rate", "grace_s", "collect_grace_s", "threads"];
    for (word, meant) in [("grace", "grace_s"), ("grace_secs", "grace_s"), ("Thraeds", "threads")] {
        assert_eq!(closest(word, keys), Some(meant), "{word}");
    }
    assert_eq!(closest("colour", keys), None);
}

proptest! {
    #[test]
    fn printed_sizes_parse_back(bytes in any::<u64>(), shift in 1..64_u32) {
        let size = ByteSize(bytes >> shift);
        let parsed: ByteSize = size.to_string().parse().unwrap();
        // One decimal place is printed.
        prop_assert!(parsed.0.abs_diff(size.0) <= size.0 / 19);
        prop_assert_eq!(parse_rate(&format!("{size}/s")), Ok(parsed.0));
        prop_assert_eq!(grouped(size.0).parse(), Ok(size));
        prop_assert_eq!(parse_count(&grouped(size.0)), Ok(size.0));
    }

    #[test]
    fn printed_durations_parse_back(seconds in any::<u32>(), shift in 0..32_u32) {
        let duration = Duration::from_secs(u64::from(seconds >> shift));
        let printed = format_duration(duration);
        prop_assert_eq!(format_duration(parse_duration(&printed).unwrap()), printed);
        let exact = humantime::format_duration(duration).to_string();
        prop_assert_eq!(parse_duration(&exact), Ok(duration));
    }

    #[test]
    fn printed_times_parse_back(seconds in 100_000_000..8_000_000_000_i64) {
        let time = Timestamp { seconds, nanoseconds: 0 };
        let printed = humantime::format_rfc3339(time.to_system()).to_string();
        prop_assert_eq!(parse_time(&printed, NOW), Ok(time));
        prop_assert_eq!(parse_time(&local_time(&printed), NOW), Ok(time));
    }

    #[test]
    fn no_input_panics(text in "[0-9 .,:/+TZhMµ\u{a0}é-]{0,24}( ago)?") {
        drop((text.parse::<ByteSize>(), parse_rate(&text), parse_seconds(&text)));
        drop((parse_time(&text, NOW), parse_amount(&text), decode_text(text.as_bytes())));
    }
}
