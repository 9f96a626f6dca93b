//! Replicates pins to several backends in one request, and optionally verifies the replicas.
//!
//! The request is run as one [`ReplicatePins`] for each backend, and then one [`VerifyPins`] for
//! each. If it names no backend, the policy chooses them.

use cairnfs_base::types::error::{Error, ErrorCode, Result, usage};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::operations::http::{
    BackendReplicas, ReplicateToBackends, ReplicatedToBackends,
};
use cairnfs_volume::protocol::operations::pins::{ReplicatePins, VerifyPins, What};

use super::select::each_content;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ReplicateToBackends>()];

/// The name by which a request means the local store.
const LOCAL: &str = "local";

/// Returns the number of selected pins. With `must_be_local`, fails unless the local store has
/// each.
fn count_pins(volume: &Volume, selectors: &[What], must_be_local: bool) -> Result<u64> {
    let mut count = 0;
    each_content(volume, selectors, &mut |label, _, record| {
        count += 1;
        if must_be_local && !record.is_here() {
            return Err(usage(format!(
                "cannot replicate {label} to `local`: the local store downloads a file when it \
                 is read; name only backends"
            )));
        }
        Ok(())
    })?;
    Ok(count)
}

/// Runs `request` as one step of a larger operation.
fn run_step<R: Operation>(request: R, context: &mut Context<'_>) -> Result<R::Response> {
    let Context { volume, mountpoint, sql, client, .. } = *context;
    request.run(Context { volume, mountpoint, sql, client, progress: &mut *context.progress })
}

/// Verifies the replicas of the selected pins on `backends`, or on all backends if none is named.
/// Returns the number of replicas that were intact or have been repaired.
fn verify_replicas(
    selectors: &[What],
    backends: &[String],
    context: &mut Context<'_>,
) -> Result<u64> {
    let scopes: Vec<Option<String>> =
        if backends.is_empty() { vec![None] } else { backends.iter().cloned().map(Some).collect() };

    let mut verified = 0;
    for backend in scopes {
        let request = VerifyPins { backend, ..VerifyPins::all_replicas(selectors.to_vec()) };
        let report = run_step(request, context)?;
        verified += report.verified + report.repaired;
    }
    Ok(verified)
}

impl Operation for ReplicateToBackends {
    fn run(self, mut context: Context<'_>) -> Result<ReplicatedToBackends> {
        let Self { of: selectors, backends: ids, verify, wait } = self;
        // Validate everything before the first upload.
        for id in ids.iter().filter(|id| *id != LOCAL) {
            known_backend(context.volume, id).map_err(usage)?;
        }

        let includes_local = ids.iter().any(|id| id == LOCAL);
        let contents = count_pins(context.volume, &selectors, includes_local)?;
        let mut replicate = |to: Option<&String>| {
            run_step(ReplicatePins { of: selectors.clone(), to: to.cloned(), wait }, &mut context)
        };
        if ids.is_empty() {
            replicate(None)?;
        }

        // A backend that cannot take a replica does not keep the others from getting theirs.
        let mut backends = Vec::new();
        let mut failures = Vec::new();
        for id in &ids {
            let already_present = if id == LOCAL {
                Ok(contents)
            } else {
                replicate(Some(id)).map(|report| report.there_before.unwrap_or_default())
            };

            match already_present {
                Ok(there_before) => {
                    backends.push(BackendReplicas { backend: id.clone(), there_before });
                }
                Err(failure) if failure.code == ErrorCode::Degraded => {
                    failures.push(failure.to_string());
                }
                Err(failure) => return Err(failure),
            }
        }

        if !failures.is_empty() {
            return Err(Error::new(ErrorCode::Degraded, failures.join("; ")));
        }

        let verified =
            if verify { Some(verify_replicas(&selectors, &ids, &mut context)?) } else { None };

        Ok(ReplicatedToBackends {
            contents,
            complete: wait.then_some(contents),
            backends,
            verified,
        })
    }
}
