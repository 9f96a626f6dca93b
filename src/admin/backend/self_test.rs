//! `cairn backend test`: checks that a storage location supports the backend operations.

use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::admin::error::{Error, failed, usage};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::backends::encryption::key_store::KeyStore;
use crate::backends::open::open_with_keys;
use crate::backends::{Backend, BackendError, BackendSpec, Presence, open};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::backend::membership::{
    BackendTestReport, BackendTestStep, TestBackend,
};
use crate::protocol::request::encode;
use crate::runtime::Bridge;
use crate::types::{Block, cid};

pub(crate) const OPERATIONS: &[Registered] = &[register::<TestBackend>()];

/// Runs the steps of a test and records their durations.
struct Steps {
    bridge: Bridge,
    rows: Vec<BackendTestStep>,
}

impl Steps {
    fn step<T>(
        &mut self,
        name: &str,
        future: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, Error> {
        let start = Instant::now();
        let result = match self.bridge.wait(Duration::from_mins(1), future) {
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
}

/// Writes, reads, lists and deletes at `url`, timing each step. With `make`, initializes a missing
/// backend as adding it would. Blocks the calling thread.
///
/// # Errors
/// `Usage` for an invalid URL; `Failed` for the first step that fails; `Damaged` for wrong data.
pub fn test_backend(url: &str, make: bool) -> Result<serde_json::Value, Failure> {
    encode(&self_test(url, make)?)
}

impl Operation for TestBackend {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<BackendTestReport, Error> {
        let spec = BackendSpec::parse(&self.url, &[]).map_err(usage)?;
        let Some(known) =
            volume.registry.specs().into_iter().find(|one| one.is_same_backend(&spec))
        else {
            return self_test(&self.url, self.make);
        };
        // A backend of the volume is never initialized again, which would hide an unmounted disk,
        // and a read-only one is not written to.
        let statuses = volume.registry.statuses();
        let read_only = statuses.iter().any(|one| one.id == known.id && one.read_only);
        let as_opened = if read_only { spec.read_only() } else { spec.clone() };
        let as_opened = if known.is_encrypted() { as_opened.encrypted() } else { as_opened };
        let keys = Some(KeyStore::of_volume(&volume.dir));
        let backend = open_with_keys(&as_opened, false, None, keys).map_err(|error| {
            failed(format!("backend `{}` cannot be opened: {error}", known.id)).caused_by(error)
        })?;
        test_opened(backend.as_ref(), spec.url)
    }
}

/// Like [`test_backend`], with a typed result. Needs no volume.
pub(crate) fn self_test(url: &str, make: bool) -> Result<BackendTestReport, Error> {
    let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
    // Encryption needs the keys of a volume, and asks nothing more of the storage.
    let backend = open(&spec.unencoded(), make).map_err(|error| {
        let hint = "Nothing was written. If this is a new location, run the test again with \
                    --make, which sets it up as `cairn backend add` would.";
        if make { failed(error) } else { failed(format!("{error}\n{hint}")).caused_by(error) }
    })?;
    test_opened(backend.as_ref(), spec.url)
}

fn test_opened(backend: &dyn Backend, url: String) -> Result<BackendTestReport, Error> {
    let bridge = Bridge::start(1).map_err(failed)?;
    let mut steps = Steps { bridge, rows: Vec::new() };
    run_test(backend, &mut steps)?;
    Ok(BackendTestReport { url, steps: steps.rows })
}

fn run_test(backend: &dyn Backend, steps: &mut Steps) -> Result<(), Error> {
    let wrong =
        |text: &str| Error::new(ErrorCode::Damaged, format!("{}: {text}", backend.location()));
    if backend.capabilities().read_only {
        return read_test(backend, steps);
    }
    let mut data = b"cairn backend test ".to_vec();
    data.extend_from_slice(uuid::Uuid::new_v4().as_bytes());
    data.resize(1 << 20, 7);
    let block = Block::raw(Bytes::from(data));
    steps.step("probe", backend.probe())?;
    steps.step("put", backend.put(&block))?;
    let read = steps.step("get", backend.get(&block.cid, None))?;
    if cid::verify(&block.cid, &read) != cid::Verdict::Match {
        return Err(wrong("the data read back differs from the data written"));
    }
    let part = steps.step("range", backend.get(&block.cid, Some(100..200)))?;
    if part != block.data[100..200] {
        return Err(wrong("a range read returned the wrong data"));
    }
    let presence = steps.step("presence", backend.presence(&[block.cid]))?;
    if presence != [Presence::Present(block.data.len() as u64)] {
        return Err(wrong("the backend does not report the block that was just written"));
    }
    steps.step("list", backend.list(None, 100))?;
    let name = format!("tests/{}", uuid::Uuid::new_v4());
    steps.step("name", backend.put_name(&name, &block.cid))?;
    steps.step("names", backend.names("tests/"))?;
    steps.step("unname", backend.delete_name(&name))?;
    steps.step("delete", backend.delete(&block.cid))?;
    steps.step("usage", backend.usage())?;
    Ok(())
}

/// Tests a read-only backend by reading one block, if it has any.
fn read_test(backend: &dyn Backend, steps: &mut Steps) -> Result<(), Error> {
    steps.step("probe", backend.probe())?;
    let list = async {
        let mut page = backend.list(None, 1).await?;
        // Pages that contain only foreign files are empty, so continue until a block appears.
        while let (true, Some(next)) = (page.blocks.is_empty(), page.next.take()) {
            page = backend.list(Some(&next), 1).await?;
        }
        Ok(page.blocks.into_iter().next())
    };
    let first = steps.step("list", list)?;
    if let Some((id, len)) = first {
        let read = steps.step("get", backend.get(&id, None))?;
        if read.len() as u64 != len || cid::verify(&id, &read) == cid::Verdict::Mismatch {
            let text = format!("{}: block {id} is damaged", backend.location());
            return Err(Error::new(ErrorCode::Damaged, text));
        }
    }
    steps.step("names", backend.names(""))?;
    steps.step("usage", backend.usage()).map(drop)
}
