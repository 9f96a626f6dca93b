//! `cairn backend test`: checks that a storage location supports what writing, recovery, repair,
//! fencing and garbage collection need.

use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::admin::operation::{Context, Operation, Registered, register};
use crate::backends::encryption::key_store::KeyStore;
use crate::backends::open::open_with_keys;
use crate::backends::{
    Backend, BackendError, BackendSpec, JournalMode, JournalStore, Presence, Trial, object_lock,
    open,
};
use crate::protocol::operations::backend::membership::{
    BackendTestReport, BackendTestStep, TestBackend,
};
use crate::protocol::request::encode;
use crate::runtime::Bridge;
use crate::types::error::{Error, ErrorCode, Failure, Result, damaged, failed, usage};
use crate::types::{Block, Cid, cid};

pub(crate) const OPERATIONS: &[Registered] = &[register::<TestBackend>()];

const STEP_DEADLINE: Duration = Duration::from_mins(1);

/// Runs the steps of a test and records their durations.
struct Steps {
    bridge: Bridge,
    deadline: Duration,
    location: String,
    rows: Vec<BackendTestStep>,
}

impl Steps {
    fn step<T>(
        &mut self,
        name: &str,
        future: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T> {
        let start = Instant::now();
        let result = match self.bridge.wait_unless_stalled(self.deadline, future) {
            Ok(result) => result.map_err(|e| {
                Error::new(ErrorCode::Failed, format!("{name} failed: {e}")).caused_by(e)
            }),
            Err(e) => Err(Error::new(ErrorCode::Failed, format!("{name}: {e}")).caused_by(e)),
        };

        #[expect(clippy::cast_precision_loss, reason = "printed with three digits")]
        let ms = start.elapsed().as_micros() as f64 / 1000.0;
        let value = result?;
        self.rows.push(BackendTestStep { step: name.to_owned(), ok: true, ms });
        Ok(value)
    }

    /// Runs a trial, and lists it only if it applies to the backend.
    fn trial(&mut self, name: &str, backend: &dyn Backend, trial: Trial) -> Result<()> {
        if !self.step(name, backend.run_trial(trial))? {
            self.rows.pop();
        }
        Ok(())
    }

    /// Fails unless the result of the last step `holds`.
    fn expect(&self, holds: bool, otherwise: &str) -> Result<()> {
        let wrong = || damaged(format!("{}: {otherwise}", self.location));
        if holds { Ok(()) } else { Err(wrong()) }
    }
}

/// Writes, reads, lists and deletes at `url`, timing each step. With `make`, initializes a missing
/// backend as adding it would. Blocks the calling thread.
///
/// # Errors
/// `Usage` for an invalid URL; `Failed` for the first step that fails; `Damaged` for wrong data.
pub fn test_backend(url: &str, make: bool) -> Result<serde_json::Value, Failure> {
    Ok(encode(&self_test(url, make)?)?)
}

impl Operation for TestBackend {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<BackendTestReport> {
        let spec = BackendSpec::parse(&self.url, &[]).map_err(usage)?;
        crate::backends::forget_rejected_passwords();
        let Some(known) =
            volume.registry.specs().into_iter().find(|known| known.is_same_backend(&spec))
        else {
            return self_test(&self.url, self.make);
        };

        // A backend of the volume is never initialized again, which would hide an unmounted disk,
        // and a read-only one is not written to.
        let statuses = volume.registry.statuses();
        let read_only = statuses.iter().any(|status| status.id == known.id && status.read_only);
        let as_opened = if read_only { spec.read_only() } else { spec.clone() };
        let as_opened = if known.is_encrypted() { as_opened.encrypted() } else { as_opened };
        let keys = Some(KeyStore::of_volume(&volume.dir));
        let backend = open_with_keys(&as_opened, false, None, keys).map_err(|error| {
            failed(format!("backend `{}` cannot be opened: {error}", known.id)).caused_by(error)
        })?;
        test_opened(backend.as_ref(), BackendSpec { url: spec.url, ..known })
    }
}

/// Like [`test_backend`], with a typed result. Needs no volume.
pub(crate) fn self_test(url: &str, make: bool) -> Result<BackendTestReport> {
    let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
    // Encryption needs the keys of a volume, and asks nothing more of the storage.
    let backend = open(&spec.unencoded(), make).map_err(|error| {
        let hint = "Nothing was written. If this is a new location, run the test again with \
                    --make, which sets it up as `cairn backend add` would.";
        if make { failed(error) } else { failed(format!("{error}\n{hint}")).caused_by(error) }
    })?;
    test_opened(backend.as_ref(), spec)
}

fn test_opened(backend: &dyn Backend, spec: BackendSpec) -> Result<BackendTestReport> {
    let bridge = Bridge::start(1).map_err(failed)?;
    let location = backend.location();
    let deadline = spec.open_deadline(STEP_DEADLINE, true);
    let mut steps = Steps { bridge, deadline, location, rows: Vec::new() };
    if backend.capabilities().read_only {
        read_test(backend, &mut steps)?;
    } else {
        if let Some(lock) = object_lock(&spec).map_err(failed)? {
            steps.step("lock", lock.test())?;
        }
        write_test(backend, &mut steps)?;
    }

    let warnings = spec.unaccepted(backend.notices()).iter().map(ToString::to_string).collect();
    Ok(BackendTestReport { url: spec.url, steps: steps.rows, warnings })
}

/// Returns a block that no volume has.
fn new_block(len: usize) -> Block {
    let mut data = b"cairn backend test ".to_vec();
    data.extend_from_slice(uuid::Uuid::new_v4().as_bytes());
    data.resize(len, 7);
    Block::raw(Bytes::from(data))
}

fn write_test(backend: &dyn Backend, steps: &mut Steps) -> Result<()> {
    let block = new_block(1 << 20);
    steps.step("probe", backend.probe())?;
    steps.step("put", backend.put(&block))?;
    let read = steps.step("get", backend.get(&block.cid, None))?;
    steps.expect(read == block.data, "the data read back differs from the data written")?;
    let part = steps.step("range", backend.get(&block.cid, Some(100..200)))?;
    steps.expect(part == block.data[100..200], "a range read returned the wrong data")?;

    let presence = steps.step("presence", backend.presence(&[block.cid]))?;
    let is_present = presence == [Presence::Present(block.data.len() as u64)];
    steps.expect(is_present, "the backend does not report the block that was just written")?;
    steps.step("list", backend.list(None, 100))?;
    name_test(backend, &block.cid, steps)?;
    steps.step("delete", backend.delete(&block.cid))?;
    repair_test(backend, steps)?;
    if let Some(journal) = backend.journal() {
        journal_test(journal, steps)?;
    }

    steps.trial("full pack", backend, Trial::FullPack(0))?;
    steps.trial("batch delete", backend, Trial::BatchDelete)?;
    steps.trial("wrong checksum", backend, Trial::WrongChecksum)?;
    steps.step("usage", backend.usage()).map(drop)
}

/// Recovery and fencing find names by listing a tree of them, and must see a new one at once.
fn name_test(backend: &dyn Backend, first: &Cid, steps: &mut Steps) -> Result<()> {
    let name = format!("tests/cairn/{}", uuid::Uuid::new_v4());
    let second = new_block(64).cid;
    let value = async |prefix| {
        let names = backend.names(prefix).await?;
        Ok(names.into_iter().find(|(listed, _)| *listed == name).map(|(_, value)| value))
    };

    steps.step("name", backend.put_name(&name, first))?;
    let found = steps.step("names", value(""))?;
    steps.expect(found == Some(*first), "a listing lacks the name that was just written")?;
    let replace = async {
        backend.put_name(&name, &second).await?;
        value("tests/").await
    };
    let found = steps.step("replace name", replace)?;
    steps.expect(found == Some(second), "a name keeps its old value after it was replaced")?;

    let delete = async {
        backend.delete_name(&name).await?;
        value("tests/").await
    };
    let found = steps.step("unname", delete)?;
    steps.expect(found.is_none(), "a name is still listed after it was deleted")
}

/// Repair and garbage collection delete small blocks. In a pack, each deletion swaps the head.
fn repair_test(backend: &dyn Backend, steps: &mut Steps) -> Result<()> {
    let blocks = [new_block(1000), new_block(1000)];
    let cids = [blocks[0].cid, blocks[1].cid];
    steps.step("put small", backend.put_many(&blocks))?;
    let repair = async {
        backend.delete(&cids[0]).await?;
        backend.put(&blocks[0]).await?;
        backend.get(&cids[0], None).await
    };
    let read = steps.step("repair", repair)?;
    steps.expect(read == blocks[0].data, "a block that was deleted and written again is wrong")?;

    let collect = async {
        backend.delete_many(&cids).await?;
        backend.presence(&cids).await
    };
    let presence = steps.step("collect", collect)?;
    let is_gone = !presence.iter().any(|state| matches!(state, Presence::Present(_)));
    steps.expect(is_gone, "blocks are still present after they were deleted")
}

/// An acknowledgement creates a segment, and is fenced by a segment that exists.
fn journal_test(journal: &dyn JournalStore, steps: &mut Steps) -> Result<()> {
    let name = format!("test-{}", uuid::Uuid::new_v4());
    let data = new_block(100).data;
    let write = async {
        journal.create_segment(&name, data.clone()).await?;
        let listed = journal.list_segments().await?.into_iter().find(|(listed, _)| *listed == name);
        match listed {
            Some((_, len)) => journal.read_segment(&name, len).await,
            None => Ok(None),
        }
    };

    let read = steps.step("journal", write)?;
    let is_exclusive = journal.mode() != JournalMode::Overwrite;
    let overwrote =
        is_exclusive && steps.step("fence", journal.create_segment(&name, data.clone()))?;
    steps.step("trim journal", journal.delete_segments(std::slice::from_ref(&name)))?;
    steps.expect(
        read.is_some_and(|read| read.starts_with(&data)),
        "a journal segment is not listed, or reads back wrong",
    )?;
    steps.expect(
        !overwrote,
        "the store overwrote an object in spite of a condition; set conditional=0",
    )
}

/// Tests a read-only backend by reading one block, if it has any.
fn read_test(backend: &dyn Backend, steps: &mut Steps) -> Result<()> {
    steps.step("probe", backend.probe())?;
    let list = async {
        let mut page = backend.list(None, 1).await?;
        // Pages that contain only foreign files are empty, so continue until a block appears.
        while page.blocks.is_empty()
            && let Some(next) = page.next.take()
        {
            page = backend.list(Some(&next), 1).await?;
        }
        Ok(page.blocks.into_iter().next())
    };

    let first = steps.step("list", list)?;
    if let Some((id, len)) = first {
        let read = steps.step("get", backend.get(&id, None))?;
        if read.len() as u64 != len || cid::verify(&id, &read) == cid::Verdict::Mismatch {
            return Err(damaged(format!("{}: block {id} is damaged", backend.location())));
        }
    }
    steps.step("names", backend.names(""))?;
    steps.step("usage", backend.usage()).map(drop)
}
