//! The exit code for each kind of failure, and the signals that stop a command.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::runtime::Worker;
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};

/// Returns the process's exit code for a kind of failure. Scripts rely on these numbers.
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

/// Prints a failure to standard error, and returns its exit code.
pub(super) fn report_failure(failure: &Error) -> ExitCode {
    super::output::print_stderr(format_args!("cairn: {failure}"));
    ExitCode::from(exit_code(failure.code))
}

/// Calls `handle` with the number of each SIGINT and SIGTERM. After this call, those signals do not
/// terminate the process.
pub(super) fn on_termination(mut handle: impl FnMut(i32) + Send + 'static) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime?;

    // The handlers are registered on this thread, so they are in place when this function returns.
    let runtime_context = runtime.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(runtime_context);

    let wait = move || {
        loop {
            let number = runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => libc::SIGINT,
                    _ = terminate.recv() => libc::SIGTERM,
                }
            });
            handle(number);
        }
    };
    Worker::new("cairn-signals").run(wait).map_err(failed)
}

/// Returns a flag that is set on SIGINT or SIGTERM, instead of terminating the process.
pub(super) fn termination_flag() -> Result<Arc<AtomicBool>> {
    let terminated = Arc::<AtomicBool>::default();
    let flag = Arc::clone(&terminated);
    on_termination(move |_| flag.store(true, Ordering::Release))?;
    Ok(terminated)
}
