//! Tests streaming uploads of leaves to a real Kubo (see `src/docs/design/ipfs.md`): concurrent
//! garbage collection, interrupted uploads, and restricted tokens.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, ErrorKind, Leaves, Presence, Source, open,
};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid};
use parking_lot::Mutex;

use crate::support::{KuboDaemon, World};

/// Enough leaves for two inventories.
const COUNT: usize = 200;
const LEN: u64 = 4096;

fn wait<T>(bridge: &Bridge, call: impl Future<Output = T>) -> T {
    bridge.wait(Duration::from_mins(5), call).unwrap()
}

fn backend(url: &str) -> Arc<dyn Backend> {
    open(&BackendSpec::parse(url, &[]).unwrap(), true).unwrap()
}

fn blocks() -> Vec<Block> {
    let block = |n: usize| Block::raw((n as u32).to_le_bytes().repeat(LEN as usize / 4).into());
    (0..COUNT).map(block).collect()
}

fn cids(blocks: &[Block]) -> Vec<Cid> {
    blocks.iter().map(|block| block.cid).collect()
}

/// A block source that signals before block `stop`, then waits for permission to continue or fails.
struct PausingSource {
    blocks: Vec<Block>,
    stop: usize,
    reached: Sender<()>,
    go_on: Mutex<Receiver<()>>,
}

impl Source for PausingSource {
    fn read(&self, id: &Cid) -> Result<Bytes, BackendError> {
        let at = self.blocks.iter().position(|block| block.cid == *id).unwrap();
        if at == self.stop {
            self.reached.send(()).unwrap();
            let left = self.go_on.lock().recv();
            left.map_err(|_| BackendError::new(ErrorKind::Invalid, "the disk is gone"))?;
        }
        Ok(self.blocks[at].data.clone())
    }
}

/// Returns leaves that pause in the second inventory, a receiver that signals the pause, and a
/// sender that resumes them.
fn stopping(blocks: &[Block]) -> (Leaves, Receiver<()>, Sender<()>) {
    let (reached, stopped) = channel();
    let (leave, go_on) = channel();
    let go_on = Mutex::new(go_on);
    let car_folder = PausingSource { blocks: blocks.to_vec(), stop: 150, reached, go_on };
    let rows = blocks.iter().map(|block| (block.cid, LEN)).collect();
    (Leaves::new(rows, Arc::new(car_folder)), stopped, leave)
}

/// Counts pins, excluding Kubo's own pin of the empty directory.
fn pins(kubo: &KuboDaemon<'_>) -> usize {
    kubo.ipfs(&["pin", "ls", "--type=recursive", "--quiet"]).ok().stdout.lines().count() - 1
}

#[test]
fn gc_during_leaf_upload_removes_no_leaves() {
    let world = World::new();
    let kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&kubo.url(""));
    let blocks = blocks();
    let (leaves, stopped, leave) = stopping(&blocks);
    std::thread::scope(|scope| {
        let put = scope.spawn(|| wait(&bridge, place.put_leaves(&leaves)));
        stopped.recv().unwrap();
        // GC would fail on a pin that refers to a missing block list.
        kubo.gc();
        leave.send(()).unwrap();
        put.join().unwrap().unwrap();
    });

    kubo.gc();
    let found = wait(&bridge, place.presence(&cids(&blocks))).unwrap();
    assert_eq!(found, vec![Presence::Present(LEN); COUNT]);

    for block in &blocks {
        assert_eq!(wait(&bridge, place.get(&block.cid, None)).unwrap(), block.data);
    }

    // A new instance finds the blocks through their pins and can unpin them.
    let again = backend(&kubo.url(""));
    assert_eq!(wait(&bridge, again.list(None, 1000)).unwrap().blocks.len(), COUNT);
    wait(&bridge, again.delete_many(&cids(&blocks))).unwrap();
    assert_eq!(pins(&kubo), 0);
}

#[test]
fn aborted_leaf_upload_does_not_block_gc() {
    let world = World::new();
    let kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&kubo.url(""));
    let blocks = blocks();
    let (leaves, stopped, leave) = stopping(&blocks);
    drop(leave);

    let error = wait(&bridge, place.put_leaves(&leaves)).unwrap_err();
    assert!(error.kind == ErrorKind::Invalid && error.message.contains("disk is gone"), "{error}");
    stopped.recv().unwrap();
    assert_eq!(pins(&kubo), 1, "only the completed upload should stay pinned");

    // This time, cancel the call before it can remove the pin.
    let (leaves, stopped, leave) = stopping(&blocks);
    wait(&bridge, async {
        let reached = tokio::task::spawn_blocking(move || stopped.recv());
        tokio::select! {
            put = place.put_leaves(&leaves) => panic!("{put:?}"),
            reached = reached => reached.unwrap().unwrap(),
        }
    });
    drop(leave);
    assert_eq!(pins(&kubo), 3, "the cancelled upload should leave a pin");

    kubo.gc();
    let found = wait(&bridge, place.presence(&cids(&blocks))).unwrap();
    assert_eq!(found[..128], vec![Presence::Present(LEN); 128]);
    assert_eq!(found[128..], vec![Presence::Absent; COUNT - 128]);

    // Delete and then upload some of the leaves that never arrived, then all of them.
    wait(&bridge, place.delete_many(&cids(&blocks[140..160]))).unwrap();
    wait(&bridge, place.put_many(&blocks[150..170])).unwrap();
    kubo.gc();
    let found = wait(&bridge, place.presence(&cids(&blocks[150..170]))).unwrap();
    assert_eq!(found, vec![Presence::Present(LEN); 20]);
    wait(&bridge, place.delete_many(&cids(&blocks))).unwrap();
    assert_eq!(pins(&kubo), 0);
    assert_eq!(wait(&bridge, place.list(None, 1000)).unwrap().blocks, []);
}

#[test]
fn import_only_token_is_sufficient() {
    let world = World::new();
    let mut kubo = KuboDaemon::start(&world);
    kubo.kill();
    let paths = ["version", "block", "dag/import", "pin", "repo/stat", "config"];
    let paths: Vec<String> = paths.iter().map(|path| format!("\"/api/v0/{path}\"")).collect();
    let allowed = format!(
        "{{\"cairn\":{{\"AuthSecret\":\"bearer:token\",\"AllowedPaths\":[{}]}}}}",
        paths.join(",")
    );
    kubo.ipfs(&["config", "--json", "API.Authorizations", &allowed]).ok();
    kubo.up();

    let path = world.path("token");
    fs::write(&path, "bearer:token\n").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    let place = backend(&format!("{}?auth=file:{}", kubo.url(""), path.display()));
    let bridge = Bridge::start(2).unwrap();
    let blocks = blocks();
    let (leaves, _stopped, leave) = stopping(&blocks);
    leave.send(()).unwrap();
    assert!(place.leaves_from().is_some());

    wait(&bridge, place.put_leaves(&leaves)).unwrap();
    let found = wait(&bridge, place.presence(&cids(&blocks))).unwrap();
    assert_eq!(found, vec![Presence::Present(LEN); COUNT]);
    assert_eq!(place.leaves_from(), None, "leaf uploads should be disabled after a rejection");
}
