//! `cairn quota`: sets, shows and removes directory quotas.
//!
//! A quota limits the bytes or the inodes, or both, below a directory. A follower counts the usage
//! for each request.

use cairnfs_base::types::error::{Result, not_found, usage};
use cairnfs_base::types::printable_path;
use cairnfs_metadata::{EventKind, MetadataError, QuotaLimits, QuotaUsage};
use cairnfs_vfs::VfsError;
use cairnfs_volume::lookup::{resolve, vfs_failure};
use cairnfs_volume::protocol::operations::quota::{
    ListQuotas, Quota, Quotas, RemoveQuota, RemovedQuota, SetQuota, ShowQuotas,
};
use cairnfs_volume::{Volume, record_event};

use super::operation::{Context, Operation, Registered, register};

pub(super) const OPERATIONS: &[Registered] = &[
    register::<SetQuota>(),
    register::<ShowQuotas>(),
    register::<ListQuotas>(),
    register::<RemoveQuota>(),
];

/// Returns usage as a percentage of `limit`, rounded down.
fn percent(used: u64, limit: Option<u64>) -> Option<u64> {
    let used = u128::from(used);
    let limit = u128::from(limit?);
    let percent = (used * 100).checked_div(limit).unwrap_or(100);
    Some(u64::try_from(percent).unwrap_or(u64::MAX))
}

/// Applies a requested limit: `None` keeps the current one, and 0 removes it.
fn updated_limit(requested: Option<u64>, current: Option<u64>) -> Option<u64> {
    match requested {
        None => current,
        Some(0) => None,
        Some(limit) => Some(limit),
    }
}

fn describe(volume: &Volume, usage: &QuotaUsage) -> Result<Quota> {
    let QuotaUsage { ino, limits, bytes, inodes } = *usage;
    let path = volume.namespace.path_of(ino)?.unwrap_or_default();
    Ok(Quota {
        path: printable_path(&path),
        inode: ino,
        used_bytes: bytes,
        limit_bytes: limits.bytes,
        bytes_percent: percent(bytes, limits.bytes),
        used_inodes: inodes,
        limit_inodes: limits.inodes,
        inodes_percent: percent(inodes, limits.inodes),
    })
}

fn describe_all(volume: &Volume, path: String, usages: &[QuotaUsage]) -> Result<Quotas> {
    let quotas = usages.iter().map(|usage| describe(volume, usage)).collect::<Result<_, _>>()?;
    Ok(Quotas { path, quotas })
}

impl Operation for SetQuota {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Quota> {
        let (ino, path) = resolve(volume, &self.path)?;
        let quotas = volume.namespace.quotas_at(ino).map_err(|e| vfs_failure(e.into(), &path))?;
        let own_quota = quotas.iter().find(|quota| quota.ino == ino);
        let current = own_quota.map(|quota| quota.limits).unwrap_or_default();
        let limits = QuotaLimits {
            bytes: updated_limit(self.bytes, current.bytes),
            inodes: updated_limit(self.inodes, current.inodes),
        };
        if limits == QuotaLimits::default() {
            return Err(usage(format!(
                "{path}: the quota would have no limit; specify --size or --inodes, or use \
                 `cairn quota remove`"
            )));
        }

        let quota = volume.vfs.set_quota(ino, limits).map_err(|e| vfs_failure(e, &path))?;
        record_event(volume, EventKind::QuotaSet, &path, &limits.to_string());
        describe(volume, &quota)
    }
}

impl Operation for ShowQuotas {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Quotas> {
        let (ino, path) = resolve(volume, &self.path)?;
        let meter = &volume.namespace.quota_meter;
        // A follower does not track usage, so it has to count.
        let usages = if volume.follower.is_some() {
            meter.count_quotas_at(ino)
        } else {
            meter.quotas_at(ino)
        };
        let usages = usages.map_err(|e| vfs_failure(e.into(), &path))?;
        describe_all(volume, path, &usages)
    }
}

impl Operation for ListQuotas {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Quotas> {
        let (ino, path) = resolve(volume, &self.path)?;
        let meter = &volume.namespace.quota_meter;
        // A follower does not track usage, so it has to count.
        let usages = if volume.follower.is_some() {
            meter.count_quotas_below(ino)
        } else {
            meter.quotas_below(ino)
        };
        let usages = usages.map_err(|e| vfs_failure(e.into(), &path))?;
        describe_all(volume, path, &usages)
    }
}

impl Operation for RemoveQuota {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RemovedQuota> {
        let (ino, path) = resolve(volume, &self.path)?;
        volume.vfs.remove_quota(ino).map_err(|error| match error {
            VfsError::Metadata(MetadataError::NoAttribute) => {
                not_found(format!("{path} has no quota of its own; `cairn quota ls` lists them"))
            }
            other => vfs_failure(other, &path),
        })?;
        record_event(volume, EventKind::QuotaRemoved, &path, "");
        Ok(RemovedQuota { path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_shows_100_percent_only_at_the_limit() {
        assert_eq!(percent(0, Some(10)), Some(0));
        assert_eq!(percent(29, Some(10 << 30)), Some(0));
        assert_eq!(percent(999_999, Some(1_000_000)), Some(99));
        assert_eq!(percent(10, Some(10)), Some(100));
        assert_eq!(percent(25, Some(10)), Some(250));
        assert_eq!(percent(u64::MAX, Some(1)), Some(u64::MAX));
        assert_eq!(percent(5, None), None);
    }
}
