//! The conformance suite that every backend must pass.
//!
//! Each check exercises one part of the [`Backend`] contract on an empty backend, and labels every
//! step with the rule that it tests. The suite stops at the first rule that is broken.
//!
//! Violations are returned instead of causing a panic, so that backends outside this crate, and
//! commands that test a backend, can run the suite too.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::future::join_all;

use super::backend::{Backend, Presence};
use super::check::NAME_MAX;
use super::error::{BackendError, ErrorKind, Result};
use super::leaves::{Leaves, Source};

/// A conformance rule that a backend violated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}: {found}")]
pub struct Violation {
    /// The rule, as a sentence.
    pub rule: &'static str,
    /// The observed behaviour.
    pub found: String,
}

type Check = Result<(), Violation>;

/// The lowest limit on the length of a name that the suite accepts from its caller.
const MIN_NAME_LIMIT: usize = 10;
/// The dag-pb encoding of an empty `UnixFS` directory.
const EMPTY_DIRECTORY: &[u8] = &[0x0a, 0x02, 0x08, 0x01];

/// Checks a condition. `found` describes the violation if the condition is false.
fn require(rule: &'static str, holds: bool, found: impl std::fmt::Debug) -> Check {
    if holds { Ok(()) } else { Err(Violation { rule, found: format!("{found:?}") }) }
}

/// Checks that two values are equal.
fn require_equal<T: PartialEq + std::fmt::Debug>(
    rule: &'static str,
    found: &T,
    expected: &T,
) -> Check {
    if found == expected {
        return Ok(());
    }
    Err(Violation { rule, found: format!("found {found:.200?}, wanted {expected:.200?}") })
}

/// Checks that a call succeeded, and returns its value.
fn succeeds<T>(rule: &'static str, result: Result<T>) -> Result<T, Violation> {
    result.map_err(|error| Violation { rule, found: format!("{error} ({:?})", error.kind) })
}

/// Checks that a call failed with an error of this kind.
fn fails_with<T>(rule: &'static str, result: Result<T>, kind: ErrorKind) -> Check {
    match result {
        Err(error) if error.kind == kind => Ok(()),
        Err(error) => Err(Violation { rule, found: format!("{error} ({:?})", error.kind) }),
        Ok(_) => Err(Violation { rule, found: "success".to_owned() }),
    }
}

/// Returns a block of `len` pseudo-random bytes derived from `seed`.
fn random_block(seed: u64, len: usize) -> Block {
    let mut random = fastrand::Rng::with_seed(seed);
    Block::raw((0..len).map(|_| random.u8(..)).collect::<Vec<u8>>().into())
}

/// Returns edge-case blocks: empty, small, maximum size, and dag-pb with both CID versions.
fn edge_case_blocks() -> Vec<Block> {
    let mut blocks: Vec<Block> = [0, 1, 100, 4096, Block::MAX_LEN]
        .into_iter()
        .map(|len| random_block(len as u64, len))
        .collect();
    let directory = Bytes::from_static(EMPTY_DIRECTORY);
    blocks.push(Block { cid: cid::of_dag_pb(&directory), data: directory.clone() });
    blocks.push(Block { cid: cid::v0(&cid::sha256(&directory)), data: directory });
    blocks
}

/// Runs the whole suite. Each call to `empty` must return an empty, writable backend.
///
/// # Errors
/// Returns the first violation.
pub async fn run<F, Opening>(empty: F) -> Check
where
    F: Fn() -> Opening,
    Opening: Future<Output = Arc<dyn Backend>>,
{
    run_with_names_up_to(NAME_MAX, empty).await
}

/// Runs the whole suite with names of at most `longest` bytes. Some servers map keys to file names
/// and cannot store a name of the maximum length.
///
/// # Errors
/// Returns the first violation.
pub async fn run_with_names_up_to<F, Opening>(longest: usize, empty: F) -> Check
where
    F: Fn() -> Opening,
    Opening: Future<Output = Arc<dyn Backend>>,
{
    reads_what_was_put(&*empty().await).await?;
    refuses_invalid_requests(&*empty().await).await?;
    reports_presence_in_order(&*empty().await).await?;
    puts_many_in_order(&*empty().await).await?;
    puts_leaves_while_they_are_read(&*empty().await).await?;
    accepts_concurrent_puts(empty().await).await?;
    deletes(&*empty().await).await?;
    lists_in_pages(&*empty().await).await?;
    lists_during_deletes(&*empty().await).await?;
    keeps_names(&*empty().await, longest.clamp(MIN_NAME_LIMIT, NAME_MAX)).await?;
    reports_properties_and_usage(&*empty().await).await
}

async fn reads_what_was_put(backend: &dyn Backend) -> Check {
    for block in edge_case_blocks() {
        succeeds("a block can be put", backend.put(&block).await)?;
        succeeds("a block can be put again", backend.put(&block).await)?;
        let data = succeeds("a block can be read", backend.get(&block.cid, None).await)?;
        require("a read gives the bytes that were put", data == block.data, block.cid)?;

        let len = block.data.len() as u64;
        for range in [0..len, 0..0, len..len, len / 3..len / 2, len.saturating_sub(1)..len] {
            let part = backend.get(&block.cid, Some(range.clone())).await;
            let part = succeeds("a part of a block can be read", part)?;
            let expected = block.data.slice(range.start as usize..range.end as usize);
            require("a part is the bytes of its range", part == expected, (block.cid, range))?;
        }
    }

    Ok(())
}

async fn refuses_invalid_requests(backend: &dyn Backend) -> Check {
    let stored = random_block(1, 100);
    succeeds("a block can be put", backend.put(&stored).await)?;
    let rule = "a range beyond the block is Invalid";
    fails_with(rule, backend.get(&stored.cid, Some(0..101)).await, ErrorKind::Invalid)?;
    fails_with(rule, backend.get(&stored.cid, Some(101..102)).await, ErrorKind::Invalid)?;
    let rule = "a range that ends before it starts is Invalid";
    let reversed = std::ops::Range { start: 50, end: 40 };
    fails_with(rule, backend.get(&stored.cid, Some(reversed)).await, ErrorKind::Invalid)?;

    let absent = random_block(2, 100);
    let rule = "a missing block is NotFound";
    fails_with(rule, backend.get(&absent.cid, None).await, ErrorKind::NotFound)?;
    fails_with(rule, backend.get(&absent.cid, Some(0..1)).await, ErrorKind::NotFound)?;

    let large = random_block(3, Block::MAX_LEN + 1);
    let rule = "a block above the limit is Invalid";
    fails_with(rule, backend.put(&large).await, ErrorKind::Invalid)?;
    let presence = succeeds("presence answers", backend.presence(&[large.cid]).await)?;
    require_equal("a rejected block is absent", &presence, &vec![Presence::Absent])
}

async fn reports_presence_in_order(backend: &dyn Backend) -> Check {
    let empty = succeeds("an empty presence query succeeds", backend.presence(&[]).await)?;
    require_equal("an empty presence query returns nothing", &empty, &Vec::new())?;

    let stored = random_block(1, 11);
    let missing = random_block(2, 22);
    let rule = "presence follows the order of the query, duplicates included";
    succeeds("a block can be put", backend.put(&stored).await)?;

    let query = [missing.cid, stored.cid, missing.cid, stored.cid];
    let presence = succeeds("presence answers", backend.presence(&query).await)?;
    let present = Presence::Present(11);
    let absent = Presence::Absent;
    require_equal(rule, &presence, &vec![absent, present, absent, present])
}

async fn puts_many_in_order(backend: &dyn Backend) -> Check {
    succeeds("an empty batch can be put", backend.put_many(&[]).await)?;

    // The batch has one block twice, and one that is stored already.
    let mut blocks = edge_case_blocks();
    blocks.push(blocks[2].clone());
    succeeds("a block can be put", backend.put(&blocks[1]).await)?;
    succeeds("blocks can be put together", backend.put_many(&blocks).await)?;
    for block in &blocks {
        let data = succeeds("a block of a batch can be read", backend.get(&block.cid, None).await)?;
        require("a read gives the bytes that were put", data == block.data, block.cid)?;
    }

    stores_a_prefix_of_a_refused_batch(backend).await
}

async fn stores_a_prefix_of_a_refused_batch(backend: &dyn Backend) -> Check {
    // The third block is rejected, so the stored blocks must be a prefix of the batch.
    let batch = [
        random_block(10, 10),
        random_block(11, 10),
        random_block(12, Block::MAX_LEN + 1),
        random_block(13, 10),
    ];
    let rule = "blocks put together with a bad one are Invalid";
    fails_with(rule, backend.put_many(&batch).await, ErrorKind::Invalid)?;

    let cids: Vec<Cid> = batch.iter().map(|block| block.cid).collect();
    let presence = succeeds("presence answers", backend.presence(&cids).await)?;
    let stored_count =
        presence.iter().take_while(|state| matches!(state, Presence::Present(_))).count();
    let rest_absent = presence[stored_count..].iter().all(|state| *state == Presence::Absent);
    require(
        "blocks put together leave a prefix when one is refused",
        stored_count <= 2 && rest_absent,
        presence,
    )
}

/// A source that serves these blocks and fails for any other.
struct BlockSource {
    blocks: Vec<Block>,
}

impl Source for BlockSource {
    fn read(&self, id: &Cid) -> Result<Bytes> {
        match self.blocks.iter().find(|block| block.cid == *id) {
            Some(block) => Ok(block.data.clone()),
            None => Err(BackendError::new(ErrorKind::Invalid, "not in the source")),
        }
    }
}

/// Describes `blocks` as leaves, of which only those in `readable` can be read.
fn leaves_of(blocks: &[Block], readable: &[Block]) -> Leaves {
    let rows = blocks.iter().map(|leaf| (leaf.cid, leaf.data.len() as u64)).collect();
    Leaves::new(rows, Arc::new(BlockSource { blocks: readable.to_vec() }))
}

async fn puts_leaves_while_they_are_read(backend: &dyn Backend) -> Check {
    let blocks: Vec<Block> = (0..12).map(|seed| random_block(200 + seed, 100_000)).collect();
    let (first_upload, second_upload) = blocks.split_at(9);
    let leaves = leaves_of(first_upload, &blocks);
    succeeds("leaves can be put while they are read", backend.put_leaves(&leaves).await)?;
    succeeds("they can be put again", backend.put_leaves(&leaves).await)?;
    for block in first_upload {
        let data = succeeds("a stored leaf can be read", backend.get(&block.cid, None).await)?;
        require("a read gives the bytes that were put", data == block.data, block.cid)?;
    }

    let (readable, unreadable) = second_upload.split_at(2);
    let partly_unreadable = leaves_of(second_upload, readable);
    let rule = "a leaf that cannot be read ends the put with the reason";
    fails_with(rule, backend.put_leaves(&partly_unreadable).await, ErrorKind::Invalid)?;
    let presence = succeeds("presence answers", backend.presence(&[unreadable[0].cid]).await)?;
    require_equal("an unreadable leaf is absent", &presence, &vec![Presence::Absent])?;

    succeeds("the remaining leaves can be put", backend.put_many(second_upload).await)?;
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let presence = succeeds("presence answers", backend.presence(&cids).await)?;
    require_equal("all leaves are present", &presence, &vec![Presence::Present(100_000); 12])?;
    if !backend.capabilities().delete {
        return Ok(());
    }

    succeeds("they can be deleted", backend.delete_many(&cids[1..]).await)?;
    let presence = succeeds("presence answers", backend.presence(&cids[..2]).await)?;
    let expected = vec![Presence::Present(100_000), Presence::Absent];
    require_equal("those that were deleted are gone", &presence, &expected)
}

async fn accepts_concurrent_puts(backend: Arc<dyn Backend>) -> Check {
    let shared = random_block(1, 100_000);
    let tasks = (0..16u64).map(|i| {
        let backend = Arc::clone(&backend);
        let shared = shared.clone();
        tokio::spawn(async move {
            let unique = random_block(100 + i, 1000);
            backend.put_many(&[shared.clone(), unique.clone()]).await?;
            Ok::<_, BackendError>((backend.get(&shared.cid, None).await?, unique))
        })
    });

    for task in join_all(tasks).await {
        let result = task.map_err(|error| Violation {
            rule: "concurrent puts finish",
            found: error.to_string(),
        })?;
        let (data, unique) = succeeds("the same block can be put by many at once", result)?;
        require("an acknowledged block is whole", data == shared.data, shared.cid)?;
        let data = succeeds(
            "a concurrently stored block can be read",
            backend.get(&unique.cid, None).await,
        )?;
        require("a read gives the bytes that were put", data == unique.data, unique.cid)?;
    }

    Ok(())
}

async fn deletes(backend: &dyn Backend) -> Check {
    let deleted = random_block(1, 10);
    let survivor = random_block(2, 10);
    succeeds("blocks can be put", backend.put_many(&[deleted.clone(), survivor.clone()]).await)?;
    if !backend.capabilities().delete {
        let rule = "a backend without delete says Unsupported";
        return fails_with(rule, backend.delete(&deleted.cid).await, ErrorKind::Unsupported);
    }

    succeeds("a block can be deleted", backend.delete(&deleted.cid).await)?;
    succeeds("a block can be deleted again", backend.delete(&deleted.cid).await)?;
    let presence =
        succeeds("presence answers", backend.presence(&[deleted.cid, survivor.cid]).await)?;
    let expected = vec![Presence::Absent, Presence::Present(10)];
    require_equal("a deleted block is absent, others stay", &presence, &expected)?;

    succeeds("a deleted block can be put again", backend.put(&deleted).await)?;
    let data = succeeds("a block put again can be read", backend.get(&deleted.cid, None).await)?;
    require("a read gives the bytes that were put", data == deleted.data, deleted.cid)?;

    deletes_in_batches(backend).await
}

async fn deletes_in_batches(backend: &dyn Backend) -> Check {
    let blocks: Vec<Block> = (3..9).map(|seed| random_block(seed, 20)).collect();
    succeeds("blocks can be put", backend.put_many(&blocks).await)?;
    // One CID is repeated, and the last one is not stored.
    let to_delete = [blocks[1].cid, blocks[3].cid, blocks[1].cid, random_block(99, 20).cid];
    succeeds("several blocks can be deleted", backend.delete_many(&to_delete).await)?;
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let presence = succeeds("presence answers", backend.presence(&cids).await)?;
    let present = Presence::Present(20);
    let absent = Presence::Absent;
    let expected = vec![present, absent, present, absent, present, present];
    require_equal("those that were named are gone, others stay", &presence, &expected)?;

    succeeds("an empty batch can be deleted", backend.delete_many(&[]).await)
}

/// Lists every block with its length, in pages of at most `limit` blocks.
async fn list_all(backend: &dyn Backend, limit: usize) -> Result<Vec<(Cid, u64)>, Violation> {
    let mut listed = Vec::new();
    let mut cursor = None::<String>;
    loop {
        let page = succeeds("a page can be listed", backend.list(cursor.as_deref(), limit).await)?;
        let len = page.blocks.len();
        require("a page has at most as many blocks as were asked for", len <= limit, len)?;
        require(
            "a page that is not the last has blocks",
            page.next.is_none() || len > 0,
            &page.next,
        )?;

        listed.extend(page.blocks);
        match page.next {
            Some(next) => {
                require("the cursor moves", cursor.as_ref() != Some(&next), &next)?;
                cursor = Some(next);
            }
            None => return Ok(listed),
        }
    }
}

async fn lists_in_pages(backend: &dyn Backend) -> Check {
    if !backend.capabilities().list {
        let rule = "a backend without list says Unsupported";
        return fails_with(rule, backend.list(None, 10).await, ErrorKind::Unsupported);
    }

    let empty = list_all(backend, 10).await?;
    require_equal("an empty backend lists nothing", &empty, &Vec::new())?;

    let mut blocks = edge_case_blocks();
    blocks.extend((0..60).map(|i| random_block(1000 + i, 8)));
    succeeds("blocks can be put", backend.put_many(&blocks).await)?;

    let expected: BTreeSet<(Cid, u64)> =
        blocks.iter().map(|block| (block.cid, block.data.len() as u64)).collect();
    let mut first_listing = None;
    for limit in [1, 7, expected.len(), 1000] {
        let listed = list_all(backend, limit).await?;
        require("no block is listed twice", listed.len() == expected.len(), listed.len())?;
        let set: BTreeSet<(Cid, u64)> = listed.iter().copied().collect();
        require_equal("every block is listed with its length", &set, &expected)?;
        let order = first_listing.get_or_insert_with(|| listed.clone());
        require_equal("the order of a listing does not depend on its pages", &listed, order)?;
    }

    Ok(())
}

async fn lists_during_deletes(backend: &dyn Backend) -> Check {
    if !backend.capabilities().list || !backend.capabilities().delete {
        return Ok(());
    }

    let blocks: Vec<Block> = (0..30).map(|i| random_block(i, 8)).collect();
    succeeds("blocks can be put", backend.put_many(&blocks).await)?;
    let first_page = succeeds("a page can be listed", backend.list(None, 10).await)?;
    for (cid, _) in &first_page.blocks {
        succeeds("a block can be deleted", backend.delete(cid).await)?;
    }

    let mut listed = first_page.blocks.len();
    let mut cursor = first_page.next;
    while let Some(next) = cursor {
        let page = backend.list(Some(&next), 10).await;
        let page = succeeds("a listing continues after its last block was deleted", page)?;
        listed += page.blocks.len();
        cursor = page.next;
    }
    require_equal("a listing has every remaining block despite deletes", &listed, &blocks.len())
}

async fn keeps_names(backend: &dyn Backend, longest: usize) -> Check {
    let first_target = cid::of_raw(b"1");
    let second_target = cid::v0(&cid::sha256(b"2"));
    let longest_name = format!("l/{}", "x".repeat(longest - 2));
    let valid_names =
        ["volumes/v/b", "volumes/v/a", "volumes/v-1", "other", "volumes/v.x_0/1", &longest_name];
    for name in valid_names {
        succeeds("a name can be put", backend.put_name(name, &first_target).await)?;
    }

    succeeds("a name can be put again", backend.put_name("volumes/v/a", &second_target).await)?;
    let listed = succeeds("names can be listed", backend.names("").await)?;
    let mut expected: Vec<(String, Cid)> = valid_names
        .iter()
        .map(|&name| {
            let target = if name == "volumes/v/a" { second_target } else { first_target };
            (name.to_owned(), target)
        })
        .collect();
    expected.sort();
    require_equal("names are sorted, with their last CID", &listed, &expected)?;

    for prefix in ["volumes/", "volumes/v", "volumes/v/", "volumes/v/a", "vol", "none", "other/"] {
        let names = succeeds("names can be listed", backend.names(prefix).await)?;
        let expected: Vec<(String, Cid)> =
            listed.iter().filter(|(name, _)| name.starts_with(prefix)).cloned().collect();
        require_equal("names are those with the prefix", &names, &expected)?;
    }

    succeeds("a name can be deleted", backend.delete_name("volumes/v/a").await)?;
    succeeds("a name can be deleted again", backend.delete_name("volumes/v/a").await)?;
    succeeds("a missing name can be deleted", backend.delete_name("no/such/name").await)?;
    let names = succeeds("names can be listed", backend.names("volumes/v/").await)?;
    require_equal(
        "a deleted name is gone",
        &names,
        &vec![("volumes/v/b".to_owned(), first_target)],
    )?;

    refuses_invalid_names(backend, &first_target).await
}

async fn refuses_invalid_names(backend: &dyn Backend, target: &Cid) -> Check {
    let too_long = "x".repeat(NAME_MAX + 1);
    let invalid_names =
        ["", "/", "/a", "a/", "a//b", "..", "../a", "a/../b", ".", "A", "a b", "ä", "a\n", "a\0"];
    for name in invalid_names.into_iter().chain([too_long.as_str()]) {
        let rule = "an invalid name is Invalid";
        fails_with(rule, backend.put_name(name, target).await, ErrorKind::Invalid)?;
    }
    Ok(())
}

async fn reports_properties_and_usage(backend: &dyn Backend) -> Check {
    require("it has a kind", !backend.kind().is_empty(), backend.kind())?;
    require("it has a location", !backend.location().is_empty(), backend.location())?;
    let capabilities = backend.capabilities();
    require("it has a failure domain", !capabilities.failure_domain.is_empty(), &capabilities)?;
    require("it takes at least one put at a time", capabilities.parallel_puts > 0, &capabilities)?;
    require("it is not read-only", !capabilities.read_only, &capabilities)?;

    succeeds("it answers a probe", backend.probe().await)?;
    let before = succeeds("it reports its usage", backend.usage().await)?;

    // Large enough that padding and framing are less than a second copy.
    succeeds("a block can be put", backend.put(&random_block(1, 100_000)).await)?;
    succeeds("a block can be put again", backend.put(&random_block(1, 100_000)).await)?;
    let after = succeeds("it reports its usage", backend.usage().await)?;
    if let Some(before) = before.used_bytes
        && let Some(after) = after.used_bytes
    {
        let counts_once = (100_000..120_000).contains(&(after - before));
        require("a block counts once", counts_once, (before, after))?;
    }

    let listed = succeeds("names can be listed", backend.names("").await)?;
    require_equal("blocks are not listed as names", &listed, &Vec::new())
}
