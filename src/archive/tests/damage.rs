//! Tests that each kind of archive damage is detected.

use cairnfs_base::content::Profile;
use cairnfs_base::content::car::{CarError, CarReader};
use cairnfs_base::types::{Cid, cid};
use proptest::prelude::*;

use super::build::*;
use crate::{Archive, ArchiveError, IndexState};

const V1: Profile = Profile::UNIXFS_V1_2025;

/// Returns the CID of the block `hello world`, and a `CARv1` that holds only that block.
fn single_block_car() -> (Cid, Vec<u8>) {
    let id = cid::of_raw(b"hello world");
    (id, car_v1(&[id], &[(id, b"hello world")]))
}

#[test]
fn non_archive_input_is_rejected() {
    refused(b"", "not a CAR");
    refused(b"nonsense", "not a CAR");
    refused(&[0; 100], "not a CAR");
    refused(&with_length(b"\xa0"), "not a CAR");

    let (id, _) = single_block_car();
    refused(&header(&[id], 3), "unsupported version 3");
    refused(&header(&[id], 2), "unsupported version 2");
    refused(&header(&[], 1), "no root");

    // Declares a 63 GiB header that is absent.
    refused(&varint(63 << 30), "a header of");
    refused(&[varint(32 << 20), vec![0xa2]].concat(), "truncated");
}

#[test]
fn bad_length_is_rejected_before_allocation() {
    let (id, car) = single_block_car();
    let head = header(&[id], 1);
    refused(&[&head[..], &varint(1 << 40)].concat(), "a section of");
    refused(&[&head[..], &varint(2 * 1024 * 1024 + 161)].concat(), "a section of");
    let error = refused(&[&head[..], &varint(2 * 1024 * 1024)].concat(), "truncated");
    assert!(error.is_damage());

    refused(&[&car[..], &[0, 0, 1]].concat(), "an empty section");
    assert!(read(&[&car[..], &[0; 100]].concat()).is_ok(), "zeros at the end are padding");

    refused(&[&head[..], &[0xaf, 0x00]].concat(), "over-long");
    refused(&[&head[..], &[0xff; 10]].concat(), "over 63 bits");

    let large = vec![0; 2 * 1024 * 1024 + 1];
    let id = cid::of_raw(&large);
    refused(&car_v1(&[id], &[(id, &large)]), "the limit is 2097152");

    let large = &large[1..];
    let id = cid::of_raw(large);
    assert!(read(&car_v1(&[id], &[(id, large)])).is_ok(), "a 2 MiB block is accepted");
}

#[test]
fn file_changed_after_check_yields_no_bad_block() {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"a small file");
    for version in [1, 2] {
        let dir = tempfile::tempdir().unwrap();
        let mut car = blocks.car(version, &[file.cid]);
        let path = dir.path().join("archive");
        std::fs::write(&path, &car).unwrap();
        let input = std::fs::File::open(&path).unwrap();
        let archive = Archive::read_file(input, &dir.path().join("no spool"), &mut |_| {}).unwrap();
        assert_eq!(archive.load(&file.cid).unwrap(), "a small file");

        let offset = car.windows(5).position(|bytes| bytes == b"small").unwrap();
        car[offset] ^= 1;
        std::fs::write(&path, &car).unwrap();
        let error = archive.load(&file.cid).unwrap_err().to_string();
        assert!(error.contains("changed while the archive was being read"), "{error}");
    }
}

#[test]
fn truncation_is_detected_at_any_offset() {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"a small file");
    let root = blocks.directory(&V1, &[("a", file), ("b", blocks.file(&V1, b"another"))]);
    for version in [1, 2] {
        let car = blocks.car(version, &[root.cid]);
        for len in 0..car.len() {
            let error = read(&car[..len]).map(|_| ()).unwrap_err();
            assert!(error.is_damage(), "version {version}, {len} bytes: {error}");
        }
    }
}

#[test]
fn truncation_at_section_lists_missing_blocks() {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"a file");
    let root = blocks.directory(&V1, &[("a", file)]);
    let sections = [(root.cid, &blocks.get(&root.cid)[..])];
    let car = car_v1(&[root.cid], &sections);

    let found = report(&car);
    assert_eq!(found.missing.count, 1);
    assert_eq!(found.missing.listed[0].cid, file.cid);
    assert_eq!(found.missing.listed[0].offset, Some(header(&[root.cid], 1).len() as u64));
    assert!(found.missing.listed[0].note.contains(&root.cid.to_string()));

    refused(&car, &format!("missing: block {}", file.cid));
    refused(&car_v1(&[root.cid], &[]), "is a root");
}

#[test]
fn all_damaged_blocks_are_named_with_their_offsets() {
    let blocks = Blocks::default();
    let files = [b"one", b"two", b"six"].map(|data| blocks.file(&V1, data));
    let root = blocks.directory(&V1, &[("1", files[0]), ("2", files[1]), ("3", files[2])]);
    let mut car = car_v1(
        &[root.cid],
        &[
            (root.cid, &blocks.get(&root.cid)),
            (files[0].cid, b"ONE"),
            (files[1].cid, b"two"),
            (files[2].cid, b"SIX"),
        ],
    );

    let first_file_offset =
        header(&[root.cid], 1).len() + section(&root.cid, &blocks.get(&root.cid)).len();
    let found = report(&car);
    assert_eq!((found.damaged.count, found.missing.count, found.sections), (2, 0, 4));
    assert_eq!(found.damaged.listed[0].cid, files[0].cid);
    assert_eq!(found.damaged.listed[0].offset, Some(first_file_offset as u64));
    assert_eq!(found.damaged.listed[1].offset, Some(first_file_offset as u64 + 2 * 40));

    let error = refused(
        &car,
        &format!("block {} at offset {first_file_offset} does not match", files[0].cid),
    );
    assert!(matches!(error, ArchiveError::Faulty(_)) && error.is_damage());

    // With truncation too, both defects are reported.
    car.pop();
    let text = report(&car).to_string();
    assert!(text.contains("truncated") && text.contains("does not match its hash"), "{text}");

    // The streaming reader stops at the first mismatch.
    let mut reader = CarReader::new(&car[..]).unwrap();
    assert_eq!(reader.next_section().unwrap().unwrap().cid, root.cid);
    let expected = first_file_offset as u64;
    let second = reader.next_section();
    assert!(matches!(second, Err(CarError::Mismatch { offset, .. }) if offset == expected));
}

#[test]
fn unverifiable_blocks_are_refused() {
    let blake = Cid::new_v1(cid::RAW, multihash::Multihash::wrap(0x1e, &[7; 32]).unwrap());
    assert!(refused(&car_v1(&[blake], &[(blake, b"x")]), "does not match its hash").is_damage());
    let md5 = Cid::new_v1(cid::RAW, multihash::Multihash::wrap(0xd5, &[7; 16]).unwrap());
    assert!(!refused(&car_v1(&[md5], &[(md5, b"x")]), "hash function (0xd5)").is_damage());

    let dag_pb = cid::of_dag_pb(b"not protobuf");
    refused(&car_v1(&[dag_pb], &[(dag_pb, b"not protobuf")]), "is not valid UnixFS");

    let cbor = cid::v1(cid::DAG_CBOR, &cid::sha256(b"\xa0"));
    assert!(read(&car_v1(&[cbor], &[(cbor, b"\xa0")])).is_ok());
    let torn_cbor = cid::v1(cid::DAG_CBOR, &cid::sha256(b"\xa1"));
    refused(&car_v1(&[torn_cbor], &[(torn_cbor, b"\xa1")]), "dag-cbor");

    let (id, _) = single_block_car();
    let mut bad_cid_car = header(&[id], 1);
    bad_cid_car.extend(with_length(&[9; 40]));
    refused(&bad_cid_car, "invalid CID");

    // An identity CID whose section holds different data.
    refused(&car_v1(&[id], &[(identity(b"abc"), b"abd"), (id, b"hello world")]), "does not match");
}

#[test]
fn harmless_anomalies_are_accepted_and_reported() {
    let (id, car) = single_block_car();
    let twice = [&car[..], &section(&id, b"hello world")].concat();
    let archive = read(&twice).unwrap();
    assert_eq!((archive.duplicates, archive.blocks(), archive.cids()), (1, 1, vec![id]));
    assert_eq!(archive.report().duplicates.listed[0].offset, Some(car.len() as u64));

    let other = cid::of_raw(b"other");
    let archive = read(&[&car[..], &section(&other, b"other")].concat()).unwrap();
    assert_eq!((archive.extra.clone(), archive.cids()), (vec![other], vec![id]));
    assert_eq!(archive.report().extra.listed[0].offset, Some(car.len() as u64));

    // An identity root, without and with a section.
    let inline = identity(b"abc");
    for car in [car_v1(&[inline], &[]), car_v1(&[inline], &[(inline, b"abc")])] {
        let archive = read(&car).unwrap();
        assert_eq!((archive.blocks(), archive.cids().len()), (0, 0));
        let plan = archive.plan().unwrap();
        assert_eq!(plan.nodes[0].content.as_ref().unwrap().link.size, 3);
        assert_eq!(&archive.load(&inline).unwrap()[..], b"abc");
    }

    let v0 = Blocks::default();
    let root = v0.file(&Profile::UNIXFS_V0_2015, b"hello world").cid;
    assert_eq!(root.to_string(), "Qmf412jQZiuVUtdgnB36FXFX7xg5V6KEbSJ4dpQuhkLyfD");
    assert_eq!(read(&v0.car(1, &[root])).unwrap().cids(), [root]);
}

/// Assembles a sha2-256 index in go-car's layout.
fn index(rows: &[(Cid, u64)]) -> Vec<u8> {
    let mut rows: Vec<(Vec<u8>, u64)> =
        rows.iter().map(|(id, offset)| (id.hash().digest().to_vec(), *offset)).collect();
    rows.sort();

    let mut out = vec![0x81, 0x08];
    out.extend_from_slice(&1u32.to_le_bytes());
    out.extend_from_slice(&0x12u64.to_le_bytes());
    out.extend_from_slice(&1u32.to_le_bytes());
    out.extend_from_slice(&40u32.to_le_bytes());
    out.extend_from_slice(&(rows.len() as u64 * 40).to_le_bytes());
    for (digest, offset) in rows {
        out.extend_from_slice(&digest);
        out.extend_from_slice(&offset.to_le_bytes());
    }
    out
}

#[test]
fn every_carv2_section_is_validated() {
    let (id, data) = single_block_car();
    let block_offset = header(&[id], 1).len() as u64;
    let valid_index = index(&[(id, block_offset)]);
    for padding in [(0, 0), (1333, 777)] {
        let archive = read(&car_v2(&data, &valid_index, padding)).unwrap();
        assert!(archive.indexed);
        assert_eq!(archive.header().version, 2);
    }
    assert!(!read(&car_v2(&data, &[], (0, 0))).unwrap().indexed);

    let trailing = [&car_v2(&data, &[], (0, 0))[..], b"rest"].concat();
    assert_eq!(read(&trailing).unwrap().report().trailing_bytes, 4);

    let car = car_v2(&data, &valid_index, (0, 0));
    let patched = |field_offset: usize, value: u64| {
        let mut car = car.clone();
        car[field_offset..field_offset + 8].copy_from_slice(&value.to_le_bytes());
        car
    };
    // The header has the data's offset at byte 27, its length at 35 and the index's offset at 43.
    refused(&patched(27, 50), "inside the header");
    refused(&patched(27, u64::MAX), "overflows");
    refused(&patched(35, 20), "shorter than the data's header");
    refused(&patched(35, 1 << 40), "inside the data");
    refused(&patched(35, data.len() as u64 - 1), "extends past the end of the data");
    refused(&patched(43, 60), "inside the data");
    refused(&patched(43, 1 << 40), "the padding before the index");

    let no_index = car_v2(&data, &[], (0, 0));
    let mut oversized = no_index.clone();
    oversized[35..43].copy_from_slice(&(1u64 << 40).to_le_bytes());
    refused(&oversized, "truncated");
    refused(&car[..40], "the CARv2 header");

    // A `CARv2` nested in another, and a non-canonical pragma.
    refused(&car_v2(&car, &[], (0, 0)), "unsupported version 2");
    let mut long_pragma = b"\x0b\xa1\x67version\x18\x02".to_vec();
    long_pragma.extend_from_slice(&car[11..]);
    refused(&long_pragma, "not a CAR");
}

#[test]
fn invalid_index_is_detected() {
    let (id, data) = single_block_car();
    let other = cid::of_raw(b"other");
    let first_offset = header(&[id], 1).len() as u64;
    let assert_index_refused = |index: &[u8], word: &str| {
        refused(&car_v2(&data, index, (0, 0)), word);
    };

    assert_index_refused(&index(&[(id, first_offset + 1)]), "where no block with its hash starts");
    assert_index_refused(&index(&[(id, 1 << 50)]), "where no block with its hash starts");
    assert_index_refused(&index(&[(id, u64::MAX)]), "where no block with its hash starts");
    assert_index_refused(&index(&[(other, first_offset)]), "where no block with its hash starts");
    assert_index_refused(&index(&[]), "is not indexed");
    assert_index_refused(&[&index(&[(id, first_offset)])[..], &[0, 1]].concat(), "trailing bytes");
    assert_index_refused(&index(&[(id, first_offset)])[..50], "truncated");
    assert_index_refused(&[0x82, 0x08], "unknown index codec");
    assert_index_refused(&[0x81, 0x88, 0x00], "over-long");

    let mut wrong_hash_code = index(&[(id, first_offset)]);
    wrong_hash_code[6] = 0x13;
    assert_index_refused(&wrong_hash_code, "where no block");

    let mut wrong_row_width = index(&[(id, first_offset)]);
    wrong_row_width[18] = 39;
    assert_index_refused(&wrong_row_width, "rows of 39");

    // Unsorted rows would make a binary search miss blocks.
    let a = cid::of_raw(b"a");
    let b = cid::of_raw(b"b");
    let pair = car_v1(&[a], &[(a, b"a"), (b, b"b")]);
    let second_offset = first_offset + section(&a, b"a").len() as u64;
    let mut swapped = index(&[(a, first_offset), (b, second_offset)]);
    assert!(read(&car_v2(&pair, &swapped, (0, 0))).unwrap().indexed);

    let rows = swapped.split_off(30);
    swapped.extend_from_slice(&rows[40..]);
    swapped.extend_from_slice(&rows[..40]);
    refused(&car_v2(&pair, &swapped, (0, 0)), "not sorted");

    // A row points into a block, at data that resembles a section.
    let fake = [&b"...."[..], &section(&b, b"b")].concat();
    let outer = cid::of_raw(&fake);
    let car = car_v1(&[outer], &[(outer, &fake), (b, b"b")]);
    let fake_offset = header(&[outer], 1).len() as u64 + 37 + 4;
    let real_offset = header(&[outer], 1).len() as u64 + section(&outer, &fake).len() as u64;
    let rows = |b_offset| index(&[(outer, first_offset), (b, b_offset)]);
    assert!(read(&car_v2(&car, &rows(real_offset), (0, 0))).unwrap().indexed);
    refused(&car_v2(&car, &rows(fake_offset), (0, 0)), "where no block with its hash starts");
}

#[test]
fn legacy_index_and_duplicate_rows_are_read() {
    let (id, mut data) = single_block_car();
    let first_offset = header(&[id], 1).len() as u64;
    let current_index = index(&[(id, first_offset)]);
    let legacy_index = [&[0x80, 0x08], &current_index[14..]].concat();
    assert!(read(&car_v2(&data, &legacy_index, (0, 0))).unwrap().indexed);

    let duplicate_offset = data.len() as u64;
    data.extend(section(&id, b"hello world"));
    for rows in [
        vec![(id, first_offset), (id, duplicate_offset)],
        vec![(id, first_offset)],
        vec![(id, duplicate_offset)],
    ] {
        assert!(read(&car_v2(&data, &index(&rows), (0, 0))).unwrap().indexed);
    }
}

#[test]
fn damage_report_length_is_bounded() {
    let id = cid::of_raw(b"root");
    let blocks: Vec<Cid> = (0..1500u32).map(|i| cid::of_raw(&i.to_le_bytes())).collect();
    let mut sections: Vec<(Cid, &[u8])> = vec![(id, b"root")];
    sections.extend(blocks.iter().map(|id| (*id, &b"wrong"[..])));

    let found = report(&car_v1(&[id], &sections));
    assert_eq!((found.damaged.count, found.damaged.listed.len()), (1500, 1000));
    let text = found.to_string();
    assert!(text.len() < 2000 && text.contains("1500 blocks are damaged in total"), "{text}");
    assert_eq!(found.index, IndexState::Absent);
}

fn sample_tree() -> (Blocks, Cid) {
    let blocks = Blocks::default();
    let file = blocks.file(&V1, b"the content of a file");
    let link = blocks.symlink(&V1, b"file");
    let inner = blocks.directory(&V1, &[("file", file), ("link", link)]);
    let root = blocks.directory(&V1, &[("dir", inner), ("file", file)]);
    (blocks, root.cid)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Any single-byte change is either detected or harmless.
    #[test]
    fn flipped_byte_is_detected_or_harmless(v2: bool, offset in 0usize..2000, flip in 1u8..) {
        let (blocks, root) = sample_tree();
        let car = blocks.car(if v2 { 2 } else { 1 }, &[root]);
        let intact = read(&car).unwrap();
        let offset = offset % car.len();
        let mut damaged = car.clone();
        damaged[offset] ^= flip;

        if let Ok(archive) = read(&damaged) {
            prop_assert_eq!(archive.roots(), &[root], "offset {}", offset);
            prop_assert_eq!(archive.cids(), intact.cids());
            prop_assert_eq!(archive.plan().unwrap(), intact.plan().unwrap());
            for id in archive.cids() {
                prop_assert_eq!(archive.load(&id).unwrap(), blocks.get(&id));
            }
        }
    }

    #[test]
    fn reader_never_panics_on_arbitrary_input(
        bytes in proptest::collection::vec(any::<u8>(), 0..300),
    ) {
        drop(read(&bytes));
        let (id, mut car) = single_block_car();
        car.extend_from_slice(&bytes);
        drop(read(&car));
        let index = [&[0x81, 0x08], &bytes[..]].concat();
        drop(read(&car_v2(&car_v1(&[id], &[(id, b"hello world")]), &index, (0, 0))));
    }
}
