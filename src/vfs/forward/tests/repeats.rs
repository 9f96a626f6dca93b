//! A truncation or a copy that was in flight never undoes what another node did after it,
//! and nothing that was set later refuses a replay.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::MemoryBackend;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{ClientId, InodeFlags, NewNode, QuotaLimits, Receipt};
use futures_util::FutureExt;
use rustix::io::Errno;

use crate::active::ActiveVfs;
use crate::caller::Caller;
use crate::forward::call::{
    Attempt, Call, CallNumber, Creation, Data, Edit, Outcome, Query, Reclaim, Reply, Request,
};
use crate::forward::task::off_runtime;
use crate::forward::{Applicant, Host, Leadership, Session};
use crate::handle::{HandleId, OpenOptions};
use crate::interface::{Position, WriteMode};
use crate::ops::attr::SetAttr;
use crate::tests::support::volume::{TIMEOUT, TestVolume, directory};

/// A leader with two files, which every mount has open under their inode numbers.
struct Leader {
    host: Host,
    volume: TestVolume,
    source: Ino,
    target: Ino,
}

struct Mount {
    session: Arc<Session>,
    client: ClientId,
}

fn start_of(ino: Ino) -> Position {
    Position { ino, handle: HandleId(ino.0), offset: 0 }
}

fn numbered(call: Call, serial: u64, attempt: Attempt) -> Request {
    Request { call, number: Some(CallNumber { slot: 0, serial, attempt }) }
}

fn run(session: &Arc<Session>, request: impl Into<Request>) -> Outcome {
    let bridge = session.bridge.clone();
    let session = Arc::clone(session);
    let request = request.into();
    let call = off_runtime(bridge.clone(), async move { session.call(request).await });
    bridge.wait(TIMEOUT, call).unwrap().unwrap()
}

impl Mount {
    fn write(&self, ino: Ino, serial: u64, data: &[u8]) {
        let mode = WriteMode { is_mapped: false, revokes_privileges: false, appends: None };
        let call = Call::Write { at: start_of(ino), data: Data::copy_of(data), mode };
        run(&self.session, numbered(call, serial, Attempt::First)).unwrap();
    }

    fn read(&self, ino: Ino) -> Vec<u8> {
        let query = Query::Read { at: start_of(ino), len: 16, accepts_cid: false };
        let Ok(Reply::Data(data)) = run(&self.session, Call::Query(query)) else { panic!() };
        data.bytes().to_vec()
    }

    fn is_served(&self) -> bool {
        let query = Call::Query(Query::Attributes(Ino::ROOT));
        self.session.call(query.into()).now_or_never().is_some()
    }
}

impl Leader {
    fn new() -> Self {
        let backend = Arc::new(MemoryBackend::new("place"));
        let volume = TestVolume::with_backend(backend, "min=1,target=2,level=LOCAL_DURABILITY");
        let host = Host::new(&ActiveVfs::new(Arc::clone(volume.vfs()), false));
        let source = volume.create_file("source");
        let target = volume.create_file("target");

        let leader = Self { host, volume, source, target };
        leader.begin_term(1, TIMEOUT);
        leader.sweep();
        leader
    }

    fn begin_term(&self, epoch: u64, patience: Duration) {
        self.volume.vfs().set_awaits_replay(true);
        let is_valid = Arc::new(|| true);
        self.host.lead(Leadership { epoch, is_valid, is_known_to_resume: true, patience }).unwrap();
    }

    fn sweep(&self) {
        self.host.sweep(&|_| true);
    }

    fn connect(&self, node: &str, previous: Option<&Mount>) -> Mount {
        let node = node.to_owned();
        let has_lease = Arc::new(|| true);
        let applicant = Applicant { node, has_lease, has_store: false };
        let session = self.host.admit(applicant).unwrap();

        let reclaim = |step| run(&session, Call::Reclaim(step)).unwrap();
        let begin = Reclaim::Begin(previous.map(|mount| mount.client));
        let Reply::Resumed { client, .. } = reclaim(begin) else { panic!() };
        for ino in [self.source, self.target] {
            let options = OpenOptions { write: true, ..OpenOptions::default() };
            reclaim(Reclaim::File { id: HandleId(ino.0), ino, options, creation: None });
        }
        reclaim(Reclaim::End);
        Mount { session, client }
    }

    fn truncation(&self) -> Call {
        let edit = Edit::SetAttributes(SetAttr { size: Some(1), ..SetAttr::default() });
        Call::Edit { ino: self.target, edit, writer: None }
    }

    fn copy(&self) -> Call {
        let caller = Caller::new(Some(0), Some(0), 0).resolved();
        Call::Copy { from: start_of(self.source), to: start_of(self.target), len: 3, caller }
    }

    /// Runs `call` as the change 2 of the first mount, and returns both mounts after a failover
    /// that has lost the change's receipt.
    fn fail_during(&self, call: &Call, patience: Duration) -> [Mount; 2] {
        let first = self.connect("first", None);
        let second = self.connect("second", None);
        first.write(self.source, 1, b"abc");
        run(&first.session, numbered(call.clone(), 2, Attempt::First)).unwrap();
        let earlier_receipt = Receipt { serial: 0, result: 0 };
        self.volume.namespace().clients.set_receipt(first.client, 0, earlier_receipt).unwrap();

        self.begin_term(2, patience);
        let mounts = [self.connect("first", Some(&first)), self.connect("second", Some(&second))];
        self.sweep();
        mounts
    }
}

#[test]
fn next_leader_repeats_the_call_before_all_others() {
    for call_of in [Leader::truncation, Leader::copy] {
        let leader = Leader::new();
        let call = call_of(&leader);
        let [first, second] = leader.fail_during(&call, TIMEOUT);
        assert!(!second.is_served(), "another node could change the file before the repetition");
        assert!(leader.volume.vfs().awaits_replay());

        run(&first.session, numbered(call.clone(), 2, Attempt::Repeat)).unwrap();
        leader.sweep();
        assert!(!leader.volume.vfs().awaits_replay());
        second.write(leader.target, 1, b"later");

        // The call has its receipt now, so a further leader neither waits for it nor runs it.
        leader.begin_term(3, TIMEOUT);
        let first = leader.connect("first", Some(&first));
        let second = leader.connect("second", Some(&second));
        leader.sweep();
        assert!(second.is_served());
        run(&first.session, numbered(call, 2, Attempt::Repeat)).unwrap();
        assert_eq!(second.read(leader.target), b"later");
    }
}

#[test]
fn repetition_that_misses_the_grace_period_fails() {
    let leader = Leader::new();
    let [first, second] = leader.fail_during(&leader.truncation(), Duration::ZERO);
    second.write(leader.target, 1, b"later");

    let outcome = run(&first.session, numbered(leader.truncation(), 2, Attempt::Repeat));
    assert_eq!(second.read(leader.target), b"later");
    assert_eq!(outcome.err(), Some(Errno::IO.into()));
}

#[test]
fn failed_call_does_not_delay_the_next_leader() {
    let leader = Leader::new();
    let mount = leader.connect("node", None);
    let unopened = Position { handle: HandleId(u64::MAX), ..start_of(leader.source) };
    let Call::Copy { to, len, caller, .. } = leader.copy() else { panic!() };
    let call = Call::Copy { from: unopened, to, len, caller };
    assert!(run(&mount.session, numbered(call, 1, Attempt::First)).is_err());

    leader.begin_term(2, TIMEOUT);
    let mount = leader.connect("node", Some(&mount));
    leader.sweep();
    assert!(mount.is_served());
}

#[test]
fn call_that_loses_its_connection_is_applied_once() {
    for call_of in [Leader::truncation, Leader::copy] {
        let leader = Leader::new();
        let call = call_of(&leader);
        let first = leader.connect("first", None);
        let second = leader.connect("second", None);
        first.write(leader.source, 1, b"abc");

        // The first poll applies the change, and the call is dropped while it waits for its sync.
        let runtime = leader.volume.vfs().bridge().enter();
        drop(first.session.call(numbered(call.clone(), 2, Attempt::First)).now_or_never());
        drop(runtime);
        let is_applied = !second.read(leader.target).is_empty();
        second.write(leader.target, 1, b"later");

        let first = leader.connect("first", Some(&first));
        run(&first.session, numbered(call, 2, Attempt::Repeat)).unwrap();
        assert_eq!(second.read(leader.target) == b"later", is_applied);
    }
}

#[test]
fn replay_is_exempt_from_flags_and_quotas() {
    let leader = Leader::new();
    let vfs = leader.volume.vfs();
    let ino = leader.target;
    vfs.set_quota(Ino::ROOT, QuotaLimits { bytes: Some(1), inodes: Some(2) }).unwrap();
    for ino in [Ino::ROOT, ino] {
        vfs.set_inode_flags(ino, InodeFlags { immutable: true, append_only: false }).unwrap();
    }

    // The mount reopens the immutable file for writing, and creates two more files.
    let mount = leader.connect("node", None);
    for (number, name) in [(1000, Some(Name::new("new").unwrap())), (1001, None)] {
        let node = NewNode { kind: FileKind::File, ..directory(Timestamp::from_nanos(1)) };
        let creation = Some(Box::new(Creation { serial: 1, parent: Ino::ROOT, name, node }));
        let options = OpenOptions { write: true, ..OpenOptions::default() };
        let step = Reclaim::File { id: HandleId(number), ino: Ino(number), options, creation };
        run(&mount.session, Call::Reclaim(step)).unwrap();
    }

    let mode = WriteMode { is_mapped: false, revokes_privileges: false, appends: None };
    let write = Call::Write { at: start_of(ino), data: Data::copy_of(b"abc"), mode };
    let caller = Caller::new(Some(0), Some(0), 0).resolved();
    let edit = |edit| Call::Edit { ino, edit, writer: Some(HandleId(ino.0)) };
    let name = b"user.note".to_vec();
    let changes = [
        write.clone(),
        Call::Allocate { at: start_of(ino), len: 4, mode: 0, caller: caller.clone() },
        edit(Edit::SetAttributes(SetAttr { size: Some(5), ..SetAttr::default() })),
        edit(Edit::SetXattr { name: name.clone(), value: vec![1], flags: 0, caller }),
        edit(Edit::RemoveXattr(name)),
    ];
    for (serial, call) in (2..).zip(changes) {
        run(&mount.session, numbered(call, serial, Attempt::Replay { min_size: 0 })).unwrap();
    }
    vfs.commit_all().unwrap();
    assert_eq!(mount.read(ino), b"abc\0\0");

    let outcome = run(&mount.session, numbered(write, 7, Attempt::First));
    assert_eq!(outcome.err(), Some(Errno::PERM.into()), "only a replay is exempt");
}
