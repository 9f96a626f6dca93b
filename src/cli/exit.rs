//! The exit code for each kind of failure.

use std::process::ExitCode;

use crate::types::error::{Error, ErrorCode};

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
