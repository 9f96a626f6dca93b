//! How a command ends: the exit code for each kind of failure, and the signals that stop it.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::runtime::Worker;
use crate::types::error::{Error, ErrorCode, Result};

pub(super) fn exit_code(code: ErrorCode) -> u8 {
    match code {
        ErrorCode::Failed | ErrorCode::Denied => 1,
        ErrorCode::Usage => 2,
        ErrorCode::NotFound => 3,
        ErrorCode::Degraded => 4,
        ErrorCode::Busy | ErrorCode::Changed => 5,
        ErrorCode::Damaged => 6,
    }
}

pub(super) fn finish(failure: &Error) -> ExitCode {
    super::output::print_stderr(format_args!("cairn: {failure}"));
    ExitCode::from(exit_code(failure.code))
}

/// Returns a flag that is set on SIGINT or SIGTERM. After this call, those signals do not terminate
/// the process.
pub(super) fn termination_flag() -> Result<Arc<AtomicBool>> {
    use tokio::signal::unix::{SignalKind, signal};
    let failed = |error: std::io::Error| Error::new(ErrorCode::Failed, error.to_string());
    let terminated = Arc::<AtomicBool>::default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed)?;
    let (mut interrupt, mut terminate) = {
        let _inside = runtime.enter();
        let interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        (interrupt, signal(SignalKind::terminate()).map_err(failed)?)
    };
    let flag = Arc::clone(&terminated);
    let wait = move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        flag.store(true, Ordering::Release);
    };
    Worker::new("cairn-signals").run(wait).map_err(failed)?;
    Ok(terminated)
}
