//! Tests that each kind of archive damage is detected.

use proptest::prelude::*;

use super::build::*;
use crate::archive::{Archive, ArchiveError, IndexState};
use crate::content::Profile;
use crate::content::car::{CarError, CarReader};
use crate::types::{Cid, cid};

const V1: Profile = Profile::UNIXFS_V1_2025;

fn one() -> (Cid, Vec<u8>) {
    let id = cid::of_raw(b"hello world");
    (id, car_v1(&[id], &[(id, b"hello world")]))
}

#[test]
fn non_archive_input_is_rejected() {
    refused(b"", "not a CAR");
    refused(b"nonsense", "not a CAR");
    refused(&[0; 100], "not a CAR");
    refused(&with_length(b"\xa0"), "not a CAR");
    let (id, _) = one();
    refused(&header(&[id], 3), "unsupported version 3");
    refused(&header(&[id], 2), "unsupported version 2");
    refused(&header(&[], 1), "no root");

    // Declares a 63 GiB header that is absent.
    refused(&varint(63 << 30), "a header of");
    refused(&[varint(32 << 20), vec![0xa2]].concat(), "truncated");
}

#[test]
fn bad_length_is_rejected_before_allocation() {
    let (id, car) = one();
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

        let at = car.windows(5).position(|bytes| bytes == b"small").unwrap();
        car[at] ^= 1;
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

    let first = header(&[root.cid], 1).len() + section(&root.cid, &blocks.get(&root.cid)).len();
    let found = report(&car);
    assert_eq!((found.damaged.count, found.missing.count, found.sections), (2, 0, 4));
    assert_eq!(found.damaged.listed[0].cid, files[0].cid);
    assert_eq!(found.damaged.listed[0].offset, Some(first as u64));
    assert_eq!(found.damaged.listed[1].offset, Some(first as u64 + 2 * 40));

    let error = refused(&car, &format!("block {} at offset {first} does not match", files[0].cid));
    assert!(matches!(error, ArchiveError::Faulty(_)) && error.is_damage());

    // With truncation too, both defects are reported.
    car.pop();
    let text = report(&car).to_string();
    assert!(text.contains("truncated") && text.contains("does not match its hash"), "{text}");

    // The streaming reader stops at the first mismatch.
    let mut reader = CarReader::new(&car[..]).unwrap();
    assert_eq!(reader.next_section().unwrap().unwrap().cid, root.cid);
    assert!(
        matches!(reader.next_section(), Err(CarError::Mismatch { offset, .. }) if offset == first as u64)
    );
}

#[test]
fn unverifiable_blocks_are_refused() {
    let blake = Cid::new_v1(cid::RAW, multihash::Multihash::wrap(0x1e, &[7; 32]).unwrap());
    assert!(refused(&car_v1(&[blake], &[(blake, b"x")]), "does not match its hash").is_damage());
    let md5 = Cid::new_v1(cid::RAW, multihash::Multihash::wrap(0xd5, &[7; 16]).unwrap());
    assert!(!refused(&car_v1(&[md5], &[(md5, b"x")]), "hash function (0xd5)").is_damage());

    let pb = cid::of_dag_pb(b"not protobuf");
    refused(&car_v1(&[pb], &[(pb, b"not protobuf")]), "is not valid UnixFS");
    let cbor = cid::v1(cid::DAG_CBOR, &cid::sha256(b"\xa0"));
    assert!(read(&car_v1(&[cbor], &[(cbor, b"\xa0")])).is_ok());

    let torn = cid::v1(cid::DAG_CBOR, &cid::sha256(b"\xa1"));
    refused(&car_v1(&[torn], &[(torn, b"\xa1")]), "dag-cbor");
    let (id, _) = one();
    let mut wrong = header(&[id], 1);
    wrong.extend(with_length(&[9; 40]));
    refused(&wrong, "invalid CID");
    // An identity CID whose section holds different data.
    refused(&car_v1(&[id], &[(identity(b"abc"), b"abd"), (id, b"hello world")]), "does not match");
}

#[test]
fn harmless_anomalies_are_accepted_and_reported() {
    let (id, car) = one();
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
    let (id, data) = one();
    let at = header(&[id], 1).len() as u64;
    let good = index(&[(id, at)]);
    for padding in [(0, 0), (1333, 777)] {
        let archive = read(&car_v2(&data, &good, padding)).unwrap();
        assert!(archive.indexed);
        assert_eq!(archive.header().version, 2);
    }
    assert!(!read(&car_v2(&data, &[], (0, 0))).unwrap().indexed);

    let trailing = [&car_v2(&data, &[], (0, 0))[..], b"rest"].concat();
    assert_eq!(read(&trailing).unwrap().report().trailing_bytes, 4);

    let car = car_v2(&data, &good, (0, 0));
    let patched = |at: usize, value: u64| {
        let mut car = car.clone();
        car[at..at + 8].copy_from_slice(&value.to_le_bytes());
        car
    };
    refused(&patched(27, 50), "inside the header");
    refused(&patched(27, u64::MAX), "overflows");
    refused(&patched(35, 20), "shorter than the data's header");
    refused(&patched(35, 1 << 40), "inside the data");
    refused(&patched(35, data.len() as u64 - 1), "extends past the end of the data");
    refused(&patched(43, 60), "inside the data");
    refused(&patched(43, 1 << 40), "the padding before the index");

    let no_index = car_v2(&data, &[], (0, 0));
    let mut beyond = no_index.clone();
    beyond[35..43].copy_from_slice(&(1u64 << 40).to_le_bytes());
    refused(&beyond, "truncated");
    refused(&car[..40], "the CARv2 header");

    // A `CARv2` nested in another, and a non-canonical pragma.
    refused(&car_v2(&car, &[], (0, 0)), "unsupported version 2");

    let mut long = b"\x0b\xa1\x67version\x18\x02".to_vec();
    long.extend_from_slice(&car[11..]);
    refused(&long, "not a CAR");
}

#[test]
fn invalid_index_is_detected() {
    let (id, data) = one();
    let other = cid::of_raw(b"other");
    let at = header(&[id], 1).len() as u64;
    let wrong = |index: &[u8], word: &str| {
        refused(&car_v2(&data, index, (0, 0)), word);
    };
    wrong(&index(&[(id, at + 1)]), "where no block with its hash starts");
    wrong(&index(&[(id, 1 << 50)]), "where no block with its hash starts");
    wrong(&index(&[(id, u64::MAX)]), "where no block with its hash starts");
    wrong(&index(&[(other, at)]), "where no block with its hash starts");
    wrong(&index(&[]), "is not indexed");
    wrong(&[&index(&[(id, at)])[..], &[0, 1]].concat(), "trailing bytes");
    wrong(&index(&[(id, at)])[..50], "truncated");
    wrong(&[0x82, 0x08], "unknown index codec");
    wrong(&[0x81, 0x88, 0x00], "over-long");

    let mut code = index(&[(id, at)]);
    code[6] = 0x13;
    wrong(&code, "where no block");

    let mut width = index(&[(id, at)]);
    width[18] = 39;
    wrong(&width, "rows of 39");

    // Unsorted rows would make a binary search miss blocks.
    let a = cid::of_raw(b"a");
    let b = cid::of_raw(b"b");
    let pair = car_v1(&[a], &[(a, b"a"), (b, b"b")]);
    let second = at + section(&a, b"a").len() as u64;
    let mut swapped = index(&[(a, at), (b, second)]);
    assert!(read(&car_v2(&pair, &swapped, (0, 0))).unwrap().indexed);

    let rows = swapped.split_off(30);
    swapped.extend_from_slice(&rows[40..]);
    swapped.extend_from_slice(&rows[..40]);
    refused(&car_v2(&pair, &swapped, (0, 0)), "not sorted");

    // A row points into a block, at data that resembles a section.
    let fake = [&b"...."[..], &section(&b, b"b")].concat();
    let outer = cid::of_raw(&fake);
    let car = car_v1(&[outer], &[(outer, &fake), (b, b"b")]);
    let inside = header(&[outer], 1).len() as u64 + 37 + 4;
    let real = header(&[outer], 1).len() as u64 + section(&outer, &fake).len() as u64;
    let rows = |b_at| index(&[(outer, at), (b, b_at)]);
    assert!(read(&car_v2(&car, &rows(real), (0, 0))).unwrap().indexed);
    refused(&car_v2(&car, &rows(inside), (0, 0)), "where no block with its hash starts");
}

#[test]
fn legacy_index_and_duplicate_rows_are_read() {
    let (id, mut data) = one();
    let at = header(&[id], 1).len() as u64;
    let whole = index(&[(id, at)]);
    let older = [&[0x80, 0x08], &whole[14..]].concat();
    assert!(read(&car_v2(&data, &older, (0, 0))).unwrap().indexed);

    let again = data.len() as u64;
    data.extend(section(&id, b"hello world"));
    for rows in [vec![(id, at), (id, again)], vec![(id, at)], vec![(id, again)]] {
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

fn sample() -> (Blocks, Cid) {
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
    fn flipped_byte_is_detected_or_harmless(v2: bool, at in 0usize..2000, flip in 1u8..) {
        let (blocks, root) = sample();
        let car = blocks.car(if v2 { 2 } else { 1 }, &[root]);
        let whole = read(&car).unwrap();
        let at = at % car.len();
        let mut bad = car.clone();
        bad[at] ^= flip;
        if let Ok(archive) = read(&bad) {
            prop_assert_eq!(archive.roots(), &[root], "offset {}", at);
            prop_assert_eq!(archive.cids(), whole.cids());
            prop_assert_eq!(archive.plan().unwrap(), whole.plan().unwrap());
            for id in archive.cids() {
                prop_assert_eq!(archive.load(&id).unwrap(), blocks.get(&id));
            }
        }
    }

    #[test]
    fn reader_never_panics_on_arbitrary_input(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        drop(read(&bytes));
        let (id, mut car) = one();
        car.extend_from_slice(&bytes);
        drop(read(&car));
        let index = [&[0x81, 0x08], &bytes[..]].concat();
        drop(read(&car_v2(&car_v1(&[id], &[(id, b"hello world")]), &index, (0, 0))));
    }
}
