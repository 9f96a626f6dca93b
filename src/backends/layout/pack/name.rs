//! The names of packs, and of the other objects in a pack store.
//!
//! A pack is named `<milliseconds>-<digest>.<extension>`, so names sort by creation time. The
//! extension gives the format, the compression and the encryption key. Three other kinds of object
//! have variants of such a name: packs of second copies, spare starts and index objects.
//!
//! The name of a pack in a subfolder begins with that, as in `f000001/`. Subfolders are numbered
//! from 1, and sort after the packs that are in none.

use ::cid::multibase::Base;
use cairnfs_base::types::{Timestamp, cid};

use super::format::PackFormat;

/// Assumed maximum clock skew between writers, in seconds. It bounds how far back a new pack's name
/// can sort.
const CLOCK_SKEW_S: i64 = 3600;

/// Width of the timestamp in a pack name, which counts milliseconds since the Unix epoch.
const TIMESTAMP_DIGITS: usize = 15;
/// Width of the digest in a pack name: 256 bits in base32.
const DIGEST_CHARS: usize = 52;
/// Width of the key ID in the name of an encrypted pack, in hexadecimal digits.
const KEY_ID_CHARS: usize = 8;
/// Position of the digest in a pack name, after the timestamp and a hyphen.
const DIGEST_START: usize = TIMESTAMP_DIGITS + 1;

/// The length of the start of a CAR pack or an encoded pack that the digest in its name covers. It
/// includes the largest frame table, and the root CID in the first frame.
const IDENTIFYING_BYTES: usize = 256 << 10;

const FOLDER_PREFIX: char = 'f';
const FOLDER_DIGITS: usize = 6;

pub(super) fn now() -> Timestamp {
    Timestamp::from_system(std::time::SystemTime::now())
}

/// The extensions of a compressed pack, and of an encrypted one after the ID of its key.
const COMPRESSED: &str = "car.zst";
const ENCRYPTED: &str = ".car.zst.age";

fn format_name(created: Timestamp, digest: &[u8], extension: &str) -> String {
    let ms = created.seconds.max(0) * 1000 + i64::from(created.nanoseconds / 1_000_000);
    format!("{ms:0TIMESTAMP_DIGITS$}-{}.{extension}", Base::Base32Lower.encode(digest))
}

/// Returns the part of a pack that its name's digest covers. The start of a CAR has its root CID,
/// and that of an age file its random key, either of which determines the rest.
fn identifying_prefix(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().min(IDENTIFYING_BYTES)]
}

/// Returns `<ms>-<digest>.<format>`, which sorts by creation time.
pub(super) fn pack_name(format: PackFormat, created: Timestamp, bytes: &[u8]) -> String {
    let bytes = if format == PackFormat::Car { identifying_prefix(bytes) } else { bytes };
    format_name(created, &cid::sha256(bytes), format.name())
}

/// Returns the name of a compressed pack, or of one that is encrypted with `key`.
pub(super) fn encoded_name(created: Timestamp, key: Option<&str>, bytes: &[u8]) -> String {
    let extension = key.map_or_else(|| COMPRESSED.to_owned(), |key| format!("{key}{ENCRYPTED}"));
    format_name(created, blake3::hash(identifying_prefix(bytes)).as_bytes(), &extension)
}

/// Returns the ID of the key that a pack is encrypted with.
pub(super) fn key_of(pack: &str) -> Option<&str> {
    let (_, extension) = pack.split_once('.')?;
    let key = extension.strip_suffix(ENCRYPTED)?;
    let is_key_id = key.len() == KEY_ID_CHARS && key.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_key_id.then_some(key)
}

/// Returns whether a pack is compressed or encrypted.
pub(super) fn is_encoded(pack: &str) -> bool {
    pack.split_once('.').is_some_and(|(_, extension)| extension == COMPRESSED)
        || key_of(pack).is_some()
}

/// Returns the number of the subfolder `name`, if that is one of packs.
pub(crate) fn folder_number(name: &str) -> Option<u32> {
    let digits = name.strip_prefix(FOLDER_PREFIX)?;
    let is_number =
        digits.len() == FOLDER_DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|number| is_number && *number > 0)
}

/// Returns the number of a pack's subfolder, which is 0 for none, and the rest of its name.
pub(super) fn split_folder(pack: &str) -> (u32, &str) {
    let split =
        pack.split_once('/').and_then(|(folder, rest)| Some((folder_number(folder)?, rest)));
    split.unwrap_or((0, pack))
}

/// The inverse of [`split_folder`].
pub(super) fn in_folder(number: u32, name: &str) -> String {
    match number {
        0 => name.to_owned(),
        _ => format!("{FOLDER_PREFIX}{number:0FOLDER_DIGITS$}/{name}"),
    }
}

/// Returns whether `name` has the form of a pack's name.
pub(crate) fn is_pack(name: &str) -> bool {
    let (_, name) = split_folder(name);
    let Some((stem, extension)) = name.split_once('.') else { return false };
    let Some((ms, digest)) = stem.split_once('-') else { return false };
    let is_base32 = |byte: u8| byte.is_ascii_lowercase() || (b'2'..=b'7').contains(&byte);

    (PackFormat::named(extension).is_some() || is_encoded(name))
        && ms.len() == TIMESTAMP_DIGITS
        && ms.bytes().all(|byte| byte.is_ascii_digit())
        && digest.len() == DIGEST_CHARS
        && digest.bytes().all(is_base32)
}

/// The text that replaces the start of the digest in the name of a pack of second copies.
const SECOND: &str = "second";

/// Returns the name that marks `pack` as one of second copies.
pub(super) fn as_second(pack: &str) -> String {
    debug_assert!(is_pack(pack) && split_folder(pack).0 == 0);
    let mut name = pack.to_owned();
    name.replace_range(DIGEST_START..DIGEST_START + SECOND.len(), SECOND);
    name
}

pub(super) fn is_second(pack: &str) -> bool {
    let (_, name) = split_folder(pack);
    name.get(DIGEST_START..).is_some_and(|digest| digest.starts_with(SECOND))
}

const SPARE_PREFIX: &str = "start-";

/// Returns the name of a pack's spare start. Listings of packs omit it.
pub(super) fn spare_name(pack: &str) -> String {
    let stem = pack.split_once('.').map_or(pack, |(stem, _)| stem);
    format!("{SPARE_PREFIX}{stem}")
}

pub(crate) fn is_spare(name: &str) -> bool {
    name.starts_with(SPARE_PREFIX)
}

const INDEX_PREFIX: &str = "index-";

/// Returns the name of an index object that is encoded as `pack`. Listings of packs omit it.
pub(super) fn index_name(pack: &str) -> String {
    format!("{INDEX_PREFIX}{pack}")
}

pub(crate) fn is_index(name: &str) -> bool {
    name.strip_prefix(INDEX_PREFIX).is_some_and(is_pack)
}

/// Returns a listing cursor [`CLOCK_SKEW_S`] before `pack`, to include packs from writers with
/// slower clocks. It lies in the previous subfolder, which such a writer may still use.
pub(super) fn cursor_before(pack: &str) -> String {
    let (folder, name) = split_folder(pack);
    let ms: i64 = name.get(..TIMESTAMP_DIGITS).and_then(|ms| ms.parse().ok()).unwrap_or(0);
    let time = format!("{:0TIMESTAMP_DIGITS$}", (ms - CLOCK_SKEW_S * 1000).max(0));
    in_folder(folder.saturating_sub(1), &time)
}
