//! Stores the names of an object store backend, one small object per name.
//!
//! A name is stored as `names/<name>`, with the CID as text. Where the store supports it, an
//! existing name is replaced only if it has not changed since it was read. A listing has to read
//! every object, and caches the values by *version tag*, the store's identifier for one version of
//! an object (such as an `ETag`).
//!
//! A volume writes some names as a numbered *series*, in which each name supersedes the earlier
//! ones. A listing returns only the newest names of each series.

use std::collections::{BTreeMap, HashMap};

use cairnfs_base::types::{Cid, cid, printable};
use futures_util::{StreamExt, TryStreamExt, stream};
use opendal::options::{ListOptions, WriteOptions};
use parking_lot::Mutex;

use super::bucket::Bucket;
use super::error::http_status::{CONFLICT, NOT_IMPLEMENTED, PRECONDITION_FAILED};
use super::error::{already_exists, status_of};
use super::store::CONCURRENCY;
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};

const NAMES: &str = "names/";
/// Size limit for a name object, in bytes. A valid one holds a single CID and is much smaller.
const OBJECT_MAX: u64 = 4096;
/// Maximum number of names in one listing. Each volume keeps a few dozen.
const NAMES_MAX: usize = 100_000;
/// The prefixes that mark a name as part of a *series*. A number of [`SERIES_DIGITS`] digits
/// follows the prefix, and the name with the highest number is the current one.
const SERIES_PREFIXES: [&str; 2] = ["/manifest-", "/life-"];
const SERIES_DIGITS: usize = 20;
/// The maximum number of names of one series that a listing returns. If the credentials cannot
/// delete, a series grows without end, and each name would cost a request.
const MAX_LISTED_PER_SERIES: usize = 256;
/// Maximum number of entries in the [`NameCache`].
const NAME_CACHE_MAX: usize = 4096;
/// The version tag of an unconditional read.
const ANY_VERSION: Option<&str> = None;

/// Caches the value of each name with its version tag. Listings include the tags, so unchanged
/// names need not be read again.
#[derive(Default)]
pub(crate) struct NameCache {
    values: Mutex<HashMap<String, CachedValue>>,
}

/// The value that a name had at the version `tag`.
struct CachedValue {
    tag: String,
    cid: Cid,
}

impl NameCache {
    fn get(&self, name: &str, tag: &str) -> Option<Cid> {
        let values = self.values.lock();
        let cached = values.get(name)?;
        (cached.tag == tag).then_some(cached.cid)
    }

    fn put(&self, name: &str, tag: String, cid: Cid) {
        let mut values = self.values.lock();
        if values.len() >= NAME_CACHE_MAX {
            values.clear();
        }
        values.insert(name.to_owned(), CachedValue { tag, cid });
    }
}

/// A name that a listing has returned.
struct ListedName {
    name: String,
    /// The version tag, which is empty if the listing has none.
    tag: String,
}

/// The names of one listing, with their version tags.
#[derive(Default)]
struct Listing {
    /// The names that belong to no series.
    standalone: Vec<ListedName>,
    /// For each series, its newest names and their tags.
    series: HashMap<String, BTreeMap<String, String>>,
    /// The number of names in `standalone` and `series`.
    len: usize,
}

impl Listing {
    fn add(&mut self, name: &str, tag: String) {
        self.len += 1;
        let Some(stem) = series_of(name) else {
            self.standalone.push(ListedName { name: name.to_owned(), tag });
            return;
        };

        let series = self.series.entry(stem.to_owned()).or_default();
        series.insert(name.to_owned(), tag);
        if series.len() > MAX_LISTED_PER_SERIES {
            series.pop_first();
            self.len -= 1;
        }
    }

    fn into_names(self) -> impl Iterator<Item = ListedName> {
        let series = self.series.into_values().flatten();
        self.standalone.into_iter().chain(series.map(|(name, tag)| ListedName { name, tag }))
    }
}

/// The name objects under one prefix.
struct NameObjects {
    /// The names whose values must be read.
    listed: Listing,
    /// The names whose objects are too large to be valid, each with a placeholder as its value.
    oversized: Vec<(String, Cid)>,
}

/// Returns the part of a name before its number, if it belongs to a series.
fn series_of(name: &str) -> Option<&str> {
    let number_start =
        SERIES_PREFIXES.iter().find_map(|prefix| Some(name.rfind(prefix)? + prefix.len()))?;
    let number = name.get(number_start..number_start + SERIES_DIGITS)?;
    let is_series =
        name.starts_with("volumes/") && number.bytes().all(|byte| byte.is_ascii_digit());
    is_series.then(|| &name[..number_start])
}

impl Bucket {
    /// Points `name` at `cid`.
    ///
    /// With conditional writes, a new name is created only if absent, and an existing one is
    /// replaced only if unchanged since it was read.
    pub(crate) async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        check::name(name)?;
        let key = format!("{NAMES}{name}");
        let fail = |error| self.fail_to_write(&format!("the name `{name}`"), error);
        let text = bytes::Bytes::from(format!("{cid}\n"));
        if self.is_conditional() {
            let if_absent = WriteOptions { if_not_exists: true, ..WriteOptions::default() };
            let Err(error) = self.overwrite(&key, &text, if_absent).await else { return Ok(()) };
            match status_of(&error) {
                Some(CONFLICT | PRECONDITION_FAILED) if already_exists(&error) => {
                    match self.replace_name(name, &key, cid).await? {
                        ReplaceOutcome::Done => return Ok(()),
                        ReplaceOutcome::NeedsPlainWrite => {}
                    }
                }
                Some(NOT_IMPLEMENTED) => self.disable_conditions(),
                _ => return Err(fail(error)),
            }
        }

        self.overwrite(&key, &text, WriteOptions::default()).await.map_err(fail)
    }

    /// Overwrites an existing name, on condition that it does not change in the meantime.
    async fn replace_name(&self, name: &str, key: &str, cid: &Cid) -> Result<ReplaceOutcome> {
        let fail = |error| self.fail_to_write(&format!("the name `{name}`"), error);
        let metadata = match self.store.small.stat(key).await {
            // The name was deleted concurrently.
            Err(error) if error.kind() == opendal::ErrorKind::NotFound => {
                return Ok(ReplaceOutcome::NeedsPlainWrite);
            }
            other => other.map_err(fail)?,
        };

        // This also covers an earlier attempt that succeeded but whose response was lost.
        if self.read_name(name, ANY_VERSION).await? == Some(*cid) {
            return Ok(ReplaceOutcome::Done);
        }

        let Some(tag) = self.store.tags.of(&metadata) else {
            return Ok(ReplaceOutcome::NeedsPlainWrite);
        };
        match self.replace_if_unchanged(key, &format!("{cid}\n").into(), &tag).await {
            Ok(()) => Ok(ReplaceOutcome::Done),
            Err(error) if status_of(&error) == Some(NOT_IMPLEMENTED) => {
                Ok(ReplaceOutcome::NeedsPlainWrite)
            }
            Err(error) => Err(fail(error)),
        }
    }

    /// Reads the value of a name. If `tag` is given and no longer matches, fails with `Other`.
    async fn read_name(&self, name: &str, tag: Option<&str>) -> Result<Option<Cid>> {
        let options = self.store.tags.read(tag.map(str::to_owned));
        let data = match self.store.small.read_options(&format!("{NAMES}{name}"), options).await {
            Ok(data) => data.to_vec(),
            // The name was deleted concurrently.
            Err(error) if error.kind() == opendal::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(self.fail(&format!("read the name `{name}` of"), error)),
        };
        Ok(Some(check::name_value(&data)))
    }

    /// Returns the names that start with `prefix`, sorted. Of each series, only the newest
    /// [`MAX_LISTED_PER_SERIES`] are included.
    pub(crate) async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        let NameObjects { listed, oversized } = self.list_name_objects(prefix).await?;
        let reads = listed.into_names().map(|ListedName { name, tag }| async move {
            let value = self.read_listed_name(&name, tag).await?;
            Ok::<_, BackendError>(value.map(|cid| (name, cid)))
        });
        let reads: Vec<_> = reads.collect();
        let values: Vec<_> = stream::iter(reads).buffered(CONCURRENCY).try_collect().await?;

        let mut names: Vec<(String, Cid)> = values.into_iter().flatten().chain(oversized).collect();
        names.sort();
        Ok(names)
    }

    /// Lists the objects of the names that start with `prefix`, without reading them.
    async fn list_name_objects(&self, prefix: &str) -> Result<NameObjects> {
        let fail = |error| self.fail("list the names of", error);
        let folder = prefix.rsplit_once('/').map_or("", |(folder, _)| folder);
        let folder_key =
            if folder.is_empty() { NAMES.to_owned() } else { format!("{NAMES}{folder}/") };
        let options = ListOptions { recursive: true, ..ListOptions::default() };
        let mut lister =
            self.store.small.lister_options(&folder_key, options).await.map_err(fail)?;

        let mut listed = Listing::default();
        let mut oversized = Vec::new();
        while let Some(entry) = lister.try_next().await.map_err(fail)? {
            let name = entry.path().strip_prefix(NAMES).unwrap_or_default();
            let is_empty = entry.metadata().content_length() == 0;
            let is_folder = name.ends_with('/') || (self.store.lists_folders && is_empty);
            if !name.starts_with(prefix) || name.is_empty() || is_folder {
                continue;
            }
            if check::name(name).is_err() {
                let name = printable(name);
                tracing::debug!(name, "ignoring an object in `names` that is not a valid name");
                continue;
            }

            if entry.metadata().content_length() > OBJECT_MAX {
                oversized.push((name.to_owned(), cid::of_nothing()));
                continue;
            }
            if listed.len + oversized.len() >= NAMES_MAX {
                let location = &self.store.description.location;
                let message =
                    format!("{location} has more than {NAMES_MAX} names under `{prefix}`");
                return Err(BackendError::new(ErrorKind::Invalid, message));
            }

            let tag = self.store.tags.of(entry.metadata()).unwrap_or_default();
            listed.add(name, tag);
        }

        Ok(NameObjects { listed, oversized })
    }

    /// Returns the value of a name that was listed with the version `tag`, from the cache if
    /// possible. The tag is empty if the listing has none.
    async fn read_listed_name(&self, name: &str, tag: String) -> Result<Option<Cid>> {
        if tag.is_empty() {
            return self.read_name(name, ANY_VERSION).await;
        }
        if let Some(cid) = self.name_cache.get(name, &tag) {
            return Ok(Some(cid));
        }

        // Cache a value only if it was read from the version that was listed.
        match self.read_name(name, Some(&tag)).await {
            Ok(Some(cid)) => {
                self.name_cache.put(name, tag, cid);
                Ok(Some(cid))
            }
            // The name may have changed since the listing, so read its current value.
            Err(error) if error.kind == ErrorKind::Other => self.read_name(name, ANY_VERSION).await,
            other => other,
        }
    }

    /// Deletes a name. Succeeds if the name does not exist.
    pub(crate) async fn delete_name(&self, name: &str) -> Result<()> {
        check::name(name)?;
        match self.store.small.delete(&format!("{NAMES}{name}")).await {
            Err(error) if error.kind() == opendal::ErrorKind::NotFound => self.check().await,
            other => {
                other.map_err(|error| self.fail(&format!("remove the name `{name}` of"), error))
            }
        }
    }
}

/// The outcome of a conditional overwrite of a name.
enum ReplaceOutcome {
    Done,
    /// The write cannot be made conditional: the name was deleted, or the store has no version tags
    /// or does not support the condition.
    NeedsPlainWrite,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_keeps_the_end_of_each_series_and_all_other_names() {
        let mut listing = Listing::default();
        for number in (0..1000).rev() {
            for start in ["a/manifest", "b/manifest", "a/life", "a/events"] {
                listing.add(&format!("volumes/{start}-{number:020}"), String::new());
            }
        }
        assert_eq!(listing.len, 3 * MAX_LISTED_PER_SERIES + 1000);

        let names: Vec<String> = listing.into_names().map(|listed| listed.name).collect();
        let has = |start: &str, number: usize| names.contains(&format!("{start}-{number:020}"));
        assert!(has("volumes/a/events", 0));
        for start in ["volumes/a/manifest", "volumes/b/manifest", "volumes/a/life"] {
            assert!(has(start, 999) && has(start, 1000 - MAX_LISTED_PER_SERIES));
            assert!(!has(start, 999 - MAX_LISTED_PER_SERIES));
        }
    }
}
