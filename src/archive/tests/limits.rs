//! Tests of limit boundaries, and of limits too expensive to reach in end-to-end tests.

use std::io::{Seek, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::content::car::{CarReader, encode_header};
use cairnfs_base::content::{Link, Profile, read_directory};
use cairnfs_base::types::{Cid, cid};
use parquet::basic::{Compression, ZstdLevel};
use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use super::build::*;
use crate::limits::{DagStats, Edge, Totals};
use crate::parquet_limits::rows_per_batch;
use crate::{Allowance, Archive, ArchiveError, import_warning};

const V1: Profile = Profile::UNIXFS_V1_2025;

/// The memory that an import budgets for each block, in bytes.
const BYTES_PER_BLOCK: u64 = 128;
/// The `UnixFS` message of a directory.
const DIRECTORY_MESSAGE: [u8; 2] = [8, 1];

#[track_caller]
fn assert_limit_exceeded<T>(result: Result<T, impl ToString>, limit: &str) {
    let error = result.err().expect("the limit should be enforced").to_string();
    assert!(error.contains(&format!("({limit} limit)")), "{error}");
}

fn read_within(car: &[u8], allowance: &Allowance) -> Result<Archive, ArchiveError> {
    let mut file = tempfile::tempfile().unwrap();
    let spool = tempfile::tempdir().unwrap();
    file.write_all(car).and_then(|()| file.rewind()).unwrap();
    Archive::read_within(file, spool.path(), allowance, crate::Tolerance::Nothing, &mut |_| {})
}

/// Builds a dag-pb node from (child, name) links and a `UnixFS` message.
fn node(blocks: &Blocks, links: &[(Cid, &str)], unixfs: &[u8]) -> Cid {
    let field = |tag: u8, bytes: &[u8]| [vec![tag], with_length(bytes)].concat();
    let link = |(id, name): &(Cid, &str)| {
        field(0x12, &[field(0x0a, &id.to_bytes()), field(0x12, name.as_bytes())].concat())
    };
    let block: Vec<u8> = links.iter().flat_map(link).chain(field(0x0a, unixfs)).collect();
    blocks.put(cid::of_dag_pb(&block), block)
}

#[test]
fn directories_nest_up_to_the_depth_limit() {
    let blocks = Blocks::default();
    let wrap = |inner: Link| blocks.directory(&V1, &[("d", inner)]);
    // The root and 2,048 levels below it.
    let deepest = (0..2049).fold(blocks.file(&V1, b"x"), |inner, _| wrap(inner));
    let plan = |root: Link| read(&blocks.car(1, &[root.cid])).unwrap().plan();

    assert_eq!(plan(deepest).unwrap().nodes.len(), 2050);
    assert_limit_exceeded(plan(wrap(deepest)), "depth");
}

#[test]
fn stored_links_raise_the_expansion_limit() {
    let repeat = |edge, child: Totals, times| {
        let mut parent = Totals::default();
        for _ in 0..times {
            parent.add(edge, &child);
        }
        parent
    };
    let check = |totals: Totals, links| {
        let mut dag_stats = DagStats::default();
        dag_stats.roots = totals;
        dag_stats.links = links;
        dag_stats.check()
    };

    let folder = repeat(Edge::Entry, Totals::leaf(100), 100_000);
    // A hundred snapshots of 100,000 files, and as many entries from a few links.
    check(repeat(Edge::Entry, folder, 100), 100_100).unwrap();
    assert_limit_exceeded(check(repeat(Edge::Entry, folder, 100), 1000), "expansion");
    assert_limit_exceeded(check(repeat(Edge::Entry, folder, 3000), 1 << 30), "entry");
    assert_limit_exceeded(
        check(repeat(Edge::Entry, Totals::leaf(1 << 50), 1025), 1025),
        "total size",
    );
}

#[test]
fn the_memory_budget_limits_the_blocks() {
    let blocks = Blocks::default();
    let car = blocks.car(1, &[tree(&blocks, &V1).cid]);
    let count = read(&car).unwrap().blocks();

    read_within(&car, &Allowance::new(count * BYTES_PER_BLOCK, || Ok(()))).unwrap();
    assert_limit_exceeded(
        read_within(&car, &Allowance::new(count * BYTES_PER_BLOCK - 1, || Ok(()))),
        "block",
    );
}

#[test]
fn a_path_of_wide_nodes_is_refused() {
    let blocks = Blocks::default();
    let wide_node = |below: Cid, _| {
        let mut links = vec![(identity(b""), ""); 150_000];
        links[0].0 = below;
        node(&blocks, &links, &DIRECTORY_MESSAGE)
    };
    let root = (0..8).fold(identity(b""), wide_node);

    let stored = blocks.0.borrow();
    let sections: Vec<_> = stored.iter().map(|(id, data)| (*id, &data[..])).collect();
    assert_limit_exceeded(read(&car_v1(&[root], &sections)), "path");
}

#[test]
fn a_header_of_too_many_roots_is_refused() {
    let header = encode_header(&vec![identity(b""); (1 << 18) + 1]).unwrap();
    assert_limit_exceeded(CarReader::new(&header[..]), "root");
}

#[test]
fn a_repeated_shard_is_malformed() {
    let blocks = Blocks::default();
    let shard = |bitmap: u8, links: &[(Cid, &str)]| {
        // A `UnixFS` shard with a one-byte bitmap, the murmur3 hash and a fanout of 256.
        node(&blocks, links, &[8, 5, 0x12, 1, bitmap, 0x28, 0x22, 0x30, 0x80, 2])
    };
    let twice = |below| shard(3, &[(below, "00"), (below, "01")]);
    let list = |root| read_directory(&root, &mut blocks.load(), &mut |_| Ok(()));

    list(twice(shard(0, &[]))).unwrap();
    let error = list(twice(twice(shard(0, &[])))).unwrap_err().to_string();
    assert!(error.contains("a shard occurs twice"), "{error}");
}

#[test]
fn cancellation_stops_reading_and_planning() {
    let blocks = Blocks::default();
    let car = blocks.car(1, &[tree(&blocks, &V1).cid]);
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let allowance = Allowance::new(1 << 20, move || {
        if stopped.load(Ordering::Relaxed) { Err(std::io::Error::other("stop")) } else { Ok(()) }
    });
    let archive = read_within(&car, &allowance).unwrap();

    stop.store(true, Ordering::Relaxed);
    assert_eq!(archive.plan().unwrap_err().to_string(), "stop");
    assert_eq!(read_within(&car, &allowance).err().unwrap().to_string(), "stop");
}

#[test]
fn a_metadata_table_cannot_be_larger_than_its_archive() {
    let blocks = Blocks::default();
    let leaf = blocks.file(&V1, &vec![0; 1 << 20]);
    // A `UnixFS` file of 100 parts of 1 MiB, which are all the same block.
    let unixfs = [&[8, 2][..], &[0x20, 0x80, 0x80, 0x40].repeat(100)].concat();
    let table = Link { cid: node(&blocks, &[(leaf.cid, ""); 100], &unixfs), ..leaf };
    let tables = ["dentries.parquet", "inodes.parquet", "xattrs.parquet"].map(|name| (name, table));
    let metadata_root = blocks.directory(&V1, &tables);

    let spool = tempfile::tempdir().unwrap();
    assert_limit_exceeded(
        read_in(&spool, &blocks.car(1, &[leaf.cid, metadata_root.cid])).plan(),
        "metadata",
    );
}

#[test]
fn parquet_pages_are_measured_before_they_are_decoded() {
    let batch_size = |value_len: usize, rows: usize, max_rows| {
        let file = tempfile::NamedTempFile::new().unwrap();
        let schema = Arc::new(parse_message_type("message m { required binary v; }").unwrap());
        let properties = WriterProperties::builder();
        let properties = properties.set_compression(Compression::ZSTD(ZstdLevel::default()));
        let mut writer =
            SerializedFileWriter::new(file.as_file(), schema, properties.build().into()).unwrap();

        let mut group = writer.next_row_group().unwrap();
        let mut column = group.next_column().unwrap().unwrap();
        let values = vec![ByteArray::from(vec![0; value_len]); rows];
        column.typed::<ByteArrayType>().write_batch(&values, None, None).unwrap();
        column.close().unwrap();
        group.close().unwrap();
        writer.close().unwrap();

        assert!(file.as_file().metadata().unwrap().len() < 64 << 10);
        rows_per_batch(file.path(), max_rows)
    };

    assert_eq!(batch_size(10, 100, 100).unwrap(), 1024);
    assert_eq!(batch_size(40 << 20, 1, 100).unwrap(), 2);
    assert_limit_exceeded(batch_size(100 << 20, 1, 100), "metadata");
    assert_limit_exceeded(batch_size(10, 101, 100), "metadata");
}

#[test]
fn export_warns_exactly_when_an_import_would_refuse_its_blocks() {
    let allowed_blocks = |memory| Allowance::new(memory, || Ok(())).blocks;
    let memory = 512 << 20;
    assert_eq!(import_warning(allowed_blocks(memory), memory), None);
    assert!(import_warning(allowed_blocks(memory) + 1, memory).unwrap().ends_with("=513MiB"));
    assert!(allowed_blocks(513 << 20) > allowed_blocks(memory));

    assert_eq!(import_warning(allowed_blocks(u64::MAX), u64::MAX), None);
    assert!(
        import_warning(allowed_blocks(u64::MAX) + 1, u64::MAX).unwrap().contains("cannot read")
    );
}
