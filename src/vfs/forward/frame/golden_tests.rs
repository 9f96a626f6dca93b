//! Pins the encoding of every message, so that nodes of different releases understand each other.
//!
//! `forwarding-VERSION.tsv` has the name of each frame and its bytes in hexadecimal. Postcard
//! encodes positions and no names, so fields of one type have different values here. A changed
//! encoding needs a new `PROTOCOL_VERSION` and a new file, with the frames that this version adds.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_base::types::cid::of_raw;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{ClientId, InodeFlags, InodeRecord, NewNode, RenameMode};
use cid::multibase::Base;
use serde_json::json;

use super::{FromLeader, Message, PROTOCOL_VERSION, ToLeader, decoder_of, encode};
use crate::caller::Caller;
use crate::forward::call::{
    Attempt, Call, CallNumber, Continuity, Creation, Data, Edit, Fault, OpenTarget, Query, Reclaim,
    Reply,
};
use crate::forward::lock_table::{Lock, LockMode};
use crate::interface::{CacheTimes, Entry, Position, WriteMode};
use crate::{DirEntry, HandleId, OpenOptions, SetAttr, StatFs};

/// The present version has all frames of the files from this version on.
const FIRST_GOLDEN_VERSION: u32 = 2;

const CALL_ID: u64 = 300;
const INO: Ino = Ino(2);
const OTHER_INO: Ino = Ino(3);
const HANDLE: HandleId = HandleId(4);
const POSITION: Position = Position { ino: INO, handle: HANDLE, offset: 1 << 40 };
const FLAGS: InodeFlags = InodeFlags { immutable: true, append_only: false };

/// Encoded frames in hexadecimal, by name.
#[derive(Default)]
struct Frames(BTreeMap<String, String>);

impl Frames {
    /// Adds a message, which must also survive decoding.
    fn add<T: Message>(&mut self, name: &str, message: T) {
        let bytes = bytes_of(message);
        let decoded: T = decoder_of(&bytes).take().unwrap().unwrap();
        assert_eq!(bytes_of(decoded), bytes, "{name}");

        let earlier = self.0.insert(name.to_owned(), Base::Base16Lower.encode(bytes));
        assert_eq!(earlier, None, "{name}");
    }

    fn call(&mut self, name: &str, call: Call) {
        self.add(&format!("call {name}"), ToLeader::Call(CALL_ID, Box::new(call)));
    }

    fn query(&mut self, name: &str, query: Query) {
        self.call(name, Call::Query(query));
    }

    fn edit(&mut self, name: &str, edit: Edit) {
        self.call(name, Call::Edit { ino: INO, edit, writer: Some(HANDLE) });
    }

    fn answer(&mut self, name: &str, answer: Reply) {
        self.add(&format!("answer {name}"), FromLeader::Reply(CALL_ID, Ok(answer)));
    }

    fn fault(&mut self, name: &str, fault: Fault) {
        self.add(&format!("fault {name}"), FromLeader::Reply(CALL_ID, Err(fault)));
    }
}

fn bytes_of(message: impl Message) -> Vec<u8> {
    let frame = encode(message).unwrap();
    [frame.head, frame.payload].concat()
}

fn name() -> Name {
    Name::new("name").unwrap()
}

fn time(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanoseconds: 999 }
}

fn caller() -> Caller {
    let credentials = json!({ "groups": [7, 8], "keeps_privileges": true });
    serde_json::from_value(json!({ "uid": 5, "gid": 6, "credentials": credentials })).unwrap()
}

fn lock(mode: LockMode) -> Lock {
    Lock { ino: INO, owner: 5, is_flock: true, mode, first: 6, last: 7, pid: 8 }
}

fn node() -> NewNode {
    NewNode {
        kind: FileKind::Symlink,
        mode: 0o640,
        umask: Some(0o22),
        uid: 5,
        gid: 6,
        rdev: 7,
        target: "target".into(),
        now: time(-8),
    }
}

fn entry() -> Entry {
    let record = InodeRecord {
        kind: FileKind::File,
        mode: 0o640,
        uid: 5,
        gid: 6,
        rdev: 7,
        nlink: 8,
        size: 9,
        atime: time(10),
        mtime: time(11),
        ctime: time(12),
        btime: time(13),
        content: Some(of_raw(b"content")),
        profile: "profile".into(),
        target: "target".into(),
        parent: OTHER_INO,
        has_xattrs: true,
        policy: "policy".into(),
        entries: 14,
        next_cookie: 15,
        version: 16,
        holes: 17,
        former: Some(of_raw(b"former")),
        is_ignored: false,
    };
    let times = CacheTimes { attributes: Duration::new(18, 19), entry: Duration::new(20, 21) };
    Entry { ino: INO, record, times, prefers_large_io: false }
}

fn add_queries(frames: &mut Frames) {
    frames.query("lookup", Query::Lookup { parent: INO, name: "name".into() });
    frames.query("attributes", Query::Attributes(INO));
    frames.query("flags", Query::Flags(INO));
    frames.query("readlink", Query::ReadLink(INO));
    frames.query("list", Query::List { ino: INO, cookie: 5 });
    frames.query("statfs", Query::StatFs(INO));
    frames.query("getxattr", Query::GetXattr { ino: INO, name: "name".into(), caller: caller() });
    frames.query("listxattr", Query::ListXattrs(INO));
    frames.query("read", Query::Read { at: POSITION, len: 4096, accepts_cid: true });
    frames.query("seek", Query::Seek { from: POSITION, to_hole: true });
    frames.query("test lock", Query::TestLock(lock(LockMode::Shared)));
}

fn add_edits(frames: &mut Frames) {
    let attributes = SetAttr {
        mode: Some(0o640),
        uid: Some(5),
        gid: Some(6),
        size: Some(7),
        handle: Some(HANDLE),
        atime: Some(None),
        mtime: Some(Some(time(8))),
        no_privileges: true,
    };

    frames.edit("setattr", Edit::SetAttributes(attributes));
    frames.edit("set flags", Edit::SetFlags { flags: FLAGS, caller: caller() });
    frames.edit(
        "setxattr",
        Edit::SetXattr { name: "name".into(), value: "value".into(), flags: 2, caller: caller() },
    );
    frames.edit("removexattr", Edit::RemoveXattr("name".into()));
    frames.edit("make", Edit::Make { name: name(), node: node() });
    frames.edit("link", Edit::Link { source: OTHER_INO, name: name() });
    frames.edit("unlink", Edit::Unlink(name()));
    frames.edit("rmdir", Edit::RemoveDirectory(name()));

    for (label, mode) in [
        ("rename", RenameMode::Replace),
        ("rename noreplace", RenameMode::NoReplace),
        ("rename exchange", RenameMode::Exchange),
        ("rename whiteout", RenameMode::Whiteout { uid: 5, gid: 6 }),
    ] {
        let old_name = Name::new("old").unwrap();
        frames.edit(label, Edit::Rename { old_parent: OTHER_INO, old_name, name: name(), mode });
    }
}

fn add_file_calls(frames: &mut Frames) {
    let options = OpenOptions { write: true, truncate: true, append: false, no_access_time: false };
    frames.call("open", Call::Open { id: HANDLE, target: OpenTarget::Existing(INO), options });

    let options = OpenOptions { truncate: false, append: true, ..options };
    let target =
        OpenTarget::New { parent: INO, name: Some(name()), node: node(), is_exclusive: true };
    frames.call("create", Call::Open { id: HANDLE, target, options });

    let mode = WriteMode { is_mapped: true, revokes_privileges: false, appends: Some(true) };
    frames.call("write", Call::Write { at: POSITION, data: Data::copy_of(b"data"), mode });

    let to = Position { ino: OTHER_INO, ..POSITION };
    frames.call("copy", Call::Copy { from: POSITION, to, len: 5, caller: caller() });
    frames.call("allocate", Call::Allocate { at: POSITION, len: 5, mode: 3, caller: caller() });
    frames.call("release", Call::Release(HANDLE));
    frames.call("flush", Call::Flush(HANDLE));
    frames.call("fsync", Call::Fsync(HANDLE));
    frames.call("fsyncdir", Call::SyncDirectory(INO));
    frames.call("set lock", Call::SetLock { lock: lock(LockMode::Exclusive), ticket: Some(9) });
    frames.call("cancel lock", Call::CancelLock(9));
    frames.call("may unlock", Call::MayUnlock(lock(LockMode::Unlocked)));
}

fn add_answers(frames: &mut Frames) {
    frames.answer("done", Reply::Done);
    frames.answer("entry", Reply::Entry(Box::new(entry())));
    frames.answer("opened", Reply::Opened { entry: Box::new(entry()), is_append_only: true });
    frames.answer("flags", Reply::Flags(FLAGS));
    frames.answer("data", Reply::Data(Data::copy_of(b"data")));
    frames.answer("sealed", Reply::Sealed { cid: of_raw(b"content"), size: 7 });
    frames.answer("number", Reply::Number(u64::MAX));
    frames.answer("names", Reply::Names(vec!["one".into(), "two".into()]));
    frames.answer("synced", Reply::Synced(true));
    frames.answer("locked", Reply::Locked { holds: true, order: 5 });
    frames.answer("conflict", Reply::Conflict(Some(lock(LockMode::Shared))));

    let kinds = [
        FileKind::File,
        FileKind::Directory,
        FileKind::Symlink,
        FileKind::Fifo,
        FileKind::Socket,
        FileKind::CharDevice,
        FileKind::BlockDevice,
    ];
    let entries = kinds.map(|kind| DirEntry { name: "name".into(), ino: INO, kind, cookie: 16 });
    frames.answer("listing", Reply::Listing(entries.into()));

    let space = StatFs { capacity: 9, free: 8, available: 7, inodes: 6, free_inodes: 5 };
    frames.answer("statfs", Reply::StatFs(space));

    frames.fault("failed", Fault::Failed(28));
    frames.fault("not run", Fault::NotRun);
    frames.fault("unknown", Fault::Unknown);
}

fn add_resumption(frames: &mut Frames) {
    let replay = Attempt::Replay { min_size: 7 };
    for (name, attempt) in
        [("first", Attempt::First), ("repeat", Attempt::Repeat), ("replay", replay)]
    {
        let number = CallNumber { slot: 5, serial: 6, attempt };
        let mode = WriteMode { is_mapped: true, revokes_privileges: false, appends: Some(true) };
        let call = Box::new(Call::Write { at: POSITION, data: Data::copy_of(b"data"), mode });
        frames.add(&format!("numbered {name}"), ToLeader::Numbered(CALL_ID, number, call));
    }

    let client = ClientId(8);
    let options = OpenOptions { write: true, ..OpenOptions::default() };
    let creation = Creation { serial: 6, parent: OTHER_INO, name: Some(name()), node: node() };
    let file = Reclaim::File { id: HANDLE, ino: INO, options, creation: Some(Box::new(creation)) };
    frames.call("reclaim begin", Call::Reclaim(Reclaim::Begin(Some(client))));
    frames.call("reclaim file", Call::Reclaim(file));
    frames.call("reclaim locks", Call::Reclaim(Reclaim::Locks(vec![lock(LockMode::Shared)])));
    frames.call("reclaim end", Call::Reclaim(Reclaim::End));

    for continuity in [Continuity::Lost, Continuity::SameTerm, Continuity::NewTerm] {
        frames.answer(&format!("resumed {continuity:?}"), Reply::Resumed { client, continuity });
    }
    frames.answer("refused", Reply::Refused(vec![lock(LockMode::Shared)]));
    frames.answer("created", Reply::Created(Box::new(entry())));
    frames.answer("written", Reply::Written { size_before: 7, appends: true, mtime: time(10) });
    frames.answer("not applied", Reply::NotApplied);
}

#[test]
fn frames_match_the_golden_file() {
    let mut frames = Frames::default();
    add_queries(&mut frames);
    add_edits(&mut frames);
    add_file_calls(&mut frames);
    add_answers(&mut frames);
    add_resumption(&mut frames);
    frames.add("cancel", ToLeader::Cancel(CALL_ID));
    frames.add("drained", FromLeader::Drained);

    let repository = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    for version in FIRST_GOLDEN_VERSION..=PROTOCOL_VERSION {
        let path = format!("{repository}/tests/fixtures/golden/forwarding-{version}.tsv");
        for line in std::fs::read_to_string(path).unwrap().lines() {
            let (name, bytes) = line.split_once('\t').unwrap();
            assert_eq!(frames.0.remove(name).as_deref(), Some(bytes), "{name}");
        }
    }
    assert!(frames.0.is_empty(), "the golden file lacks {:#?}", frames.0);
}
