//! `cairn quota`: sets, shows and removes directory quotas.

use serde_json::{Value, json};

use crate::metadata::{EventKind, MetadataError, QuotaLimits, QuotaUsage};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::types::printable_path;
use crate::vfs::VfsError;
use crate::volume::lookup::{resolve, vfs_failure};
use crate::volume::{Volume, record_event};

/// Returns usage as a percentage of `limit`, rounded up but below 100 until the limit is reached.
fn percent(used: u64, limit: Option<u64>) -> Option<u64> {
    let (used, limit) = (u128::from(used), u128::from(limit?));
    let percent = if limit == 0 { 100 } else { (used * 100).div_ceil(limit) };
    let percent = if used < limit { percent.min(99) } else { percent };
    Some(u64::try_from(percent).unwrap_or(u64::MAX))
}

fn show_one(volume: &Volume, quota: &QuotaUsage) -> Result<Value, Failure> {
    let QuotaUsage { ino, limits, bytes, inodes } = *quota;
    let path = volume.namespace.path_of(ino).map_err(failed)?.unwrap_or_default();
    Ok(json!({
        "path": printable_path(&path), "inode": ino,
        "used_bytes": bytes, "limit_bytes": limits.bytes, "bytes_percent": percent(bytes, limits.bytes),
        "used_inodes": inodes, "limit_inodes": limits.inodes,
        "inodes_percent": percent(inodes, limits.inodes),
    }))
}

/// Sets a directory's limits. `None` keeps a limit and 0 removes it.
pub(crate) fn set(
    volume: &Volume,
    path: &[u8],
    bytes: Option<u64>,
    inodes: Option<u64>,
) -> Result<Value, Failure> {
    let (ino, what) = resolve(volume, path)?;
    let all = volume.namespace.quotas_at(ino).map_err(|e| vfs_failure(e.into(), &what))?;
    let known = all.iter().find(|quota| quota.ino == ino).map(|quota| quota.limits);
    let known = known.unwrap_or_default();
    let limit = |given: Option<u64>, known| given.map_or(known, |n| Some(n).filter(|n| *n > 0));
    let limits =
        QuotaLimits { bytes: limit(bytes, known.bytes), inodes: limit(inodes, known.inodes) };
    if limits == QuotaLimits::default() {
        let text = format!(
            "{what}: no limit would be left; give --size or --inodes, or use `cairn quota remove`"
        );
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    let set = volume.vfs.set_quota(ino, limits).map_err(|e| vfs_failure(e, &what))?;
    record_event(volume, EventKind::QuotaSet, &what, &limits.to_string());
    show_one(volume, &set)
}

/// Returns the quotas that apply to a path, nearest first.
pub(crate) fn show(volume: &Volume, path: &[u8]) -> Result<Value, Failure> {
    let (ino, what) = resolve(volume, path)?;
    let all = volume.namespace.quotas_at(ino).map_err(|e| vfs_failure(e.into(), &what))?;
    let quotas: Result<Vec<Value>, Failure> = all.iter().map(|q| show_one(volume, q)).collect();
    Ok(json!({ "path": what, "quotas": quotas? }))
}

/// Returns the quotas at and below a path.
pub(crate) fn list(volume: &Volume, path: &[u8]) -> Result<Value, Failure> {
    let (ino, what) = resolve(volume, path)?;
    let all = volume.namespace.quotas_below(ino).map_err(|e| vfs_failure(e.into(), &what))?;
    let quotas: Result<Vec<Value>, Failure> = all.iter().map(|q| show_one(volume, q)).collect();
    Ok(json!({ "path": what, "quotas": quotas? }))
}

/// Removes a directory's own quota.
pub(crate) fn remove(volume: &Volume, path: &[u8]) -> Result<Value, Failure> {
    let (ino, what) = resolve(volume, path)?;
    volume.vfs.remove_quota(ino).map_err(|error| match error {
        VfsError::Metadata(MetadataError::NoAttribute) => {
            let text = format!("{what} has no quota of its own; `cairn quota ls` lists them");
            Failure::new(ErrorCode::NotFound, text)
        }
        other => vfs_failure(other, &what),
    })?;
    record_event(volume, EventKind::QuotaRemoved, &what, "");
    Ok(json!({ "path": what }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_percent_is_the_limit_and_no_less() {
        assert_eq!(percent(0, Some(10)), Some(0));
        assert_eq!(percent(999_999, Some(1_000_000)), Some(99));
        assert_eq!(percent(10, Some(10)), Some(100));
        assert_eq!(percent(25, Some(10)), Some(250));
        assert_eq!(percent(u64::MAX, Some(1)), Some(u64::MAX));
        assert_eq!(percent(5, None), None);
    }
}
