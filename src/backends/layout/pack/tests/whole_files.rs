//! Tests where the root of a file of several leaves is stored.

use cairnfs_base::content::{Profile, import_file};

use super::*;
use crate::error::Result;
use crate::leaves::{Leaves, Source};

const MIB: usize = 1 << 20;

struct BlockSource(HashMap<Cid, Bytes>);

impl Source for BlockSource {
    fn read(&self, id: &Cid) -> Result<Bytes> {
        Ok(self.0[id].clone())
    }
}

/// Returns the leaves of a random file, and then its root.
pub(super) fn file_blocks(seed: u64, len: usize) -> Vec<Block> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);

    let mut blocks = Vec::new();
    let mut sink = |cid, data| {
        blocks.push(Block { cid, data });
        Ok(())
    };
    import_file(&Profile::UNIXFS_V1_2025, &mut &bytes[..], &mut sink).unwrap();
    blocks
}

/// Uploads `files` in one batch, as the sender does.
pub(super) async fn upload(backend: &PackBackend, files: &[Vec<Block>]) {
    let (small, large): (Vec<Block>, Vec<Block>) =
        files.concat().into_iter().partition(|block| backend.is_small(block));
    let rows = large.iter().map(|block| (block.cid, block.data.len() as u64)).collect();
    let source = BlockSource(large.into_iter().map(|block| (block.cid, block.data)).collect());

    let leaves = Leaves::new(rows, Arc::new(source)).with_trailer(small);
    backend.put_leaves(&leaves).await.unwrap();
    backend.put_many(leaves.pending_trailer()).await.unwrap();
}

#[tokio::test]
async fn root_lies_right_behind_the_leaves_of_its_file() {
    // Each case gives the sizes of the files that are uploaded together.
    let one_pack = vec![MIB + 300_000, MIB + 500, 100, 2 * MIB];
    let several_packs = [one_pack.repeat(4), vec![9 * MIB, 200_000, 3 * MIB]].concat();

    for (sizes, pack_count) in [(one_pack, 1), (several_packs, 6)] {
        let backend = Fixture::new().open().1.with_leaf_packs();
        let files: Vec<Vec<Block>> =
            sizes.iter().zip(1..).map(|(len, seed)| file_blocks(seed, *len)).collect();
        upload(&backend, &files).await;
        assert_eq!(backend.index.pack_count(), pack_count);

        for (blocks, len) in files.iter().zip(sizes) {
            for block in blocks {
                assert!(backend.get(&block.cid, None).await.unwrap() == block.data);
            }

            // A larger file needs several packs.
            if len < 8 * MIB {
                let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
                let found: Vec<_> =
                    backend.find_indexed(&cids).unwrap().into_iter().flatten().collect();
                assert_eq!(found.len(), blocks.len());
                for (location, position) in found.iter().zip(found[0].position..) {
                    assert_eq!(
                        (&location.pack, location.position),
                        (&found[0].pack, position),
                        "{len} bytes"
                    );
                }
            }
        }
    }
}

#[tokio::test]
async fn upload_finds_the_leaves_of_a_file_that_is_in_no_pack() {
    let fixture = Fixture::new();
    let blocks = file_blocks(1, 3 * MIB);
    fixture.inner.put_many(&blocks).await.unwrap();

    let backend = fixture.open().1.with_leaf_packs();
    let presences = backend.presence_for_upload(&[blocks[0].cid, blocks[2].cid]).await.unwrap();
    assert_eq!(presences, [Presence::Present(MIB as u64); 2]);
}
