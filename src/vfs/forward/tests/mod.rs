//! The leader's defences against a node that misbehaves.

mod repeats;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::types::Ino;
use futures_util::{FutureExt, stream};
use rustix::io::Errno;

use super::call::{Call, Fault, OpenTarget};
use super::executor::MAX_HANDLES;
use super::frame::{ToLeader, encode};
use super::host::Host;
use super::lock_table::{Lock, LockMode};
use super::resume::term::Leadership;
use super::serve::serve;
use super::session::{Applicant, Session};
use crate::active::ActiveVfs;
use crate::handle::{HandleId, OpenOptions};
use crate::tests::support::volume::{Storage, TestVolume, wait_until};

fn leader() -> (TestVolume, Host) {
    let volume = TestVolume::new(Storage::Simulated, "level=LOCAL_DURABILITY", 1024, 1 << 20);
    let host = Host::new(&ActiveVfs::new(Arc::clone(volume.vfs()), false));
    let is_valid = Arc::new(|| true);
    let patience = Duration::from_secs(10);
    host.lead(Leadership { epoch: 1, is_valid, is_known_to_resume: true, patience }).unwrap();
    host.sweep(&|_| true);
    (volume, host)
}

fn admit(host: &Host, node: &str) -> Arc<Session> {
    let node = node.to_owned();
    let has_lease = Arc::new(|| true);
    host.admit(Applicant { node, has_lease, has_store: false }).unwrap()
}

fn fault_of(session: &Session, call: Call) -> Option<Fault> {
    session.call(call.into()).now_or_never().unwrap().err()
}

fn lock(ino: u64, ticket: Option<u64>) -> Call {
    let lock = Lock {
        ino: Ino(ino),
        owner: 1,
        is_flock: true,
        mode: LockMode::Exclusive,
        first: 0,
        last: Lock::END,
        pid: 7,
    };
    Call::SetLock { lock, ticket }
}

#[test]
fn malformed_frame_ends_only_its_own_session() {
    let blocked_lock_call = encode(ToLeader::Call(1, Box::new(lock(2, Some(1))))).unwrap().head;
    // Too long; an unknown kind of message; a number that is in use.
    for frame in [
        Bytes::from_static(&[255; 4]),
        Bytes::from_static(&[1, 0, 0, 0, 9]),
        blocked_lock_call.clone(),
    ] {
        let (volume, host) = leader();
        let good = admit(&host, "good");
        let bad = admit(&host, "bad");
        assert_eq!(fault_of(&good, lock(2, None)), None);
        assert_eq!(fault_of(&bad, lock(3, None)), None);
        assert_eq!(fault_of(&good, lock(3, None)), Some(Errno::AGAIN.into()));

        let (sender, mut frames) = tokio::sync::mpsc::unbounded_channel();
        sender.send(Ok(blocked_lock_call.clone())).unwrap();
        sender.send(Ok(frame)).unwrap();
        let _runtime = volume.vfs().bridge().enter();
        let _responses =
            serve(Arc::clone(&bad), stream::poll_fn(move |context| frames.poll_recv(context)));

        // The heartbeats keep the connection from timing out.
        wait_until(|| sender.send(Ok(Bytes::from_static(&[0; 4]))).is_err());
        wait_until(|| {
            host.sweep(&|_| true);
            fault_of(&good, lock(3, None)).is_none()
        });
        assert_eq!(fault_of(&bad, lock(4, None)), Some(Fault::NotRun));
    }
}

#[test]
fn open_files_are_limited_for_each_node() {
    let (volume, host) = leader();
    let ino = volume.create_file("file");
    let open = |id: usize| Call::Open {
        id: HandleId(id as u64),
        target: OpenTarget::Existing(ino),
        options: OpenOptions::default(),
    };

    let greedy = admit(&host, "greedy");
    let other = admit(&host, "other");
    assert_eq!((0..MAX_HANDLES).find_map(|id| fault_of(&greedy, open(id))), None);
    assert_eq!(fault_of(&greedy, open(MAX_HANDLES)), Some(Errno::NFILE.into()));
    assert_eq!(fault_of(&other, open(0)), None);

    assert_eq!(fault_of(&greedy, Call::Release(HandleId(0))), None);
    assert_eq!(fault_of(&greedy, open(MAX_HANDLES)), None);
}
