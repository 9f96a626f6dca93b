//! `packs/head`, the object that records dead (deleted) blocks, retired packs and index objects.
//!
//! A pack is immutable, so changes to it are recorded here, in the head. The head is small and is
//! updated by compare-and-swap, so when two writers race, one fails and retries.
//!
//! Dead blocks are identified by pack and position, not by CID, so a block that is uploaded again
//! is live in its new pack. The positions are kept in *dead lists*: immutable text objects that the
//! head names.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ::cid::multibase::Base;
use cairnfs_base::types::cid;
use cairnfs_base::types::error::{Result, damaged, usage};
use serde::{Deserialize, Serialize};

use super::name::{is_index, now};

/// Seconds for which retired packs are kept, for readers with a stale index.
pub(super) const READER_GRACE_S: i64 = 3600;

/// The time of retirement of a *condemned* object: one whose deletion has begun, so that it must
/// never be activated. Its grace period has expired for every writer, so any of them may finish it.
const CONDEMNED: i64 = 0;

/// Format version of the head.
const FORMAT: u32 = 1;
/// Size limit in bytes, for readers and writers. It is this large because release 00105881 did not
/// stop compacting at [`RETIRED_MAX`], and so could write much larger heads than later ones.
pub(super) const HEAD_MAX: usize = 256 << 20;
/// Number of retired packs at which compaction pauses until some are deleted. It keeps a head below
/// the 4 MiB that earlier releases read.
pub(super) const RETIRED_MAX: usize = 20_000;
/// Number of dead lists at which they are merged into one.
pub(super) const LISTS_MAX: usize = 64;
/// First and last lines of a dead list.
const TITLE: &str = "cairn dead 1";
const END: &str = "end";

/// Contents of the head, stored as one line of JSON followed by that line's SHA-256 in hexadecimal.
/// Unknown fields are ignored; a newer format version is rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    format: u32,
    /// Incremented on every update.
    pub generation: u64,
    /// Names of the current dead lists.
    #[serde(default)]
    pub dead: Vec<String>,
    /// Packs that readers ignore, with the Unix time in seconds at which each was retired. A
    /// retired pack has either been replaced by compaction or is still being written by it.
    #[serde(default)]
    pub retired: BTreeMap<String, i64>,
    /// The stored index, oldest object first. Replaced objects are retired like packs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub index: Vec<IndexObject>,
}

/// The head's record of one object of the index that is stored on the backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IndexObject {
    pub name: String,
    /// The stored length.
    pub bytes: u64,
    /// The CID of its only block.
    pub cid: String,
    /// Number of packs that it describes.
    pub packs: u64,
}

impl IndexObject {
    /// Returns a number that is derived from the object's name, and is never 0.
    pub fn id(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.name.as_bytes()) | 1
    }
}

impl Head {
    /// Creates a head with no dead blocks.
    pub fn new() -> Self {
        Self { format: FORMAT, ..Self::default() }
    }

    /// Returns whether the grace period of a retired pack has expired.
    pub fn has_expired_packs(&self) -> bool {
        let cutoff = now().seconds - READER_GRACE_S;
        self.retired.values().any(|retired_at| *retired_at <= cutoff)
    }

    /// Retires a new object before its upload, so that readers ignore it until it is activated.
    pub fn announce(&mut self, name: &str) {
        self.retired.entry(name.to_owned()).or_insert(now().seconds);
    }

    /// Returns whether `name` is retired, and no writer has begun to delete it.
    pub fn can_activate(&self, name: &str) -> bool {
        self.retired.get(name).is_some_and(|retired_at| *retired_at != CONDEMNED)
    }

    /// Rules out the activation of a retired object. The head must say so before it is deleted.
    pub fn condemn(&mut self, name: &str) {
        if let Some(retired_at) = self.retired.get_mut(name) {
            *retired_at = CONDEMNED;
        }
    }

    /// Removes these objects from the stored index, and retires them at the Unix time `retired_at`.
    pub fn retire_index_objects(&mut self, names: &[String], retired_at: i64) {
        let retired = self.index.extract_if(.., |object| names.contains(&object.name));
        self.retired.extend(retired.map(|object| (object.name, retired_at)));
    }

    /// Serialises the head with its checksum.
    ///
    /// # Errors
    /// Fails if a reader would refuse the result.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let text = serde_json::to_string(self).map_err(damaged)?;
        let bytes = format!("{text}\n{}\n", digest_of(&text)).into_bytes();
        if bytes.len() > HEAD_MAX {
            Err(damaged("the pack head would be too long"))
        } else {
            Ok(bytes)
        }
    }

    /// Returns whether `bytes` match their checksum, whatever their format version is.
    pub fn is_intact(bytes: &[u8]) -> bool {
        let Ok(text) = std::str::from_utf8(bytes) else { return false };
        let Some((json, digest)) = text.split_once('\n') else { return false };
        digest.trim_end() == digest_of(json)
    }

    /// Parses a head and verifies its checksum.
    ///
    /// # Errors
    /// `Usage` if the head is encrypted; `Damaged` if it is damaged or has an unknown format.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let text = std::str::from_utf8(bytes).map_err(damaged)?;
        let (text, digest) = text.split_once('\n').ok_or_else(|| damaged("it is truncated"))?;
        if digest.trim_end() != digest_of(text) {
            return Err(damaged("it does not match its hash"));
        }

        // Check the version first, because a newer head may have different fields.
        let value: serde_json::Value = serde_json::from_str(text).map_err(damaged)?;
        let format = value.get("format").and_then(serde_json::Value::as_u64).unwrap_or(0);
        if value.get("encrypted").is_some() {
            return Err(usage("it is encrypted"));
        }
        if format != u64::from(FORMAT) {
            return Err(damaged(format!(
                "it has format {format}, but this version supports {FORMAT}: use a newer cairn"
            )));
        }

        let mut head: Self = serde_json::from_value(value).map_err(damaged)?;
        head.index.retain(|object| is_index(&object.name));
        Ok(head)
    }
}

/// Returns an encoded head under which every stored block is live.
pub(crate) fn empty_head() -> Result<Vec<u8>> {
    Head::new().encode()
}

/// Block positions, keyed by pack name.
pub(super) type Positions = BTreeMap<String, BTreeSet<u32>>;

/// Encodes a dead list as text with one line per pack, such as `NAME 3,17-20`.
pub(super) fn encode_dead(dead: &Positions) -> String {
    let mut text = format!("{TITLE}\n");
    for (pack, positions) in dead.iter().filter(|(_, positions)| !positions.is_empty()) {
        text.push_str(pack);
        text.push(' ');
        text.push_str(&encode_ranges(positions));
        text.push('\n');
    }

    text.push_str(END);
    text.push('\n');
    text
}

/// Formats positions as comma-separated numbers and ranges, such as `3,17-20`.
fn encode_ranges(positions: &BTreeSet<u32>) -> String {
    let mut ranges = Vec::new();
    let mut remaining = positions.iter().copied().peekable();
    while let Some(first) = remaining.next() {
        let mut last = first;
        while remaining.next_if(|next| *next == last + 1).is_some() {
            last += 1;
        }
        ranges.push(if last > first { format!("{first}-{last}") } else { first.to_string() });
    }
    ranges.join(",")
}

/// Parses a position such as `3`, or a range such as `17-20`. All positions must be below `max`.
fn parse_range(text: &str, max: u32) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u32 = first.parse().ok()?;
    let last: u32 = last.parse().ok()?;
    (first <= last && last < max).then_some(first..=last)
}

/// Parses the dead list `name` and merges it into `dead`. Positions must be below `max`.
pub(super) fn decode_dead(name: &str, text: &[u8], max: u32, dead: &mut Positions) -> Result<()> {
    let text = std::str::from_utf8(text).map_err(damaged)?;
    if dead_name(text) != name {
        return Err(damaged("it does not match the hash in its name"));
    }

    let mut lines = text.lines();
    if lines.next() != Some(TITLE) {
        return Err(damaged("it is not a dead list in a supported format"));
    }

    let mut parsed = Positions::new();
    let mut has_seen_end = false;
    for line in lines {
        if has_seen_end {
            return Err(damaged("it has trailing data"));
        }
        if line == END {
            has_seen_end = true;
            continue;
        }

        let invalid = || damaged(format!("invalid line `{}`", line.escape_debug()));
        let (pack, ranges) = line.split_once(' ').ok_or_else(invalid)?;
        let positions = parsed.entry(pack.to_owned()).or_default();
        for range in ranges.split(',') {
            positions.extend(parse_range(range, max).ok_or_else(invalid)?);
        }
    }

    if !has_seen_end {
        return Err(damaged("it is truncated"));
    }

    for (pack, positions) in parsed {
        dead.entry(pack).or_default().extend(positions);
    }
    Ok(())
}

fn digest_of(text: &str) -> String {
    Base::Base16Lower.encode(cid::sha256(text.as_bytes()))
}

/// Returns the content-addressed name of a dead list, which makes writing it idempotent.
pub(super) fn dead_name(text: &str) -> String {
    format!("dead-{}.txt", digest_of(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn positions(of: &[(&str, &[u32])]) -> Positions {
        of.iter().map(|(pack, all)| ((*pack).to_owned(), all.iter().copied().collect())).collect()
    }

    #[test]
    fn dead_list_round_trips_as_text() {
        let dead = positions(&[("a.car", &[3, 17, 18, 19, 20, 22]), ("b.car", &[0])]);
        let text = encode_dead(&dead);
        assert_eq!(text, "cairn dead 1\na.car 3,17-20,22\nb.car 0\nend\n");

        let mut read = positions(&[("b.car", &[7])]);
        decode_dead(&dead_name(&text), text.as_bytes(), 100, &mut read).unwrap();
        let other = decode_dead("dead-x.txt", text.as_bytes(), 100, &mut read).unwrap_err();
        assert!(other.to_string().contains("hash"), "{other}");
        assert_eq!(read, positions(&[("a.car", &[3, 17, 18, 19, 20, 22]), ("b.car", &[0, 7])]));

        for (bad, hint) in [
            ("", "not a dead list"),
            ("cairn dead 2\nend\n", "not a dead list"),
            ("cairn dead 1\na.car 3\n", "truncated"),
            ("cairn dead 1\na.car 3\nend\nb.car 1\n", "trailing data"),
            ("cairn dead 1\na.car\nend\n", "invalid line"),
            ("cairn dead 1\na.car 4-3\nend\n", "invalid line"),
            ("cairn dead 1\na.car 0-4000000000\nend\n", "invalid line"),
            ("cairn dead 1\na.car 100\nend\n", "invalid line"),
        ] {
            let mut read = Positions::new();
            let message = decode_dead(&dead_name(bad), bad.as_bytes(), 100, &mut read).unwrap_err();
            assert!(message.to_string().contains(hint) && read.is_empty(), "{bad:?}: {message}");
        }
    }

    #[test]
    fn head_round_trips_and_rejects_newer_format() {
        let mut head = Head::new();
        (head.generation, head.dead) = (7, vec!["dead-x.txt".into()]);
        head.retired.insert("p.car".into(), 8);
        let text = head.encode().unwrap();
        assert_eq!(Head::decode(&text).unwrap(), head);

        let text = String::from_utf8(text).unwrap();
        let sealed = |text: &str| format!("{text}\n{}\n", digest_of(text));
        let line = text.lines().next().unwrap();
        assert_eq!(sealed(line), text);

        let newer = sealed(&line.replace("\"format\":1", "\"format\":2,\"colour\":1"));
        assert!(Head::decode(newer.as_bytes()).unwrap_err().to_string().contains("newer cairn"));
        for bad in [sealed("{}"), "x".into(), line.into(), text.replace('7', "8")] {
            assert!(Head::decode(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
