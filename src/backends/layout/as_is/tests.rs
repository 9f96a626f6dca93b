//! Tests of the `as_is=1` layout: scanning, rescanning and reading existing files.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::content::car::{encode_header, put_section, put_v2_header};
use cairnfs_base::types::cid::sha256;
use cairnfs_base::types::{Block, Cid, cid};
use tokio::sync::watch;

use super::backend::AsIsBackend;
use super::files::{FileVisitor, Files};
use crate::backend::{Backend, Presence};
use crate::error::{BackendError, ErrorKind};
use crate::settings::PlaceOptions;
use crate::{BackendSpec, open_in};

fn filled_block(seed: u8, len: usize) -> Block {
    Block::raw(vec![seed; len].into())
}

/// Encodes `blocks` as a `CARv1`.
fn archive(blocks: &[Block]) -> Vec<u8> {
    let mut out = encode_header(&[blocks[0].cid]).unwrap();
    for block in blocks {
        put_section(&mut out, &block.cid, &block.data).unwrap();
    }
    out
}

fn open(folder: &Path, index: &Path) -> Arc<dyn Backend> {
    let url = format!("file://{}?as_is=1", folder.display());
    open_in(&BackendSpec::parse(&url, &[]).unwrap(), false, Some(index)).unwrap()
}

/// Rescans the backend and returns every block.
async fn list_all(backend: &dyn Backend) -> Vec<(Cid, u64)> {
    let mut blocks = Vec::new();
    let mut cursor = None::<String>;
    loop {
        let page = backend.list(cursor.as_deref(), 7).await.unwrap();
        blocks.extend(page.blocks);
        cursor = page.next;
        if cursor.is_none() {
            return blocks;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_blocks_from_existing_files_and_archives() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("theirs");
    let index = dir.path().join("index");
    fs::create_dir_all(folder.join("deep/er")).unwrap();

    // Mix large and small blocks to exercise both header-only reads and readahead.
    let mut v1_blocks: Vec<Block> =
        (0..60).map(|seed| filled_block(seed, 100 + usize::from(seed))).collect();
    v1_blocks.extend((60..64).map(|seed| filled_block(seed, 1 << 20)));
    v1_blocks.extend((64..120).map(|seed| filled_block(seed, 5000)));
    let car_v1 = archive(&v1_blocks);
    fs::write(folder.join("one.car"), &car_v1).unwrap();

    let v2_blocks = [filled_block(200, 77), filled_block(201, 78)];
    let mut car_v2 = Vec::new();
    let data = archive(&v2_blocks);
    put_v2_header(&mut car_v2, data.len() as u64).unwrap();
    car_v2.extend_from_slice(&data);
    car_v2.extend_from_slice(b"an index, which nobody reads");
    fs::write(folder.join("deep/er/two.car"), &car_v2).unwrap();
    fs::write(folder.join("not.car"), "no archive").unwrap();
    fs::write(folder.join("README"), "others' words").unwrap();

    // Store one block under each naming scheme.
    let mut loose_blocks = Vec::new();
    for scheme in 0..block_paths_of(&filled_block(0, 1)).len() {
        let block = filled_block(210 + scheme as u8, 300 + scheme);
        let path = folder.join(&block_paths_of(&block)[scheme]);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, &block.data).unwrap();
        loose_blocks.push(block);
    }

    let before = file_lengths(&folder);
    let backend = open(&folder, &index);
    let all_blocks: Vec<&Block> = v1_blocks.iter().chain(&v2_blocks).chain(&loose_blocks).collect();
    assert_eq!(list_all(&*backend).await.len(), all_blocks.len());

    let cids: Vec<Cid> = all_blocks.iter().map(|block| block.cid).collect();
    let all_present: Vec<Presence> =
        all_blocks.iter().map(|block| Presence::Present(block.data.len() as u64)).collect();
    assert_eq!(backend.presence(&cids).await.unwrap(), all_present);

    for block in &all_blocks {
        assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
        assert_eq!(backend.get(&block.cid, Some(3..9)).await.unwrap(), block.data[3..9]);
    }

    // A file named by multihash matches every CID with that hash.
    let node = cid::v1(cid::DAG_PB, &sha256(&loose_blocks[4].data));
    let found =
        backend.presence(&[node, cid::v1(cid::DAG_PB, &sha256(&loose_blocks[0].data))]).await;
    assert_eq!(found.unwrap(), [Presence::Present(304), Presence::Absent]);

    for refused in [backend.put(&v2_blocks[0]).await, backend.delete(&v2_blocks[0].cid).await] {
        assert_eq!(refused.unwrap_err().kind, ErrorKind::ReadOnly);
    }
    assert_eq!(file_lengths(&folder), before);

    // The index persists, so reopening needs no rescan.
    drop(backend);
    let backend = open(&folder, &index);
    assert_eq!(backend.presence(&cids[..3]).await.unwrap(), all_present[..3]);
    assert_eq!(backend.presence(&[filled_block(9, 9).cid]).await.unwrap(), [Presence::Absent]);
}

fn block_paths_of(block: &Block) -> Vec<std::path::PathBuf> {
    crate::block_paths(Path::new(""), &block.cid)
}

/// Returns every file with its length.
fn file_lengths(folder: &Path) -> Vec<(std::path::PathBuf, u64)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        if entry.path().is_dir() {
            found.extend(file_lengths(&entry.path()));
        } else {
            found.push((entry.path(), entry.metadata().unwrap().len()));
        }
    }
    found.sort();
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rescan_finds_changes_and_distrusts_empty_backend() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("theirs");
    let index = dir.path().join("index");
    fs::create_dir(&folder).unwrap();
    let blocks: Vec<Block> = (0..9).map(|seed| filled_block(seed, 1000)).collect();
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();

    // Truncate the archive in its last block.
    let complete = archive(&blocks[..5]);
    fs::write(folder.join("a.car"), &complete[..complete.len() - 1]).unwrap();
    let backend = open(&folder, &index);
    assert_eq!(list_all(&*backend).await.len(), 4);
    assert_eq!(backend.presence(&cids[4..5]).await.unwrap(), [Presence::Absent]);

    // After a rewrite, presence is unknown until the rescan.
    fs::write(folder.join("a.car"), archive(&blocks[3..9])).unwrap();
    assert_eq!(backend.presence(&cids[3..4]).await.unwrap(), [Presence::Unknown]);

    let deadline = Instant::now() + Duration::from_mins(1);
    while backend.presence(&cids[3..4]).await.unwrap() != [Presence::Present(1000)] {
        assert!(Instant::now() < deadline, "timed out waiting for the rescan");
        tokio::task::yield_now().await;
    }
    assert_eq!(backend.presence(&cids[..1]).await.unwrap(), [Presence::Absent]);
    assert_eq!(backend.get(&cids[0], None).await.unwrap_err().kind, ErrorKind::NotFound);

    // An unplugged disk leaves an empty folder.
    fs::remove_file(folder.join("a.car")).unwrap();
    for error in [
        backend.presence(&cids[..1]).await.map(drop),
        backend.get(&cids[3], None).await.map(drop),
        backend.probe().await,
        backend.list(None, 1).await.map(drop),
    ] {
        assert_eq!(error.unwrap_err().kind, ErrorKind::Unavailable);
    }

    for (url, hint) in
        [("car:///x?as_is=1", "as_is=1 reads the files"), ("file:///x?as_is=2", "1 or 0")]
    {
        let error = BackendSpec::parse(url, &[]).unwrap_err();
        assert!(error.reason.contains(hint), "{error}");
    }
}

/// Files whose listing is captured immediately but returned only when the test adds a permit.
struct HeldListing {
    files: watch::Sender<Vec<String>>,
    listings: watch::Sender<u32>,
    release: tokio::sync::Semaphore,
}

#[async_trait]
impl Files for HeldListing {
    fn kind(&self) -> &'static str {
        "held"
    }

    fn location(&self) -> String {
        "held".to_owned()
    }

    fn domain(&self) -> String {
        "held".to_owned()
    }

    async fn list(&self, visit: FileVisitor<'_>) -> Result<(), BackendError> {
        let files = self.files.borrow().clone();
        self.listings.send_modify(|count| *count += 1);
        self.release.acquire().await.unwrap().forget();
        files.into_iter().try_for_each(|path| visit(path, 10))
    }

    async fn length(&self, _: &str) -> Result<Option<u64>, BackendError> {
        Ok(None)
    }

    async fn read(&self, _: &str, _: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        Ok(None)
    }

    async fn check(&self) -> Result<(), BackendError> {
        Ok(())
    }
}

#[tokio::test]
async fn listing_ignores_a_survey_that_started_earlier() {
    let path = |block: &Block| block_paths_of(block)[0].to_str().unwrap().to_owned();
    let old = filled_block(1, 10);
    let new = filled_block(2, 10);
    let files = Arc::new(HeldListing {
        files: watch::Sender::new(vec![path(&old)]),
        listings: watch::Sender::new(0),
        release: tokio::sync::Semaphore::new(0),
    });
    let backend = AsIsBackend::new(files.clone(), PlaceOptions::default(), None).unwrap();
    assert_eq!(backend.presence(&[old.cid]).await.unwrap(), [Presence::Unknown]);

    files.listings.subscribe().wait_for(|count| *count == 1).await.unwrap();
    files.files.send_replace(vec![path(&new)]);
    files.release.add_permits(2);
    assert_eq!(list_all(&backend).await, [(new.cid, 10)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_read_waits_for_the_scan() {
    let folder = tempfile::tempdir().unwrap();
    let index = tempfile::tempdir().unwrap();
    let blocks = [filled_block(1, 100)];
    fs::write(folder.path().join("one.car"), archive(&blocks)).unwrap();

    let backend = open(folder.path(), index.path());
    assert_eq!(backend.get(&blocks[0].cid, None).await.unwrap(), blocks[0].data);
}
