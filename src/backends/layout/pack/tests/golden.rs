//! Golden-file tests that keep the pack formats compatible with earlier versions.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use cairnfs_base::types::{Block, Timestamp, cid};
use uuid::Uuid;

use crate::layout::pack::format::PackFormat;
use crate::layout::pack::head::{Head, Positions, dead_name, decode_dead, encode_dead};
use crate::layout::pack::label::{Contents, Read};
use crate::layout::pack::name::{is_pack, pack_name};

/// Returns the contents of a golden file. With `CAIRN_WRITE_GOLDEN` set, a missing file is created;
/// existing files are never replaced.
fn read_golden(name: &str, encoded: &[u8]) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/golden").join(name);
    if std::env::var_os("CAIRN_WRITE_GOLDEN").is_some() && !path.exists() {
        std::fs::write(&path, encoded).unwrap();
    }
    std::fs::read(&path).unwrap()
}

/// Like [`read_golden`], but also asserts that the file equals `encoded`.
fn assert_matches_golden(name: &str, encoded: &[u8]) -> Vec<u8> {
    let stored = read_golden(name, encoded);
    assert!(stored == encoded, "the encoding of {name} changed");
    stored
}

/// Returns a raw block, a node with a `CIDv0` and a compressible block.
fn blocks() -> [Block; 3] {
    let data = [Bytes::from_static(b"cairn"), Bytes::new(), vec![7; 5000].into()];
    let mut blocks = data.map(Block::raw);
    let node = Bytes::from_static(b"\x0a\x02\x08\x01");
    blocks[1] = Block { cid: cid::v0(&cid::sha256(&node)), data: node };
    blocks
}

#[test]
fn parquet_packs_match_golden_files() {
    let backend: Uuid = "0a1b2c3d-4e5f-4a6b-9c7d-8e9fa0b1c2d3".parse().unwrap();
    let id: Uuid = "f0e1d2c3-b4a5-4968-8776-655443322110".parse().unwrap();
    let blocks = blocks();
    let form = PackFormat::Parquet;
    let sealed = form.seal_as(backend, id, 1_794_000_000, &Contents::of(&blocks)).unwrap();

    // The bytes are not compared, because they vary between zstd versions.
    let pack = Bytes::from(read_golden("shared-pack-1.parquet", &sealed.bytes));
    for bytes in [pack, sealed.bytes] {
        let Read::Whole(label) = form.read_label(&bytes, bytes.len() as u64).unwrap() else {
            panic!("the label should fit in the first read");
        };
        assert_eq!((label.backend, label.created), (backend, 1_794_000_000));
        assert_eq!(form.scan(backend, &bytes).rows, label.rows);

        for (row, block) in label.rows.iter().zip(&blocks) {
            let whole_block = 0..block.data.len() as u64;
            let range = form.range(row.offset, row.len, &whole_block);
            let end = range.end.min(bytes.len() as u64);
            let read = bytes.slice(range.start as usize..end as usize);
            assert_eq!(row.cid, block.cid);
            assert_eq!(form.data(read, &row.cid, row.len, &whole_block).unwrap(), block.data);
        }

        let created = Timestamp { seconds: 1_794_000_000, nanoseconds: 0 };
        assert!(is_pack(&pack_name(form, created, &bytes)));
    }
}

#[test]
fn packs_heads_and_dead_lists_match_golden_files() {
    let backend: Uuid = "0a1b2c3d-4e5f-4a6b-9c7d-8e9fa0b1c2d3".parse().unwrap();
    let id: Uuid = "f0e1d2c3-b4a5-4968-8776-655443322110".parse().unwrap();
    let blocks = blocks();
    let sealed =
        PackFormat::Car.seal_as(backend, id, 1_794_000_000, &Contents::of(&blocks)).unwrap();
    let pack = assert_matches_golden("shared-pack-1.car", &sealed.bytes);

    let len = pack.len() as u64;
    let Read::Whole(label) = PackFormat::Car.read_label(&pack, len).unwrap() else {
        panic!("the label should fit in the first read")
    };
    assert_eq!((label.backend, label.created), (backend, 1_794_000_000));

    for (row, block) in label.rows.iter().zip(&blocks) {
        let start = row.offset as usize;
        let data = &pack[start..start + row.len as usize];
        assert_eq!((row.cid, data), (block.cid, &block.data[..]));
    }

    let created = Timestamp { seconds: 1_794_000_000, nanoseconds: 12_999_999 };
    let name = pack_name(PackFormat::Car, created, &pack);
    assert!(name.starts_with("001794000000012-") && is_pack(&name), "{name}");

    let dead = Positions::from([(name.clone(), BTreeSet::from([0, 2])), ("z".into(), [9].into())]);
    let text = assert_matches_golden("shared-dead-1.txt", encode_dead(&dead).as_bytes());
    let mut decoded = Positions::new();
    decode_dead(&dead_name(&encode_dead(&dead)), &text, 100, &mut decoded).unwrap();
    assert_eq!(decoded, dead);

    let mut head = Head::new();
    head.generation = 12;
    head.dead = vec![dead_name(&encode_dead(&dead))];
    head.retired.insert(name, 1_794_000_100);
    let text = assert_matches_golden("shared-head-1.json", &head.encode().unwrap());
    assert_eq!(Head::decode(&text).unwrap(), head);
}
