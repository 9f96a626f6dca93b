//! Helpers that build DAGs and archives for tests.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use cairnfs_base::content::{
    ContentError, DirectoryEntry, Link, Profile, build_directory, import_file, symlink,
};
use cairnfs_base::types::{Cid, cid};

use crate::{Archive, ArchiveError, Report, export, verify};

/// An in-memory block store.
#[derive(Default)]
pub struct Blocks(pub RefCell<BTreeMap<Cid, Bytes>>);

impl Blocks {
    pub fn sink(&self) -> impl FnMut(Cid, Bytes) -> Result<(), ContentError> + '_ {
        |id, data| {
            self.0.borrow_mut().insert(id, data);
            Ok(())
        }
    }

    pub fn load(&self) -> impl FnMut(&Cid) -> Result<Bytes, ContentError> + '_ {
        |id| self.0.borrow().get(id).cloned().ok_or(ContentError::Missing(*id))
    }

    pub fn get(&self, id: &Cid) -> Bytes {
        self.0.borrow()[id].clone()
    }

    pub fn put(&self, id: Cid, data: impl Into<Bytes>) -> Cid {
        self.0.borrow_mut().insert(id, data.into());
        id
    }

    pub fn file(&self, profile: &Profile, data: &[u8]) -> Link {
        import_file(profile, &mut &data[..], &mut self.sink()).unwrap()
    }

    pub fn symlink(&self, profile: &Profile, target: &[u8]) -> Link {
        let (link, data) = symlink(profile, target);
        self.put(link.cid, data);
        link
    }

    pub fn directory(&self, profile: &Profile, entries: &[(&str, Link)]) -> Link {
        let entries = entries
            .iter()
            .map(|(name, link)| DirectoryEntry { name: (*name).to_owned(), link: *link })
            .collect();
        build_directory(profile, entries, &mut self.sink()).unwrap()
    }

    pub fn car(&self, version: u8, roots: &[Cid]) -> Vec<u8> {
        let mut out = Vec::new();
        let report = export(&mut out, version, roots, &mut self.load(), &mut |_, _| {}).unwrap();
        assert_eq!(report.bytes, out.len() as u64);
        out
    }
}

/// Builds a tree with every `UnixFS` node kind, a multi-block file, and repeated files and
/// directories.
pub fn tree(blocks: &Blocks, profile: &Profile) -> Link {
    let large: Vec<u8> = (0..2_500_000u32).map(|i| (i % 251) as u8).collect();
    let large = blocks.file(profile, &large);
    let small = blocks.file(profile, b"hello world\n");
    let empty = blocks.file(profile, b"");
    let zeros = blocks.file(profile, &vec![0; 2 << 20]);

    let inner = blocks.directory(profile, &[("a", small), ("zeros", zeros)]);
    let empty_directory = blocks.directory(profile, &[]);
    let link = blocks.symlink(profile, b"sub/a");
    blocks.directory(
        profile,
        &[
            ("again", inner),
            ("empty", empty),
            ("large", large),
            ("line\nbreak", small),
            ("link", link),
            ("nothing", empty_directory),
            ("sub", inner),
        ],
    )
}

pub fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

/// Prefixes `body` with its length as a varint.
pub fn with_length(body: &[u8]) -> Vec<u8> {
    [varint(body.len() as u64), body.to_vec()].concat()
}

/// Encodes a dag-cbor header with an arbitrary version.
pub fn header(roots: &[Cid], version: u8) -> Vec<u8> {
    const MAP_OF_TWO: u8 = 0xa2;
    const CID_TAG: [u8; 2] = [0xd8, 0x2a];
    // The first byte of an item whose length, up to 23, is in its low bits.
    const SHORT_BYTES: u8 = 0x40;
    const SHORT_TEXT: u8 = 0x60;
    const SHORT_ARRAY: u8 = 0x80;
    // The first byte of a byte string whose length is in the next byte.
    const LONG_BYTES: u8 = 0x58;

    let mut out = vec![MAP_OF_TWO, SHORT_TEXT + 5];
    out.extend_from_slice(b"roots");
    assert!(roots.len() < 24);
    out.push(SHORT_ARRAY | roots.len() as u8);
    for root in roots {
        let bytes = root.to_bytes();
        out.extend_from_slice(&CID_TAG);
        match bytes.len() as u8 + 1 {
            short @ ..24 => out.push(SHORT_BYTES | short),
            long => out.extend_from_slice(&[LONG_BYTES, long]),
        }
        out.push(0);
        out.extend_from_slice(&bytes);
    }

    out.push(SHORT_TEXT + 7);
    out.extend_from_slice(b"version");
    out.push(version);
    with_length(&out)
}

pub fn section(id: &Cid, data: &[u8]) -> Vec<u8> {
    with_length(&[&id.to_bytes(), data].concat())
}

/// Assembles a `CARv1` without using the writer.
pub fn car_v1(roots: &[Cid], sections: &[(Cid, &[u8])]) -> Vec<u8> {
    let mut out = header(roots, 1);
    for (id, data) in sections {
        out.extend(section(id, data));
    }
    out
}

/// Assembles a `CARv2`, with `padding` before the data and before the index.
pub fn car_v2(data: &[u8], index: &[u8], padding: (usize, usize)) -> Vec<u8> {
    const PRAGMA_AND_HEADER_BYTES: u64 = 51;

    let (data_padding, index_padding) = padding;
    let data_offset = PRAGMA_AND_HEADER_BYTES + data_padding as u64;
    let index_offset = match index {
        [] => 0,
        _ => data_offset + data.len() as u64 + index_padding as u64,
    };

    let mut out = b"\x0a\xa1\x67version\x02".to_vec();
    out.extend_from_slice(&[0; 16]);
    for number in [data_offset, data.len() as u64, index_offset] {
        out.extend_from_slice(&number.to_le_bytes());
    }

    out.extend(vec![0; data_padding]);
    out.extend_from_slice(data);
    out.extend(vec![0; index_padding]);
    out.extend_from_slice(index);
    out
}

pub fn identity(data: &[u8]) -> Cid {
    Cid::new_v1(cid::RAW, multihash::Multihash::wrap(cid::IDENTITY, data).unwrap())
}

pub fn read(car: &[u8]) -> Result<Archive, ArchiveError> {
    let spool = tempfile::tempdir().unwrap();
    let archive = Archive::read(&mut &car[..], spool.path(), &mut |_| {});
    let files_left = std::fs::read_dir(spool.path()).unwrap().count();
    assert_eq!(files_left, 0, "the spool file is unlinked");
    archive
}

/// Like [`read`], but the spool directory outlives the call, as planning with metadata requires.
pub fn read_in(spool: &tempfile::TempDir, car: &[u8]) -> Archive {
    Archive::read(&mut &car[..], spool.path(), &mut |_| {}).unwrap()
}

pub fn report(car: &[u8]) -> Report {
    let spool = tempfile::tempdir().unwrap();
    verify(&mut &car[..], spool.path(), &mut |_| {}).unwrap()
}

/// Asserts that reading fails with `word` in the message.
#[track_caller]
pub fn refused(car: &[u8], word: &str) -> ArchiveError {
    match read(car) {
        Ok(_) => panic!("accepted; expected an error containing `{word}`"),
        Err(error) => {
            let text = error.to_string();
            assert!(text.contains(word), "`{text}` should contain `{word}`");
            error
        }
    }
}
