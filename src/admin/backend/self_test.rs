//! `cairn backend test`: checks that a storage location supports what writing, recovery, repair,
//! fencing and garbage collection need.
//!
//! The test is a sequence of timed steps, and ends at the first one that fails. On a writable
//! backend it writes, reads back and deletes blocks, names and journal segments. A read-only
//! backend is only listed and read.

use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::open::open_with_keys;
use cairnfs_backends::scratch::Scratch;
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, JournalMode, JournalStore, Presence, Trial, object_lock,
    open, pinned_disk,
};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::error::{Error, ErrorCode, Result, damaged, failed, usage};
use cairnfs_base::types::{Block, Cid, cid, path_in_url};
use cairnfs_volume::backend::connect::refuse_nesting;
use cairnfs_volume::protocol::operations::backend::membership::{
    BackendTestReport, BackendTestStep, TestBackend,
};
use url::Url;

use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<TestBackend>()];

const STEP_DEADLINE: Duration = Duration::from_mins(1);
const LARGE_BLOCK_BYTES: usize = 1 << 20;
const SMALL_BLOCK_BYTES: usize = 1000;

/// Runs the steps of a test and records their durations.
struct Steps {
    bridge: Bridge,
    deadline: Duration,
    location: String,
    /// The steps that have succeeded so far.
    completed: Vec<BackendTestStep>,
}

impl Steps {
    /// Waits for `future`, and records it as the step `name` if it succeeds.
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
        self.completed.push(BackendTestStep { step: name.to_owned(), ok: true, ms });
        Ok(value)
    }

    /// Runs a [`Trial`] as a step, and keeps its record only if the trial applies to the backend.
    fn trial(&mut self, name: &str, backend: &dyn Backend, trial: Trial) -> Result<()> {
        let Some(service) = backend.object_service() else { return Ok(()) };
        let is_applicable = self.step(name, service.run_trial(trial))?;
        if !is_applicable {
            self.completed.pop();
        }
        Ok(())
    }

    /// Fails with `Damaged` and the message `problem` unless `condition` is true.
    fn ensure(&self, condition: bool, problem: &str) -> Result<()> {
        if condition { Ok(()) } else { Err(damaged(format!("{}: {problem}", self.location))) }
    }
}

impl Operation for TestBackend {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<BackendTestReport> {
        let spec = BackendSpec::parse(&self.url, &[]).map_err(usage)?;
        cairnfs_backends::forget_rejected_passwords();
        let Some(configured) = volume
            .registry
            .specs()
            .into_iter()
            .find(|configured| configured.is_same_backend(&spec))
        else {
            refuse_nesting(&spec, &volume.registry.specs())?;
            return self_test(&self.url, self.make);
        };

        // A backend of the volume is never initialized again, which would hide an unmounted disk,
        // and a read-only one is not written to.
        let statuses = volume.registry.statuses();
        let read_only = configured.is_withheld()
            || statuses.iter().any(|status| status.id == configured.id && status.read_only);
        let mut open_spec = if read_only { spec.read_only() } else { spec.clone() };
        if configured.is_encrypted() {
            open_spec = open_spec.encrypted();
        }

        let keys = Some(KeyStore::of_volume(&volume.dir));
        let backend = open_with_keys(&open_spec, false, None, keys).map_err(|error| {
            failed(format!("backend `{}` cannot be opened: {error}", configured.id))
                .caused_by(error)
        })?;
        run_steps(backend.as_ref(), BackendSpec { url: spec.url, ..configured })
    }
}

/// Writes, reads, lists and deletes at `url`, timing each step. Needs no volume, and blocks.
///
/// With `make`, the location need not be a backend yet. It is then left as it was.
///
/// # Errors
/// `Usage` for an invalid URL; `Failed` for the first step that fails; `Damaged` for wrong data.
pub fn self_test(url: &str, make: bool) -> Result<BackendTestReport> {
    let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
    let may_create = make && !spec.is_read_only() && pinned_disk(&spec.url).is_none();
    let is_directory = spec.url.contains(":///");
    if may_create
        && is_directory
        && let Some(path) = spec.path().filter(|path| is_unused(path))
    {
        return test_new_directory(spec, &path);
    }

    // Test without encryption, which needs a volume's keys but no further storage features.
    if may_create && !is_directory {
        let bridge = Bridge::start(1)?;
        if let Some(scratch) = Scratch::for_unused(&spec.unencoded(), &bridge).map_err(failed)? {
            return test_new_server(spec, &scratch, &bridge);
        }
    }
    let backend = open(&spec.unencoded(), make).map_err(|error| {
        let hint = "Nothing was written. If this is a new location, run the test again with \
                    --make.";
        if make { failed(error) } else { failed(format!("{error}\n{hint}")).caused_by(error) }
    })?;
    run_steps(backend.as_ref(), spec)
}

/// Returns whether a directory is missing or empty. The root of a new disk counts as empty.
fn is_unused(path: &Path) -> bool {
    match path.read_dir() {
        Ok(mut entries) => {
            entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
        }
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Tests the filesystem on which a new backend at `path` would be, in a temporary directory. The
/// path may be mistyped, so nothing stays behind.
fn test_new_directory(spec: BackendSpec, path: &Path) -> Result<BackendTestReport> {
    spec.check_parent().map_err(usage)?;
    let existing = path.ancestors().find(|dir| dir.exists()).unwrap_or(path);
    let scratch = tempfile::Builder::new().prefix(".cairn-test-").tempdir_in(existing);
    let scratch = scratch
        .map_err(|error| failed(error).after(&format!("cannot create {}", path.display())))?;

    let mut url = Url::parse(&spec.unencoded().url).map_err(failed)?;
    url.set_path(&path_in_url(scratch.path().as_os_str().as_bytes()));
    let create = true;
    let backend = open(&BackendSpec { id: spec.id.clone(), url: url.into() }, create);
    let report = run_steps(backend.map_err(failed)?.as_ref(), spec)?;

    scratch.close()?;
    Ok(report)
}

/// Tests the server on which the new backend `spec` would be, in a temporary folder.
fn test_new_server(
    spec: BackendSpec,
    scratch: &Scratch,
    bridge: &Bridge,
) -> Result<BackendTestReport> {
    let create = true;
    let opened = open(&scratch.spec, create).map_err(failed);
    let report = opened.and_then(|backend| run_steps(backend.as_ref(), scratch.spec.clone()));

    let removed = bridge.wait_unless_stalled(STEP_DEADLINE, scratch.remove());
    let removed = removed.map_err(failed).and_then(|removed| removed.map_err(failed));
    let mut report = BackendTestReport { url: spec.url, ..report? };
    report.warnings.extend(removed.err().map(|error| format!("test files remain: {error}")));
    Ok(report)
}

/// Runs the steps that apply to `backend`, which was opened from `spec`.
fn run_steps(backend: &dyn Backend, spec: BackendSpec) -> Result<BackendTestReport> {
    let bridge = Bridge::start(1)?;
    let location = backend.location();
    let deadline = spec.open_deadline(STEP_DEADLINE, true);
    let mut steps = Steps { bridge, deadline, location, completed: Vec::new() };
    if backend.capabilities().read_only {
        read_test(backend, &mut steps)?;
    } else {
        if let Some(lock) = object_lock(&spec).map_err(failed)? {
            steps.step("lock", lock.test())?;
        }
        write_test(backend, &mut steps)?;
    }

    let warnings = spec.unaccepted(backend.notices()).iter().map(ToString::to_string).collect();
    Ok(BackendTestReport { url: spec.url, steps: steps.completed, warnings })
}

/// Returns a block of `len` bytes. It contains a random UUID, so no volume has the same block.
fn new_block(len: usize) -> Block {
    let mut data = b"cairn backend test ".to_vec();
    data.extend_from_slice(uuid::Uuid::new_v4().as_bytes());
    data.resize(len, 7);
    Block::raw(Bytes::from(data))
}

/// Tests a writable backend. A test that succeeds deletes the blocks that it has written.
fn write_test(backend: &dyn Backend, steps: &mut Steps) -> Result<()> {
    let block = new_block(LARGE_BLOCK_BYTES);
    steps.step("probe", backend.probe())?;
    steps.step("put", backend.put(&block))?;
    let read = steps.step("get", backend.get(&block.cid, None))?;
    steps.ensure(read == block.data, "the data read back differs from the data written")?;
    let part = steps.step("range", backend.get(&block.cid, Some(100..200)))?;
    steps.ensure(part == block.data[100..200], "a range read returned the wrong data")?;

    let presence = steps.step("presence", backend.presence(&[block.cid]))?;
    let is_present = presence == [Presence::Present(block.data.len() as u64)];
    steps.ensure(is_present, "the backend does not report the block that was just written")?;
    steps.step("list", backend.list(None, 100))?;
    name_test(backend, &block.cid, steps)?;
    steps.step("delete", backend.delete(&block.cid))?;
    repair_test(backend, steps)?;
    if let Some(journal) = backend.journal() {
        journal_test(journal, steps)?;
    }

    let pack_bytes = match backend.pack_layout() {
        Some(layout) => layout.largest_object().unwrap_or(0),
        None => 0,
    };
    steps.trial("full pack", backend, Trial::FullPack(pack_bytes))?;
    steps.trial("batch delete", backend, Trial::BatchDelete)?;
    steps.trial("wrong checksum", backend, Trial::WrongChecksum)?;
    steps.step("usage", backend.usage()).map(drop)
}

/// Tests that a listing immediately reflects a name that was written, replaced or deleted. Recovery
/// and fencing depend on that.
fn name_test(backend: &dyn Backend, first: &Cid, steps: &mut Steps) -> Result<()> {
    let name = format!("tests/cairn/{}", uuid::Uuid::new_v4());
    let second = new_block(64).cid;
    let listed_value = async |prefix| {
        let names = backend.names(prefix).await?;
        Ok(names.into_iter().find(|(listed, _)| *listed == name).map(|(_, value)| value))
    };

    steps.step("name", backend.put_name(&name, first))?;
    let value = steps.step("names", listed_value(""))?;
    steps.ensure(value == Some(*first), "a listing lacks the name that was just written")?;
    let replace = async {
        backend.put_name(&name, &second).await?;
        listed_value("tests/").await
    };
    let value = steps.step("replace name", replace)?;
    steps.ensure(value == Some(second), "a name keeps its old value after it was replaced")?;

    let delete = async {
        backend.delete_name(&name).await?;
        listed_value("tests/").await
    };
    let value = steps.step("unname", delete)?;
    steps.ensure(value.is_none(), "a name is still listed after it was deleted")
}

/// Tests deleting and rewriting small blocks, as repair and garbage collection do. A backend may
/// store such blocks together in a pack, so they can take another code path than large ones.
fn repair_test(backend: &dyn Backend, steps: &mut Steps) -> Result<()> {
    let blocks = [new_block(SMALL_BLOCK_BYTES), new_block(SMALL_BLOCK_BYTES)];
    let cids = [blocks[0].cid, blocks[1].cid];
    steps.step("put small", backend.put_many(&blocks))?;
    let repair = async {
        backend.delete(&cids[0]).await?;
        backend.put(&blocks[0]).await?;
        backend.get(&cids[0], None).await
    };
    let read = steps.step("repair", repair)?;
    steps.ensure(read == blocks[0].data, "a block that was deleted and written again is wrong")?;

    let collect = async {
        backend.delete_many(&cids).await?;
        backend.presence(&cids).await
    };
    let presence = steps.step("collect", collect)?;
    let is_gone = !presence.iter().any(|state| matches!(state, Presence::Present(_)));
    steps.ensure(is_gone, "blocks are still present after they were deleted")
}

/// Tests that a journal segment can be created, listed and read. Unless the store is set to
/// overwrite, a second creation of the same segment must be refused, because fencing relies on it.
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
    steps.ensure(
        read.is_some_and(|read| read.starts_with(&data)),
        "a journal segment is not listed, or reads back wrong",
    )?;
    steps.ensure(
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

    let first_block = steps.step("list", list)?;
    if let Some((id, len)) = first_block {
        let read = steps.step("get", backend.get(&id, None))?;
        if read.len() as u64 != len || cid::verify(&id, &read) == cid::Verdict::Mismatch {
            return Err(damaged(format!("{}: block {id} is damaged", backend.location())));
        }
    }
    steps.step("names", backend.names(""))?;
    steps.step("usage", backend.usage()).map(drop)
}
