//! Tests of what a power cut can leave of a pack or a leaf in a directory: any part of a file that
//! has its final name, and is still marked as provisional.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::whole_files::{file_blocks, upload};
use super::*;
use crate::kinds::dir::DirBackend;
use crate::layout::pack::encoded::encoding::Encoding;
use crate::settings::PlaceOptions;

const STICKY: u32 = 0o1000;
const SECTOR: usize = 4096;

fn open(root: &Path, compress: bool, read_only: bool) -> PackBackend {
    let options = PlaceOptions { read_only, ..PlaceOptions::default() };
    let directory = Arc::new(DirBackend::open(root, options, true).unwrap());
    let id = directory.id();
    let store = Arc::new(directory.packs().unwrap());
    let limits = Limits::small_files(8 << 20);
    let backend = PackBackend::new("dir", directory, store, id, limits, None).unwrap();
    if compress {
        backend.with_encoding(Encoding { compress, encryption: None })
    } else {
        backend.with_leaf_packs()
    }
}

/// Returns the only large file below `folder`.
fn large_file(folder: &Path) -> Option<PathBuf> {
    fs::read_dir(folder).unwrap().find_map(|entry| {
        let path = entry.unwrap().path();
        let metadata = path.metadata().unwrap();
        if metadata.is_dir() {
            large_file(&path)
        } else {
            (metadata.len() > 200_000).then_some(path)
        }
    })
}

fn is_marked(path: &Path) -> bool {
    path.metadata().unwrap().permissions().mode() & STICKY != 0
}

/// Returns the file as power cuts may leave it, beginning with the intact one.
fn outcomes(whole: &[u8]) -> Vec<Vec<u8>> {
    let sectors = whole.len() / SECTOR;
    let mut random = fastrand::Rng::with_seed(1);
    let mut outcomes = vec![whole.to_vec(), Vec::new(), vec![0; whole.len()]];
    for sector in [0, 1, sectors - 2, random.usize(2..sectors), random.usize(2..sectors)] {
        let mut with_hole = whole.to_vec();
        with_hole[sector * SECTOR..][..SECTOR].fill(0);
        outcomes.push(with_hole);
        outcomes.push(whole[..sector * SECTOR].to_vec());
    }
    outcomes
}

async fn present_blocks(backend: &PackBackend, blocks: &[Block]) -> usize {
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let presences = backend.presence(&cids).await.unwrap();
    presences.iter().filter(|presence| **presence != Presence::Absent).count()
}

async fn check_power_cuts(blocks: &[Block], compress: bool, folder: &str) {
    let files = [blocks.to_vec()];
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("disk");
    upload(&open(&root, compress, false), &files).await;
    let path = large_file(&root.join(folder)).unwrap();
    assert!(!is_marked(&path));
    let whole = fs::read(&path).unwrap();

    for (number, bytes) in outcomes(&whole).into_iter().enumerate() {
        while let Some(earlier) = large_file(&root.join(folder)) {
            fs::remove_file(earlier).unwrap();
        }
        fs::write(&path, &bytes).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(STICKY | 0o600)).unwrap();
        let expected = if bytes == whole { blocks.len() } else { 0 };

        // A reader changes nothing.
        assert_eq!(
            present_blocks(&open(&root, compress, true), blocks).await,
            expected,
            "{number}"
        );
        assert!(is_marked(&path));

        let writer = open(&root, compress, false);
        assert_eq!(present_blocks(&writer, blocks).await, expected, "{number}");
        assert!(if bytes == whole { !is_marked(&path) } else { !path.exists() }, "{number}");

        upload(&writer, &files).await;
        let reader = open(&root, compress, true);
        for block in blocks {
            assert!(reader.get(&block.cid, None).await.unwrap() == block.data, "{number}");
        }
    }
}

#[tokio::test]
async fn torn_pack_never_counts() {
    for compress in [false, true] {
        check_power_cuts(&file_blocks(1, 2_500_000), compress, "packs").await;
    }
}

#[tokio::test]
async fn torn_leaf_never_counts() {
    check_power_cuts(&file_blocks(1, 700_000), false, "blocks").await;
}
