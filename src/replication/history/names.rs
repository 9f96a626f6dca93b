//! The names under which a backend lists the manifests of a volume.
//!
//! Each manifest has the name `manifest-<sequence>`.
//!
//! The journal before the newest manifest is deleted, so losing its name would lose changes. It
//! therefore has a *second name*, which ends with a checksum of the CID. A flipped bit can turn a
//! CID into another valid one; if the two names disagree, the checksum shows which is right.

use std::collections::BTreeMap;

use cairnfs_base::types::{Cid, VolumeId, cid, hex};

/// The bound on a valid sequence, because local checkpoint files have 12 digits for it.
const SEQUENCE_LIMIT: u64 = 1_000_000_000_000;
/// The width to which the sequence in a name is padded with zeros.
const DIGITS: usize = 20;
/// Separates the sequence from the checksum in a second name.
const SECOND_NAME_MARK: &str = "-second-";
const CHECKSUM_BYTES: usize = 4;

/// Returns the prefix that all manifest names of a volume share.
pub(crate) fn manifest_prefix(volume: &VolumeId) -> String {
    format!("volumes/{volume}/manifest-")
}

pub(crate) fn manifest_name(volume: &VolumeId, sequence: u64) -> String {
    format!("{}{sequence:0DIGITS$}", manifest_prefix(volume))
}

/// Returns the second name of a manifest, which ends with a checksum of its CID.
pub(crate) fn second_name(volume: &VolumeId, sequence: u64, manifest: &Cid) -> String {
    let checksum = hex(&cid::sha256(&manifest.to_bytes())[..CHECKSUM_BYTES]);
    format!("{}{SECOND_NAME_MARK}{checksum}", manifest_name(volume, sequence))
}

/// Returns the sequence in a name, and the text after it.
fn parse<'n>(prefix: &str, name: &'n str) -> Option<(u64, &'n str)> {
    let (digits, suffix) = name.strip_prefix(prefix)?.split_at_checked(DIGITS)?;
    Some((digits.parse().ok().filter(|sequence| *sequence < SEQUENCE_LIMIT)?, suffix))
}

pub(crate) fn is_second_name(volume: &VolumeId, name: &str) -> bool {
    let checksum = parse(&manifest_prefix(volume), name)
        .and_then(|(_, suffix)| suffix.strip_prefix(SECOND_NAME_MARK));
    checksum.is_some_and(|checksum| checksum.len() == 2 * CHECKSUM_BYTES)
}

/// Returns the sequence and CID of each of a volume's manifests, oldest first. Ignores foreign
/// files.
pub(crate) fn manifest_names(volume: &VolumeId, names: &[(String, Cid)]) -> Vec<(u64, Cid)> {
    let prefix = manifest_prefix(volume);
    let mut manifests = BTreeMap::new();
    let mut newest_second = None;
    for (name, id) in names {
        let Some((sequence, suffix)) = parse(&prefix, name) else { continue };
        if suffix.is_empty() {
            manifests.insert(sequence, *id);
        } else if *name == second_name(volume, sequence, id) {
            newest_second = newest_second.max(Some((sequence, *id)));
        }
    }

    // A second name counts only for the newest manifest. An earlier release of Cairn does not
    // delete second names, so an older one may point to a manifest that has been garbage collected.
    let highest = manifests.last_key_value().map_or(0, |(sequence, _)| *sequence);
    if let Some((sequence, id)) = newest_second
        && sequence >= highest
    {
        manifests.insert(sequence, id);
    }
    manifests.into_iter().collect()
}

/// Returns both names of each manifest that is older than the `kept` newest.
pub(crate) fn older_names<'n>(
    volume: &VolumeId,
    names: &'n [(String, Cid)],
    kept: usize,
) -> Vec<&'n str> {
    let manifests = manifest_names(volume, names);
    let Some((newest_old, _)) = manifests.iter().rev().nth(kept) else { return Vec::new() };

    let prefix = manifest_prefix(volume);
    let is_old = |name: &&str| {
        parse(&prefix, name).is_some_and(|(sequence, suffix)| {
            sequence <= *newest_old && (suffix.is_empty() || suffix.starts_with(SECOND_NAME_MARK))
        })
    };
    names.iter().map(|(name, _)| name.as_str()).filter(is_old).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_name_finds_the_newest_manifest() {
        let volume = VolumeId::random();
        let [old, new, wrong] = [b"old", b"new", b"bad"].map(|text| cid::of_raw(text));
        let first = |value| (manifest_name(&volume, 5), value);
        let second = |value| (second_name(&volume, 5, &new), value);
        let left_behind = (second_name(&volume, 1, &wrong), wrong);

        for mut names in [
            vec![first(new), second(new)],
            vec![first(wrong), second(new)],
            vec![first(cid::of_nothing()), second(new)],
            vec![second(new)],
            vec![first(new), second(wrong)],
            vec![first(new), left_behind],
        ] {
            names.push((manifest_name(&volume, 4), old));
            assert_eq!(manifest_names(&volume, &names), [(4, old), (5, new)], "{names:?}");
        }
    }
}
